//! Offline restore: fencing, offsets across a restore, unusable input, and restores that are interrupted.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use cairn_api::v1::{self, Failure, Reason};
use cairn_client::{Cairn, Error, SubscriptionOffset};
use cairn_machine::{Batch, Claim, Command, PersistenceId, ShardId, Timestamp, WriterEpoch, WriterId};
use cairn_node::internals::{Clock, EntryId};
use cairn_node::internals::{restore::Restore, restore::RestoreError, restore::Restored, restore::Salvage, restore::Source};
use cairn_node::{Components, Node, Settings, StartError};
use cairn_storage::blocking::InlineBlocking;
use cairn_storage::fs::MemoryFs;
use cairn_storage::{MemoryDisk, MemoryEngine, ShardStore, StoreSettings};
use cairn_testkit::{
    Cluster, Disk, client_address, client_of, eventually, joining_settings, member_settings, payloads, slow_elections, timed,
    write_request,
};
use uuid::Uuid;

use crate::consumers::{self, Member};
use crate::membership::add;
use crate::read::streams;

const SHARDS: u16 = 2;
const SHARD: ShardId = ShardId(0);
/// Enough journals to have some in each shard.
const JOURNALS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn files(dir: &Path) -> Disk {
    Disk::Files { dir: dir.to_owned() }
}

async fn single_node_in(dir: &Path) -> Cluster {
    Cluster::bootstrap_on(1, SHARDS, |_| files(dir)).await
}

async fn salvage(survivors: &[PathBuf], dir: &Path) -> Result<Restored, RestoreError> {
    let settings = Settings { data_dir: Some(dir.to_owned()), ..member_settings(1, 1, SHARDS) };
    let components = Components::files().expect("threads");
    let salvage = Salvage::open(survivors, &components).await?;
    let mut restore = Restore::begin(&settings, &components, salvage.source()).await?;
    salvage.run(&mut restore, |_| {}).await?;
    restore.finish().await
}

async fn start(restored: &Restored) -> Cluster {
    let mut cluster = Cluster::empty();
    // The count comes from the directory.
    let mut settings = restored.settings.clone();
    settings.cluster.shards = None;
    cluster.add(settings, files(restored.settings.data_dir.as_ref().expect("is on files")));
    cluster.start_all().await;
    cluster
}

async fn client(cluster: &Cluster) -> Cairn {
    client_of(cluster.node(1)).await
}

/// Appends `text` to every journal, as a new writer.
async fn append_to_all(cairn: &Cairn, text: &'static str) {
    for id in JOURNALS {
        cairn.journal(id).expect("is valid").claim().await.expect("claims").append(text).await.expect("is stored");
    }
}

/// The payloads after `offset` as node `id` returns them, and the offset after them.
async fn read_after(cairn: &Cairn, id: u64, offset: &SubscriptionOffset) -> Result<(Vec<Bytes>, SubscriptionOffset), Error> {
    let mut events = cairn.subscribe().at(client_address(id)).after(offset.clone()).current().start();
    let mut found = Vec::new();
    while let Some(event) = events.next().await? {
        found.push(event.stored.event.payload.bytes);
    }
    Ok((found, events.offset().clone()))
}

async fn end_offset(cairn: &Cairn) -> SubscriptionOffset {
    read_after(cairn, 1, &SubscriptionOffset::START).await.expect("reads").1
}

/// The ancestors of each shard in the status of node `id`, with their forks.
async fn ancestors(cluster: &Cluster, id: u64) -> Vec<Vec<(String, i64)>> {
    let status = cluster.admin(id).status(v1::StatusRequest::default()).await.expect("responds").into_inner();
    let of_shard = |shard: v1::Shard| shard.ancestors.into_iter().map(|found| (found.cluster_id, found.fork_position)).collect();
    status.shard_states.into_iter().map(of_shard).collect()
}

/// The ancestors of each shard after these restores.
fn ancestors_after(restores: &[&Restored]) -> Vec<Vec<(String, i64)>> {
    let parent =
        |restored: &Restored, shard: usize| (restored.source.cluster_id.to_string(), restored.shards[shard].fork.to_wire());
    (0..usize::from(SHARDS)).map(|shard| restores.iter().map(|restored| parent(restored, shard)).collect()).collect()
}

