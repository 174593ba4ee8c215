//! `cairn cluster purge`: has every member erase deleted data from its files, and polls them until they have.

mod remains;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use cairn_api::v1::purge_response::State;
use cairn_api::v1::{Node, PurgeRequest, PurgeResponse};
use cairn_client::Error;
use futures::future::try_join_all;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::status::{any_status, failure_reason, node_deadline};
use crate::client::cluster::connect;
use crate::client::direct::NodeClient;
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::progress;
use remains::Remains;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const BACKUPS: &str = "Backups, exports and the directories of removed nodes still hold the deleted data.";

/// The result of a purge.
#[derive(Serialize)]
struct Report {
    /// Whether the permanently deleted data is gone from every member.
    complete: bool,
    nodes: Vec<NodeReport>,
    uploads: BTreeSet<UploadReport>,
    #[serde(flatten)]
    remains: Remains,
    note: &'static str,
}

#[derive(Serialize)]
struct DryRunReport {
    dry_run: bool,
    #[serde(flatten)]
    remains: Remains,
}

#[derive(Serialize)]
struct NodeReport {
    node_id: u64,
    purged: bool,
    error: Option<String>,
    quarantined: Vec<String>,
}

#[derive(Serialize, PartialEq, Eq, PartialOrd, Ord)]
struct UploadReport {
    persistence_id: String,
    shard: u32,
    abandoned: bool,
}

/// One member's purge.
struct Member {
    request: PurgeRequest,
    /// The endpoints, which relay the request, and then the member's own address. The first is used until it fails.
    routes: VecDeque<NodeClient>,
    progress: PurgeResponse,
    /// When the current series of failed polls began, and their reasons.
    unreachable: Option<(Instant, Vec<String>)>,
}

impl Member {
    fn has_ended(&self) -> bool {
        self.progress.state() == State::Failed || self.progress.state() == State::Done && self.unreachable.is_none()
    }

    /// Gives up once every route has failed and `deadline` has passed without a response. Only a denial is an error.
    async fn poll(&mut self, deadline: Duration) -> Result<(), Error> {
        if self.progress.state() == State::Failed {
            return Ok(());
        }
        let started = Instant::now();
        let error = match self.routes[0].purge(self.request.clone()).await {
            Ok(progress) => {
                (self.progress, self.unreachable) = (progress, None);
                return Ok(());
            }
            Err(denied @ Error::Denied { .. }) => return Err(denied),
            Err(error) => error,
        };
        let (since, reasons) = self.unreachable.get_or_insert((started, Vec::new()));
        reasons.push(if let Error::Invalid { message } = error { message } else { failure_reason(error) });
        self.routes.rotate_left(1);
        if reasons.len() >= self.routes.len() && since.elapsed() >= deadline {
            let distinct: BTreeSet<_> = reasons.iter().rev().take(self.routes.len()).map(String::as_str).collect();
            self.progress.detail = format!("unreachable: {}", Vec::from_iter(distinct).join("; "));
            self.progress.set_state(State::Failed);
        }
        Ok(())
    }
}

/// Runs `cairn cluster purge`.
///
/// # Errors
/// If deleted data may remain on any member.
pub async fn run(options: &GlobalOptions) -> anyhow::Result<()> {
    let report = report(&purge(options).await?);
    let printed = options.output.record_or_lines(&report, &lines(&report));
    if report.complete {
        return printed;
    }
    // Takes precedence over a closed pipe, which counts as success.
    let failed: Vec<_> = report.nodes.iter().filter(|node| !node.purged).map(|node| format!("node {}", node.node_id)).collect();
    Err(if failed.is_empty() {
        ExitError::new(Exit::Failed, "the purge is incomplete: a quarantined directory or an abandoned upload remains")
    } else {
        ExitError::new(
            Exit::Unavailable,
            format!("the purge is incomplete on {}: fix the cause and run it again", failed.join(", ")),
        )
    }
    .into())
}

/// Runs `cairn cluster purge --dry-run`.
///
/// # Errors
/// If the cluster is unavailable.
pub async fn dry_run(options: &GlobalOptions) -> anyhow::Result<()> {
    let cairn = connect(options).await?;
    let request = PurgeRequest { cluster_id: cairn.cluster_id().await?.to_string(), dry_run: true, ..PurgeRequest::default() };
    let remains = Remains::from(cairn.cluster().purge(request).await.map_err(|error| match error {
        // A node of 0.3.0 does not know `dry_run`, and misses the id of a real purge. Later nodes accept this request.
        Error::Invalid { .. } => {
            Error::Invalid { message: "this node has no dry run of a purge; upgrade all nodes of the cluster".into() }
        }
        error => error,
    })?);
    let lines = Vec::from_iter([format!("Would erase {}.", remains.covered())].into_iter().chain(remains.lines()));
    options.output.record_or_lines(&DryRunReport { dry_run: true, remains }, &lines)
}

