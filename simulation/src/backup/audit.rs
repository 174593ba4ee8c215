//! Checks the archive: verifies it, restores it with the real engine, and starts a node on the result.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use cairn_backup::{Archive, Content, Error, RestorePoint};
use cairn_client::{Cairn, Criteria, Refusal, Snapshot, SnapshotInfo, StoredEvent, WriteOutcome};
use cairn_machine::{PersistenceId, SequenceNumber};
use cairn_node::internals::{restore::Restore, restore::Source};
use cairn_node::{Components, Node, Settings};
use futures::TryStreamExt;

use super::{Backup, chain, probe};
use crate::check::Finding;
use crate::check::backup::{self as check, Cut};
use crate::check::final_reads::DEADLINE;
use crate::check::times;
use crate::clock::SimulatedClock;
use crate::machine::NoProcess;
use crate::rng::SimRng;
use crate::site::Site;
use crate::{injected_bugs, workload};

/// Restore points that are restored besides the oldest and the final one. Each restore also checks the points before it.
const POINTS_SAMPLED: usize = 2;
/// The built-in workload's journals whose events and snapshots are compared.
const JOURNALS_COMPARED: usize = 12;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What a cluster holds.
#[derive(Debug, PartialEq)]
struct Contents {
    highest: Vec<(PersistenceId, SequenceNumber)>,
    journals: Vec<(Vec<StoredEvent>, Vec<SnapshotInfo>, Option<Snapshot>)>,
}

/// The cluster's contents, and the number of the restore point that must have them.
pub(super) struct Final {
    contents: Contents,
    point: u64,
}

pub(super) fn violates<E: Display>(property: &'static str, what: impl Display) -> impl Fn(E) -> Finding {
    move |error| (property, format!("{what}: {error}"))
}

fn cut_of(point: &RestorePoint) -> Cut {
    let states = point.shards.iter().map(|shard| (shard.index, shard.state_hash)).collect();
    Cut { name: format!("restore point {}", point.number), requested: None, states }
}

/// A copy of the archive, which late requests do not change. `None` until it has a restore point.
async fn open(backup: &Backup) -> Result<Option<(Archive, RestorePoint)>, Finding> {
    let opened = async {
        let archive = Archive::open(Arc::new(backup.objects.fork())).await?;
        archive.point_at(None).await.map(|newest| (archive, newest))
    };
    match opened.await {
        Err(Error::NoArchive | Error::NoRestorePoint) => Ok(None),
        opened => opened.map(Some).map_err(violates("B1", "the archive cannot be opened")),
    }
}

/// Verifies the archive and records its restore points. Returns them, newest first.
pub(super) async fn check_archive(backup: &Backup) -> Result<Option<(Archive, Vec<RestorePoint>)>, Finding> {
    let Some((archive, _)) = open(backup).await? else { return Ok(None) };
    archive.verify(|_| {}).await.map_err(violates("B1", "the archive fails verification"))?;
    let points = archive.points(usize::MAX).await.map_err(violates("B1", "the restore points cannot be listed"))?;
    for point in &points {
        let cut = cut_of(point);
        if backup.checker.checks_times() {
            times::restore_point(&cut.name, point.time, Duration::ZERO)?;
        }
        check::has_the_original_hashes(&backup.checker, &cut)?;
        if !backup.cuts.borrow().contains(&cut) {
            backup.cuts.borrow_mut().push(cut);
            backup.checker.mark("restore point archived");
        }
    }
    Ok(Some((archive, points)))
}