#[tokio::test]
async fn writers_of_the_old_cluster_are_fenced_with_or_without_an_epoch() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut old = single_node_in(&root.path().join("old")).await;
    old.write("a", 1, b"kept").await;
    old.kill(1);
    let restored = salvage(&[root.path().join("old")], &root.path().join("new")).await.expect("restores");
    assert_ne!(restored.settings.cluster.id, restored.source.cluster_id);
    let new = start(&restored).await;

    for epoch in [None, Some(1), Some(2), Some(3)] {
        // Without `after`, only fencing keeps this write from following events that were lost.
        let request = v1::WriteRequest { epoch, after: None, ..write_request("a", 5, b"stale") };
        let response = eventually("a response", async || new.journal(1).write(timed(request.clone())).await.ok()).await;
        let Some(v1::write_outcome::Kind::Refused(failure)) = &response.get_ref().outcomes[0].kind else {
            panic!("epoch {epoch:?}: {response:?}")
        };
        assert_eq!(failure.reason(), if epoch == Some(3) { Reason::EpochMoved } else { Reason::Fenced });
    }
    let cairn = client(&new).await;
    cairn.journal("a").expect("is valid").claim().await.expect("claims").append("next").await.expect("is stored");
    assert_eq!(payloads(&cairn, "a").await, [b"kept", b"next"]);
}

#[tokio::test]
async fn consumer_group_is_paused_and_rewound_and_new_events_get_new_keys() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let dir = |name: &str| root.path().join(name);
    let mut old = single_node_in(&dir("old")).await;
    consumers::create(&old, v1::GroupSettings::default()).await;
    append_to_all(&client(&old).await, "first").await;
    Member::join(&old, 1, 0).await.take(JOURNALS.len()).await;
    old.stop(1).await;
    let restored = salvage(&[dir("old")], &dir("new")).await.expect("restores");
    old.start_all().await;
    append_to_all(&client(&old).await, "lost").await;
    Member::join(&old, 1, 0).await.take(JOURNALS.len()).await;
    let old_epoch = consumers::until(&old, "it is described", |_| true).await.epoch;
    old.stop(1).await;

    assert_eq!(restored.groups.len(), 1);
    let new = start(&restored).await;
    let cairn = client(&new).await;
    append_to_all(&cairn, "new").await;
    assert_eq!(consumers::until(&new, "it is described", |_| true).await.pause_reason(), v1::PauseReason::Restore);
    consumers::set_paused(&new, false).await;
    let (mut member, mut new_events) = (cairn.consume("billing").start().await.expect("joins"), 0);
    while new_events < JOURNALS.len() {
        let batch = member.next().await.expect("is delivered").expect("a batch");
        for (key, stored) in batch.journals.iter().flat_map(|journal| journal.keyed_events()) {
            let is_new = stored.event.sequence_number.0 == 2;
            assert!((key.generation > 0) == is_new && batch.epoch > old_epoch, "{key:?}");
            new_events += usize::from(is_new);
        }
        batch.ack();
    }
    assert_eq!(consumers::until_finished(&new).await.deleted_events, 0);
}

#[tokio::test]
async fn quarantined_survivor_is_flagged_and_is_the_last_resort() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let dirs = ["1", "2"].map(|name| root.path().join(name));
    let mut old = Cluster::bootstrap_on(3, SHARDS, |id| files(&root.path().join(id.to_string()))).await;
    append_to_all(&client(&old).await, "first").await;
    old.all_ready().await;
    old.stop(2).await;
    append_to_all(&client(&old).await, "second").await;
    old.stop(1).await;
    let components = Components::files().expect("threads");
    let plan = async |dirs: &[PathBuf]| {
        let salvage = Salvage::open(dirs, &components).await.expect("opens");
        let sources: Vec<_> = salvage.plan().iter().map(|plan| plan.dir.clone()).collect();
        (sources, salvage.quarantined().map(Path::to_owned).collect::<Vec<_>>())
    };
    let all_from = |at: usize| vec![dirs[at].clone(); SHARDS.into()];
    assert_eq!(plan(&dirs).await, (all_from(0), vec![]));
    std::fs::write(dirs[0].join("condemned"), "a corrupt marker counts too").expect("writes");
    assert_eq!(plan(&dirs).await, (all_from(1), vec![dirs[0].clone()]));
    assert_eq!(plan(&dirs[..1]).await, (all_from(0), vec![dirs[0].clone()]));
}

