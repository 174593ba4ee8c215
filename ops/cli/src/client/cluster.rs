//! The client library, as the commands use it.

use std::time::Duration;

use anyhow::Context;
use cairn_client::{Builder, Cairn, Error, Write};
use cairn_machine::{SequenceNumber, WriteReply, WriterId};
use cairn_node::TelemetrySettings;

use crate::global_options::Shared;
use crate::jsonl::import::{InputWrite, Target};
use crate::output::remark;
use crate::process::logging;

/// What the client library warns of: endpoints that are not of one cluster.
const WARNINGS: &str = "off,cairn_client=warn";
/// One try to send a request has this part of the deadline: by default as long as the client library gives it.
const TRY_PART: u32 = 6;
/// Whoever waits for longer is told for what.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Connects to the cluster. Until the deadline it may be about to start.
///
/// # Errors
/// If no member answers.
pub async fn connect(shared: &Shared) -> anyhow::Result<Cairn> {
    connect_by(Cairn::builder(), shared).await
}

/// The same for a command that may send megabytes in one request, which on a slow link takes longer than a try has.
///
/// # Errors
/// As [`connect`].
pub async fn connect_to_send(shared: &Shared) -> anyhow::Result<Cairn> {
    connect_by(Cairn::builder().attempt_timeout(shared.part_of_deadline(TRY_PART)), shared).await
}

async fn connect_by(builder: Builder, shared: &Shared) -> anyhow::Result<Cairn> {
    logging::to_standard_error(&TelemetrySettings { filter: WARNINGS.to_owned(), ..TelemetrySettings::default() })?;
    let connecting = builder.endpoints(shared.endpoints.iter().cloned()).deadline(shared.deadline).connect();
    let mut connecting = std::pin::pin!(connecting);
    let connected = match tokio::time::timeout(SILENCE_MAX, &mut connecting).await {
        Ok(connected) => connected,
        Err(_) => {
            let deadline = humantime::format_duration(shared.deadline);
            remark(format_args!(
                "cairn: no member of {} has answered yet; it is waited for, for {deadline} in all",
                shared.cluster()
            ));
            connecting.await
        }
    };
    connected.with_context(|| format!("connect to {}", shared.cluster()))
}

impl Target for Cairn {
    type Error = Error;

    async fn write(&self, writer: WriterId, after: SequenceNumber, writes: &[InputWrite]) -> Result<WriteReply, Error> {
        let write = Write {
            persistence_id: writes[0].persistence_id.clone(),
            writer,
            epoch: None,
            after: Some(after),
            atomic_writes: writes.iter().map(|write| write.events.clone()).collect(),
        };
        Self::write(self, &write).await
    }
}