/// Reads the healed cluster, and waits until the agent has archived that state. Starts again if a late command changes it.
pub(super) async fn await_final_point(backup: &Backup) -> Result<Final, Finding> {
    let cairn = Site::Simulated.connect(&backup.plan, &mut backup.rng.stream("audit")).with_deadline(DEADLINE);
    let not_served = violates("L1", "a healed cluster failed to serve a request");
    let states = async || cairn.backup(0).mark().await.map(|mark| probe::states(&mark)).map_err(&not_served);
    loop {
        let before = states().await?;
        let contents = contents(backup, &cairn).await.map_err(&not_served)?;
        while states().await? == before {
            if let Some((_, newest)) = open(backup).await?.filter(|(_, newest)| cut_of(newest).states == before) {
                return Ok(Final { contents, point: newest.number });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn contents(backup: &Backup, cairn: &Cairn) -> Result<Contents, cairn_client::Error> {
    let listed = cairn.journals("").collect_all().await?;
    let mut journals = Vec::new();
    for persistence_id in workload::journals(JOURNALS_COMPARED).into_iter().chain(chain::journals(backup.plan.shards)) {
        let journal = cairn.journal_of(persistence_id);
        let events = journal.replay(..).include_deleted().start().collect_all().await?;
        journals.push((events, journal.snapshots(Criteria::LATEST).await?, journal.load_snapshot(Criteria::LATEST).await?));
    }
    Ok(Contents {
        highest: listed.into_iter().map(|listing| (listing.persistence_id, listing.known.highest)).collect(),
        journals,
    })
}

/// Restores a sample of the restore points, and the final one. Returns the archive and that point.
pub(super) async fn run(backup: &Backup, last: &Final) -> Result<(Archive, RestorePoint), Finding> {
    let (archive, points) = check_archive(backup).await?.expect("the archive has the final point");
    let mut rng = backup.rng.stream("restores");
    let oldest = points.last().expect("the archive has the final point");
    let sampled: Vec<_> = (0..POINTS_SAMPLED).map(|_| rng.pick(&points)).chain([oldest]).collect();
    for point in sampled {
        restore(backup, &archive, point, &components(backup, &mut rng)).await?.abandon().await;
    }
    if archive.gaps() > 0 {
        backup.checker.mark("backup had a gap");
    }
    if backup.cuts.borrow().iter().filter(|cut| cut.requested.is_none()).count() > points.len() {
        backup.checker.mark("backup was pruned");
    }

    let point = points.iter().find(|point| point.number == last.point).expect("the agent stopped at this point");
    let components = components(backup, &mut rng);
    let restored = restore(backup, &archive, point, &components).await?.finish().await;
    let settings = restored.map_err(violates("B3", "the restore cannot be finished"))?.settings;
    let node = Node::start(settings, components).await.map_err(violates("B3", "the restored node does not start"))?;
    check_node(backup, &node, last, "B3", &mut rng).await?;
    Ok((archive, point.clone()))
}

/// Checks that a restored node has the original's contents, or else violates `property`, and is fenced. Then stops it.
pub(super) async fn check_node(
    backup: &Backup,
    node: &Node,
    last: &Final,
    property: &'static str,
    rng: &mut SimRng,
) -> Result<(), Finding> {
    let cairn = Cairn::builder().endpoints([node.addresses().client.clone()]).connector(node.connector()).seed(rng.any());
    let cairn = cairn.build().expect("the address is well formed");
    let restored = contents(backup, &cairn).await.map_err(violates(property, "the restored node cannot be read"))?;
    if restored != last.contents {
        return Err((property, format!("the restored node has {restored:?}, but the original had {:?}", last.contents)));
    }
    check_fenced(backup, &cairn, &restored).await?;
    node.shutdown().await;
    Ok(())
}

/// A machine in memory on this host.
pub(super) fn components(backup: &Backup, rng: &mut SimRng) -> Components {
    let memory = Components::memory().expect("the simulator provides randomness");
    Components {
        seed: rng.seed(),
        clock: Arc::new(SimulatedClock::default()),
        process: Arc::new(NoProcess),
        state_machine: injected_bugs::restore_state_machine(backup.plan.bug, memory.state_machine.clone()),
        ..memory
    }
}

/// Feeds a restore point to the restore engine, which checks the recorded state hashes.
pub(super) async fn restore(
    backup: &Backup,
    archive: &Archive,
    point: &RestorePoint,
    components: &Components,
) -> Result<Restore, Finding> {
    let failed = violates("B3", format!("restore point {} cannot be restored", point.number));
    let mut settings = Settings::default();
    settings.listen.http = String::new();
    let source = Source::new(archive.cluster_id(), archive.shards());
    let mut restore = Restore::begin(&settings, components, source).await.map_err(&failed)?;
    let mut pieces = archive.read(point);
    while let Some(piece) = pieces.try_next().await.map_err(violates("B1", "the archive cannot be read"))? {
        for (shard, content) in piece.contents {
            let done = match content {
                Content::BaseBegins { bytes } => restore.begin_checkpoint(shard, bytes).await,
                Content::Frame(frame) => restore.write_frame(shard, frame).await,
                Content::BaseEnds => restore.finish_checkpoint(shard).await.map(drop),
                Content::Entry(entry) => {
                    restore.apply(shard, check::is_committed(&backup.checker, shard, &entry)?, entry.payload).await
                }
                Content::State { index, state_hash } => restore.check_state(shard, index, state_hash),
            };
            done.map_err(&failed)?;
        }
    }
    for (shard, state) in (0..).map(cairn_machine::ShardId).zip(&point.shards) {
        restore.check_state(shard, state.index, state.state_hash).map_err(&failed)?;
    }
    backup.checker.mark("restore point restored");
    Ok(restore)
}

/// B4: the chain's writer, which sends no epoch and no expected number, cannot append to the restored journals.
async fn check_fenced(backup: &Backup, cairn: &Cairn, restored: &Contents) -> Result<(), Finding> {
    let journals = chain::journals(backup.plan.shards);
    for (journal, highest) in restored.highest.iter().filter(|(journal, _)| journals.contains(journal)) {
        let reply = cairn.write(&chain::write(journal, highest.0 + 1, u32::MAX).0).await;
        match reply.as_ref().map(|reply| reply.outcomes.as_slice()) {
            Ok([WriteOutcome::Refused(Refusal::Fenced { .. })]) | Err(cairn_client::Error::Fenced { .. }) => {}
            _ => return Err(("B4", format!("a writer of the old cluster is not fenced in {:?}: {reply:?}", journal.as_str()))),
        }
    }
    Ok(())
}