#[tokio::test]
async fn offsets_are_valid_up_to_the_fork_on_joined_nodes_and_after_another_restore() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let dir = |name: &str| root.path().join(name);
    let mut old = single_node_in(&dir("old")).await;
    append_to_all(&client(&old).await, "first").await;
    let before = end_offset(&client(&old).await).await;
    append_to_all(&client(&old).await, "second").await;
    let at_fork = end_offset(&client(&old).await).await;
    assert_eq!(ancestors(&old, 1).await, ancestors_after(&[]));
    old.stop(1).await;
    let restored = salvage(&[dir("old")], &dir("new")).await.expect("restores");
    old.start_all().await;
    append_to_all(&client(&old).await, "lost").await;
    let past_fork = end_offset(&client(&old).await).await;
    old.stop(1).await;

    let mut new = start(&restored).await;
    let cairn = client(&new).await;
    // The new history reaches the positions of the lost events, so only the ancestry tells the offsets apart.
    append_to_all(&cairn, "new").await;
    let mut joining = joining_settings(2, SHARDS);
    (joining.cluster.id, joining.cluster.shards) = (restored.settings.cluster.id, None);
    new.add(joining, files(&dir("joined")));
    new.start(2).await;
    eventually("node 2 is added", async || new.admin(1).add(add(2)).await.ok()).await;
    new.all_ready().await;
    let check = async |cairn: &Cairn, id| {
        assert_eq!(read_after(cairn, id, &before).await.expect("is valid").0.len(), 2 * JOURNALS.len());
        assert_eq!(read_after(cairn, id, &at_fork).await.expect("is valid").0, ["new"; JOURNALS.len()]);
        let refused = read_after(cairn, id, &past_fork).await;
        let Err(Error::Rewind { offset, message }) = refused else { panic!("node {id}: {refused:?}") };
        assert!(message.ends_with(&offset.to_string()), "{message}");
        assert_eq!(read_after(cairn, id, &offset).await.expect("is valid").0, ["new"; JOURNALS.len()]);
    };
    check(&cairn, 1).await;
    check(&cairn, 2).await;
    for id in [1, 2] {
        assert_eq!(ancestors(&new, id).await, ancestors_after(&[&restored]), "node {id}");
    }

    let request = v1::SubscribeRequest { offset: past_fork.as_bytes().to_vec().into(), ..Default::default() };
    let status = eventually("a final failure", async || {
        streams(&new, 2).subscribe(request.clone()).await.err().filter(|status| status.code() == tonic::Code::InvalidArgument)
    });
    assert!(Failure::from_status(&status.await).expect("has details").rewind.is_some());

    let of_parent = end_offset(&cairn).await;
    new.stop(2).await;
    new.stop(1).await;
    let restored_again = salvage(&[dir("joined"), dir("new")], &dir("again")).await.expect("restores");
    let again = start(&restored_again).await;
    let found = ancestors(&again, 1).await;
    assert_eq!(found, ancestors_after(&[&restored, &restored_again]));
    let shared_events = [0, 1].map(|ancestor| found.iter().map(|shard| shard[ancestor].1 as usize).sum::<usize>());
    assert_eq!(shared_events, [2 * JOURNALS.len(), 3 * JOURNALS.len()]);
    let cairn = client(&again).await;
    check(&cairn, 1).await;
    assert_eq!(read_after(&cairn, 1, &of_parent).await.expect("is valid").0.len(), 0);

    let sibling = start(&salvage(&[dir("old")], &dir("sibling")).await.expect("restores")).await;
    let foreign = read_after(&client(&sibling).await, 1, &of_parent).await;
    assert!(matches!(&foreign, Err(Error::Invalid { message }) if message.contains("belongs to cluster")), "{foreign:?}");
}

