//! The public gRPC API, with one module per group of RPCs.
//!
//! Each handler parses and [authorizes](crate::access) its request, calls the shard and converts the result to wire messages.
//! Syntax and limits are checked only during parsing. [`respond`] converts all failures to statuses.

use std::time::Duration;

use bytes::Bytes;
use cairn_api::v1::{Failure, Reason};
use cairn_api::{OPEN_TIMEOUT_METADATA, REASON_BYTES_MAX, REASON_METADATA};
use cairn_machine::{Command, Invalid, PersistenceId};
use tokio::time::Instant;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};
use tonic::{Code, Request, Response, Status};

use crate::access::{Access, Caller};
use crate::audit::Author;
use crate::core::Core;
use crate::limits::memory::{ResponseStream, framed_response};
use crate::write::forwarding::Routing;
use crate::write::outcome::Outcome;

mod backup;
mod cluster;
mod consumers;
pub(crate) mod forwarding;
mod journal;
mod maintenance;
mod pipeline;
mod save_snapshot;
pub(crate) mod server;
mod snapshots;
mod sources;
mod streams;

/// The caller of an RPC.
fn caller<T>(core: &Core, request: &Request<T>) -> Caller {
    if core.gate.is_none() {
        return Caller::unrestricted();
    }
    request.extensions().get::<Caller>().expect("every call has passed the access layer").clone()
}

/// The caller of an RPC, as the audit trail names it.
fn author<T>(core: &Core, request: &Request<T>) -> Result<Author, Failure> {
    let reason = request.metadata().get_bin(REASON_METADATA).map_or(Ok(Bytes::new()), BinaryMetadataValue::to_bytes);
    let reason =
        reason.ok().filter(|reason| reason.len() <= REASON_BYTES_MAX).and_then(|reason| String::from_utf8(reason.into()).ok());
    let invalid = || format!("metadata {REASON_METADATA}: must be at most {REASON_BYTES_MAX} bytes of UTF-8");
    let reason = reason.ok_or_else(|| Failure::new(Reason::Invalid, invalid()))?;
    Ok(Author { principal: caller(core, request).grants()?.name().unwrap_or_default().to_owned(), reason })
}

/// Counts an RPC and converts its result to a gRPC response.
fn respond<T>(core: &Core, method: &'static str, outcome: Result<T, Failure>) -> Result<Response<T>, Status> {
    match outcome {
        Ok(message) => {
            core.metrics.request(method, Code::Ok);
            Ok(Response::new(message))
        }
        Err(failure) => {
            let status = Status::from(failure);
            core.metrics.request(method, status.code());
            Err(status)
        }
    }
}

/// The stream type that generated code sees. It is empty, because the [memory budget](crate::limits::memory) frames the real stream.
type Framed<T> = futures::stream::Empty<Result<T, Status>>;

/// Like [`respond`], for a server stream.
fn respond_with_stream<T>(
    core: &Core,
    method: &'static str,
    outcome: Result<ResponseStream<T>, Failure>,
) -> Result<Response<Framed<T>>, Status> {
    Ok(framed_response(respond(core, method, outcome)?.into_inner()))
}

/// Handles an RPC that is a single command, which `wrap` builds.
async fn command<Message, Parsed, Output>(
    core: &Core,
    method: &'static str,
    request: Request<Message>,
    wrap: impl FnOnce(Parsed) -> Command,
) -> Result<Response<Output>, Status>
where
    Parsed: TryFrom<Message, Error = Invalid>,
    Output: TryFrom<Outcome, Error = Failure>,
{
    let (deadline, routing) = (deadline(core, request.metadata()), Routing::of(request.metadata()));
    let caller = caller(core, &request);
    let outcome = async {
        let command = wrap(Parsed::try_from(request.into_inner())?);
        caller.authorize_command(&command)?;
        core.execute(command, routing?, deadline).await
    };
    respond(core, method, outcome.await)
}

/// Parses a request that reads one journal, and authorizes it.
fn authorized_read<Message, Parsed: TryFrom<Message, Error = Invalid>>(
    core: &Core,
    request: Request<Message>,
    journal: impl FnOnce(&Parsed) -> &PersistenceId,
) -> Result<Parsed, Failure> {
    let caller = caller(core, &request);
    let read = Parsed::try_from(request.into_inner())?;
    caller.authorize(Access::Read, journal(&read))?;
    Ok(read)
}

/// The deadline of a request, or of opening a stream: the earlier of the caller's and the node's.
///
/// The caller's is shortened by 5%, so that the error still reaches it.
fn deadline(core: &Core, metadata: &MetadataMap) -> Instant {
    let callers = ["grpc-timeout", OPEN_TIMEOUT_METADATA].map(|key| parse_timeout(metadata.get(key)?.to_str().ok()?));
    let callers = callers.into_iter().flatten().map(|timeout| timeout - timeout / 20);
    Instant::now() + callers.fold(core.settings.request_deadline(), Duration::min)
}

/// Parses a `grpc-timeout` value: at most eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (unit_at, unit) = text.char_indices().next_back()?;
    let digits = &text[..unit_at];
    if digits.is_empty() || digits.len() > 8 {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        'H' => Duration::from_secs(number * 3600),
        'M' => Duration::from_secs(number * 60),
        'S' => Duration::from_secs(number),
        'm' => Duration::from_millis(number),
        'u' => Duration::from_micros(number),
        'n' => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_parses_every_unit_and_rejects_invalid_values() {
        assert_eq!(parse_timeout("2H"), Some(Duration::from_secs(7200)));
        assert_eq!(parse_timeout("3M"), Some(Duration::from_secs(180)));
        assert_eq!(parse_timeout("15S"), Some(Duration::from_secs(15)));
        assert_eq!(parse_timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(parse_timeout("250u"), Some(Duration::from_micros(250)));
        assert_eq!(parse_timeout("99999999n"), Some(Duration::from_nanos(99_999_999)));
        for nonsense in ["", "S", "-1S", "123456789S", "1.5S", "10", "1ä", "ä"] {
            assert_eq!(parse_timeout(nonsense), None, "{nonsense:?}");
        }
    }
}
