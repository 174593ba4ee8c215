//! Connects the commands to the cluster through the routing client.

use std::time::Duration;

use anyhow::Context;
use cairn_client::{Builder, Cairn, Error};

use crate::global_options::GlobalOptions;
use crate::output::eprint_line;
use crate::process::logging;

/// Log filter that shows the client's warnings, such as endpoints from different clusters.
const WARNINGS: &str = "off,cairn_client=warn";
/// One attempt gets the deadline divided by this. With the default deadline, that equals the client's default attempt timeout.
const ATTEMPT_DIVISOR: u32 = 6;
/// A notice is printed if connecting takes longer than this.
const CONNECT_NOTICE_DELAY: Duration = Duration::from_secs(2);

/// Connects to the cluster. Retries until the deadline, because the cluster may still be starting.
///
/// # Errors
/// If no member responds.
pub async fn connect(options: &GlobalOptions) -> anyhow::Result<Cairn> {
    connect_with(options.credentials.builder()?, "", options).await
}

/// Like [`connect`], but also logs what the filter directive `logged` selects.
///
/// # Errors
/// See [`connect`].
pub async fn connect_with_log_filter(logged: &str, options: &GlobalOptions) -> anyhow::Result<Cairn> {
    connect_with(options.credentials.builder()?, &format!(",{logged}"), options).await
}

/// Like [`connect`], but scales the attempt timeout with the deadline, so that large requests can complete on a slow link.
///
/// # Errors
/// See [`connect`].
pub async fn connect_for_upload(options: &GlobalOptions) -> anyhow::Result<Cairn> {
    // The client allows an attempt one hour at most.
    let attempt_timeout = options.part_of_deadline(ATTEMPT_DIVISOR).min(Duration::from_hours(1));
    connect_with(options.credentials.builder()?.attempt_timeout(attempt_timeout), "", options).await
}

async fn connect_with(builder: Builder, more_filter: &str, options: &GlobalOptions) -> anyhow::Result<Cairn> {
    logging::to_standard_error(&logging::with_filter([WARNINGS, more_filter].concat()))?;
    let connecting = builder.endpoints(options.endpoints.iter().cloned()).deadline(options.deadline).connect();
    let mut connecting = std::pin::pin!(connecting);
    let connected = match tokio::time::timeout(CONNECT_NOTICE_DELAY, &mut connecting).await {
        Ok(connected) => connected,
        Err(_) => {
            let deadline = humantime::format_duration(options.deadline);
            eprint_line(format_args!("cairn: no response yet from {}; waiting up to {deadline} in total", options.cluster()));
            connecting.await
        }
    };
    match connected {
        // The endpoints are right, so the hint about them would mislead.
        Err(error @ Error::Unauthenticated { .. }) if options.applied.is_none() => {
            Err(error).context(format!("connect to {}", options.endpoints.join(", ")))
        }
        connected => connected.with_context(|| format!("connect to {}", options.cluster())),
    }
}