#[tokio::test]
async fn most_recent_log_is_used_with_its_uncommitted_tail_which_no_old_offset_covers() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let dir = |id: u64| root.path().join(id.to_string());
    let mut old = Cluster::bootstrap_with(2, 1, |id| files(&dir(id)), slow_elections).await;
    old.write("a", 1, b"committed").await;
    let (leader, follower) = (old.leader(0).await, old.follower(0).await);
    old.kill(follower);
    old.journal(leader).write(timed(write_request("a", 2, b"unknown"))).await.expect_err("has no quorum");
    old.stop(leader).await;

    let restored = salvage(&[dir(follower), dir(leader)], &root.path().join("new")).await.expect("restores");
    assert_eq!((restored.shards[0].position.0, restored.shards[0].fork.0), (2, 1));
    let new = start(&restored).await;
    assert_eq!(payloads(&client(&new).await, "a").await, [&b"committed"[..], b"unknown"]);
}

fn entry(index: u64) -> EntryId {
    EntryId { term: 1, leader: 1, index }
}

/// A batch that creates `count` journals.
fn claims(prefix: &str, count: usize) -> Batch {
    let claim = |number| {
        let persistence_id = PersistenceId::new(format!("{prefix}{number}")).expect("is valid");
        Command::Claim(Claim { persistence_id, writer: WriterId::new("old").expect("is valid"), epoch_read: WriterEpoch(0) })
    };
    Batch { moment: Timestamp(1), commands: (0..count).map(claim).collect() }
}

/// A shard as a backup holds it: a checkpoint at entry 0, and entry 1 with its state hash.
struct Backup {
    frames: Vec<Bytes>,
    record: Bytes,
    state_hash: u128,
}

impl Backup {
    async fn of_journals(count: usize) -> Self {
        let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
        let store =
            ShardStore::open(engine, SHARD, Arc::new(InlineBlocking), None, StoreSettings::default()).await.expect("opens");
        store.apply(entry(0), Some(&claims("base-", count)), None).await.expect("applies");
        let checkpoint = store.checkpoint().await.expect("is taken");
        let (mut frames, mut cursor) = (Vec::new(), Some(Default::default()));
        while let Some(at) = cursor {
            let (frame, next) = checkpoint.read(at).await.expect("reads");
            frames.push(frame);
            cursor = next;
        }
        let batch = claims("entry-", 1);
        store.apply(entry(1), Some(&batch), None).await.expect("applies");
        // The header of a record of version 1 that holds a batch.
        Self { frames, record: batch.encode_with_header(&[1, 1]), state_hash: store.state_hash().1 }
    }

    async fn install(&self, disk: &Disk) -> Result<Restore, RestoreError> {
        let mut restore = begin(disk).await?;
        restore.begin_checkpoint(SHARD, 0).await?;
        for frame in &self.frames {
            restore.write_frame(SHARD, frame.clone()).await?;
        }
        restore.finish_checkpoint(SHARD).await?;
        Ok(restore)
    }

    async fn restore(&self, disk: &Disk) -> Result<Restored, RestoreError> {
        let mut restore = self.install(disk).await?;
        restore.apply(SHARD, entry(1), self.record.clone()).await?;
        restore.check_state(SHARD, 1, self.state_hash)?;
        restore.finish().await
    }
}

struct StoppedClock;

impl Clock for StoppedClock {
    fn now(&self) -> Timestamp {
        Timestamp(1_800_000_000_000_000)
    }
}

/// With a fixed seed and time, so that the cluster id of an interrupted restore is known.
fn components(disk: &Disk) -> Components {
    let network = Arc::new(cairn_node::DuplexNetwork::new());
    Components {
        seed: [7; 32],
        clock: Arc::new(StoppedClock),
        ..disk.components(network, 1, &Arc::new(AtomicU64::new(u64::MAX)))
    }
}

async fn begin(disk: &Disk) -> Result<Restore, RestoreError> {
    Restore::begin(&member_settings(1, 1, 1), &components(disk), Source::new(Uuid::from_u128(0x01D), 1)).await
}

#[tokio::test]
async fn every_journal_is_claimed_however_many_pages_they_fill() {
    let disk = Disk::memory();
    let restored = Backup::of_journals(9_000).await.restore(&disk).await.expect("restores");
    assert_eq!(restored.shards[0].journals, 9_001);
    let node = Node::start(restored.settings, components(&disk)).await.expect("starts");
    let journals = client_of(&node).await.journals("").collect_all().await.expect("lists");
    assert_eq!(journals.len(), 9_001);
    assert!(journals.iter().all(|journal| journal.known.epoch == WriterEpoch(2)), "each was claimed once more");
    node.shutdown().await;
}

