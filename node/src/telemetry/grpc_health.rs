//! The gRPC health service. The empty service name mirrors `/readyz`, and each of Cairn's services mirrors `/serving`.

use cairn_api::readiness::NotReady;
use cairn_api::v1::{
    addresses_server, backup_server, cluster_server, consumers_server, erasure_server, journal_server, maintenance_server,
    snapshots_server, streams_server,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

const SERVICES: [&str; 9] = [
    consumers_server::SERVICE_NAME,
    maintenance_server::SERVICE_NAME,
    addresses_server::SERVICE_NAME,
    erasure_server::SERVICE_NAME,
    journal_server::SERVICE_NAME,
    snapshots_server::SERVICE_NAME,
    streams_server::SERVICE_NAME,
    cluster_server::SERVICE_NAME,
    backup_server::SERVICE_NAME,
];

/// Whether a load balancer should avoid this node. Reasons that can hold on all nodes at once, such as an election or full disks,
/// do not count: clients would lose the calls that still work, and the errors that explain the others.
pub(crate) fn prevents_serving(reason: &NotReady) -> bool {
    use NotReady::*;
    match reason {
        Recovering(_)
        | WaitingForCluster
        | Removed
        | Leaving(_)
        | ReplicasDiffer(_)
        | Isolated
        | DiskStalled
        | Stopping
        | UnconfirmedDirectory(_)
        | Failed
        | Ended => true,
        NoLeader(_) | Unreached(_) | Lagging(..) | Corrupt(_) | ReadOnly | TooFewVoters { .. } | WrongAddress { .. } => false,
    }
}

/// Keeps the health service current until the node stops.
pub(crate) async fn report(reporter: HealthReporter, mut readiness: watch::Receiver<Vec<NotReady>>, stopping: CancellationToken) {
    loop {
        let reasons = readiness.borrow_and_update().clone();
        set(&reporter, &reasons).await;
        tokio::select! {
            biased;
            () = stopping.cancelled() => return set(&reporter, &[NotReady::Stopping]).await,
            changed = readiness.changed() => if changed.is_err() { return },
        }
    }
}

async fn set(reporter: &HealthReporter, reasons: &[NotReady]) {
    let status = |is_serving| if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    reporter.set_service_status("", status(reasons.is_empty())).await;
    for service in SERVICES {
        reporter.set_service_status(service, status(!reasons.iter().any(prevents_serving))).await;
    }
}