/// Polls all members until their purges have ended.
async fn purge(options: &GlobalOptions) -> anyhow::Result<BTreeMap<u64, Member>> {
    let deadline = node_deadline(options);
    let (endpoint, status) = any_status(options, deadline).await?;
    if status.nodes.is_empty() {
        return Err(ExitError::new(Exit::Unavailable, format!("{} has not joined a cluster yet", endpoint.address())).into());
    }
    let mut endpoints = VecDeque::from([endpoint.clone()]);
    for address in options.endpoints.iter().filter(|address| *address != endpoint.address()) {
        endpoints.push_back(NodeClient::new(address, deadline, &options.credentials)?);
    }
    let (high, low) = Uuid::new_v4().as_u64_pair();
    let request = PurgeRequest { purge_id: (high ^ low).max(1), node_id: 0, cluster_id: status.cluster_id, dry_run: false };
    let member = |node: &Node| {
        let mut routes = endpoints.clone();
        if !options.endpoints.contains(&node.client_address) {
            routes.extend(NodeClient::new(&node.client_address, deadline, &options.credentials).ok());
        }
        let request = PurgeRequest { node_id: node.node_id, ..request.clone() };
        Member { request, routes, progress: PurgeResponse::default(), unreachable: None }
    };
    let (mut members, mut nodes, mut had_ended) = (BTreeMap::new(), status.nodes, false);
    let bar = progress::steps("purge");
    loop {
        for node in &nodes {
            if let Entry::Vacant(new) = members.entry(node.node_id) {
                new.insert(member(node));
            }
        }
        try_join_all(members.values_mut().map(|member| member.poll(options.deadline))).await?;
        nodes = members.values().flat_map(|member| member.progress.nodes.clone()).collect();
        let has_ended = members.values().all(Member::has_ended) && nodes.iter().all(|node| members.contains_key(&node.node_id));
        // A second round shows that no member received a checkpoint from another before that one was done.
        if has_ended && had_ended {
            bar.finish_and_clear();
            return Ok(members);
        }
        had_ended = has_ended;
        show_progress(&bar, &members);
        sleep(POLL_INTERVAL).await;
    }
}

/// Shows the steps of all members, and what the slowest is doing.
fn show_progress(bar: &indicatif::ProgressBar, members: &BTreeMap<u64, Member>) {
    bar.set_length(members.values().map(|member| u64::from(member.progress.steps)).sum());
    bar.set_position(members.values().map(|member| u64::from(member.progress.steps_done)).sum());
    let running = members.iter().filter(|(_, member)| !member.has_ended());
    if let Some((node_id, slowest)) = running.min_by_key(|(_, member)| member.progress.steps_done) {
        let detail = if slowest.unreachable.is_some() { "no response" } else { &slowest.progress.detail };
        bar.set_message(format!("node {node_id}: {}", crate::output::one_line(detail)));
    }
}

fn report(members: &BTreeMap<u64, Member>) -> Report {
    let node = |(node_id, Member { progress, .. }): (&u64, &Member)| {
        let purged = progress.state() == State::Done;
        let error = (!purged).then(|| progress.detail.clone());
        NodeReport { node_id: *node_id, purged, error, quarantined: progress.quarantined.clone() }
    };
    let nodes: Vec<_> = members.iter().map(node).collect();
    let uploads = members.values().flat_map(|member| &member.progress.uploads);
    let uploads: BTreeSet<_> = uploads
        .map(|upload| UploadReport {
            persistence_id: upload.persistence_id.clone(),
            shard: upload.shard,
            abandoned: upload.abandoned,
        })
        .collect();
    let complete =
        nodes.iter().all(|node| node.purged && node.quarantined.is_empty()) && !uploads.iter().any(|upload| upload.abandoned);
    // The members have listed them at different times.
    let remains = members.values().map(|member| Remains::from(member.progress.clone())).max_by_key(Remains::count);
    Report { complete, nodes, uploads, remains: remains.unwrap_or_default(), note: BACKUPS }
}

fn lines(report: &Report) -> Vec<String> {
    let mut lines = Vec::new();
    for NodeReport { node_id, error, quarantined, .. } in &report.nodes {
        lines.push(match error {
            None => format!("node {node_id}: purged"),
            Some(error) => format!("node {node_id}: not purged: {error}"),
        });
        let remedy = |dir| format!("node {node_id}: the quarantined directory {dir} may hold deleted data: delete it");
        lines.extend(quarantined.iter().map(remedy));
    }
    for UploadReport { persistence_id, shard, abandoned } in &report.uploads {
        lines.push(if *abandoned {
            format!(
                "shard {shard}: an abandoned snapshot upload of {persistence_id:?} remains: save and delete any snapshot of that \
                 id, which drops it, and purge again"
            )
        } else {
            format!("shard {shard}: a snapshot upload of {persistence_id:?} is unfinished, and was kept")
        });
    }
    lines.extend(report.remains.lines());
    lines.push(report.note.to_owned());
    lines
}