#[tokio::test]
async fn corrupt_or_incomplete_input_is_reported() {
    #[track_caller]
    fn assert_corrupt<T>(outcome: Result<T, RestoreError>, text: &str) {
        let error = outcome.err().expect("is refused");
        assert!(error.is_corruption() && error.to_string().contains(text), "{error}");
    }
    let backup = Backup::of_journals(3).await;
    let mut restore = backup.install(&Disk::memory()).await.expect("installs");
    assert_corrupt(restore.apply(SHARD, entry(3), backup.record.clone()).await, "entries 1 to 2 are missing");
    assert_corrupt(restore.apply(SHARD, entry(1), backup.record.slice(..9)).await, "entry 1.1.1");
    assert_corrupt(restore.apply(ShardId(1), entry(1), backup.record.clone()).await, "no such shard");
    assert_corrupt(restore.check_state(SHARD, 1, backup.state_hash), "at entry 0, not 1");
    for _ in 0..2 {
        restore.apply(SHARD, entry(1), backup.record.clone()).await.expect("a repeated entry is skipped");
    }
    restore.check_state(SHARD, 1, backup.state_hash).expect("matches");
    assert_corrupt(restore.check_state(SHARD, 1, backup.state_hash ^ 1), "state hash");

    assert_corrupt(begin(&Disk::memory()).await.expect("begins").finish().await, "neither a checkpoint nor an entry");
    let truncated = Backup { frames: backup.frames[..1].to_vec(), record: backup.record.clone(), ..backup };
    assert_corrupt(truncated.restore(&Disk::memory()).await, "last frame is missing");
    let mut flipped = backup.frames[0].to_vec();
    flipped[30] ^= 1;
    assert_corrupt(Backup { frames: vec![flipped.into()], ..truncated }.restore(&Disk::memory()).await, "corrupt");
}

#[tokio::test]
async fn restore_that_loses_power_at_any_sync_never_starts_with_part_of_the_data() {
    let backup = Backup::of_journals(3).await;
    let settings = backup.restore(&Disk::memory()).await.expect("restores").settings;
    let mut refusals = 0;
    for syncs in 0.. {
        let (fs, store) = (MemoryFs::new(), MemoryDisk::new());
        fs.fail_sync_after(syncs);
        let is_finished = backup.restore(&Disk::Memory { fs: fs.clone(), store: store.clone() }).await.is_ok();
        let fs = fs.duplicate();
        fs.crash(|| false);
        let (was_written_to, disk) = (store.ingestions() > 0, Disk::Memory { fs, store });
        match Node::start(settings.clone(), components(&disk)).await {
            Ok(node) if is_finished => {
                assert_eq!(client_of(&node).await.journals("").collect_all().await.expect("lists").len(), 4);
                node.shutdown().await;
                assert!(matches!(begin(&disk).await, Err(RestoreError::NotEmpty { .. } | RestoreError::Directory { .. })));
                break;
            }
            // The marker did not reach the disk, so this is an empty directory.
            Ok(node) => {
                assert!(!was_written_to && refusals == 0, "started after {syncs} syncs");
                node.shutdown().await;
            }
            Err(error) => {
                assert!(!is_finished && matches!(error, StartError::RestoreIncomplete { .. }), "after {syncs} syncs: {error}");
                assert!(matches!(begin(&disk).await, Err(RestoreError::Incomplete { .. })));
                refusals += 1;
            }
        }
    }
    assert!(refusals >= 5, "only {refusals} steps were interrupted");
}

#[tokio::test]
async fn source_offsets_convert_in_a_restored_cluster() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut old = single_node_in(&root.path().join("old")).await;
    let (cairn, source) = (client(&old).await, crate::sources::source("old"));
    crate::sources::import(&cairn, &source, 1..=6).await;
    cairn.record_copied(&source, 6).await.expect("is recorded");
    old.kill(1);
    let new = start(&salvage(&[root.path().join("old")], &root.path().join("new")).await.expect("restores")).await;
    assert_eq!(crate::sources::continued(&client(&new).await, None, 4).await, Ok(vec![5, 6]));
}
