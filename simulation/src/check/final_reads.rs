//! Final reads after all faults are healed. The auditor client writes to journals once more, reads them from every node, follows
//! every shard to its end, and checks that waiting subscribers are woken.
//!
//! The results are recorded in the history like any others, and the property checkers verify them.

use std::time::Duration;

use cairn_api::FOLLOW_PROGRESS_INTERVAL;
use cairn_client::{Appended, Cairn, Criteria, Error, Position, ShardEvent, ShardId};
use cairn_machine::{PersistenceId, SequenceNumber, Slice};
use futures::future::join_all;
use futures::{Stream, StreamExt, TryStreamExt};
use tokio::time::{Instant, timeout_at};

use crate::history::{Call, Filter, Fresh, History, Operation, OperationId, Response};
use crate::plan::Plan;
use crate::rng::SimRng;
use crate::site::Site;
use crate::workload::payload::Stamp;
use crate::workload::recorder::{self, Drained, read_followed};
use crate::workload::{self, Recorder};

/// Client number of the auditor, which performs the final reads and writes after faults are healed.
pub(crate) const AUDITOR: u16 = u16::MAX;
/// A healed cluster must respond within this time.
pub(crate) const DEADLINE: Duration = Duration::from_secs(20);
/// Maximum number of journals read individually from every node. Following the shards covers the rest.
const READ_MAX: usize = 24;
/// Number of writes, and of reads, that show a shard to be available.
const PROBE_OPERATIONS: usize = 10;
/// Name prefix of the journals used for that availability probe.
const PROBE_PREFIX: &str = "(auditor) ";
/// The journal that is written while it is followed. No other client uses it.
const FOLLOWED: &str = "(followed)";

/// Availability probe: writes and reads one journal in each shard several times.
pub(crate) async fn serve(plan: &Plan, site: &Site, history: History) {
    let mut rng = SimRng::new(plan.seed).stream("witness");
    let cairn = site.connect(plan, &mut rng).with_deadline(DEADLINE);
    let recorder = Recorder::new(AUDITOR, history, plan.bug);
    let shards = (0..plan.shards).map(|shard| serve_shard(&cairn, &recorder, journal_in(ShardId(shard), plan.shards)));
    join_all(shards).await;
}

async fn serve_shard(cairn: &Cairn, recorder: &Recorder, persistence_id: PersistenceId) {
    write(cairn, recorder, &persistence_id, PROBE_OPERATIONS).await;
    let journal = cairn.journal_of(persistence_id);
    for _ in 0..PROBE_OPERATIONS {
        // The result is recorded in the history.
        let _ = recorder.highest(&journal, Fresh::Strong, None).await;
    }
}

/// Whether an auditor operation belongs to [`serve`], which runs while only a quorum is healed, rather than to [`run`].
pub(crate) fn is_quorum_probe(operation: &Operation) -> bool {
    operation.persistence_id.starts_with(PROBE_PREFIX)
}

/// A journal in this shard that no other client writes to.
pub(crate) fn journal_in(shard: ShardId, shards: u16) -> PersistenceId {
    workload::journal_in(PROBE_PREFIX, shard, shards)
}

/// Reads the first [`READ_MAX`] journals from every member, and the full contents of each shard from one.
pub(crate) async fn run(plan: &Plan, site: &Site, members: &[u64], history: History) {
    let mut rng = SimRng::new(plan.seed).stream("audit");
    let cairn = site.connect(plan, &mut rng).with_deadline(DEADLINE);
    let recorder = Recorder::new(AUDITOR, history, plan.bug);
    for persistence_id in workload::journals(plan.load.journals.min(READ_MAX)) {
        write(&cairn, &recorder, &persistence_id, 1).await;
        // Read concurrently, so that the time limit need not grow with the number of nodes.
        join_all(members.iter().map(|node| read(&cairn, &recorder, &persistence_id, site, *node))).await;
    }
    for shard in 0..plan.shards {
        follow(&cairn, &recorder, shard).await;
    }
    // This must not be the last step: nodes only learn that subscribers have left while this client is still running.
    follow_live(&cairn, &recorder, plan.shards, wake_timeout(site)).await;
    for shard in 0..plan.shards {
        follow_beginnings(&cairn, &recorder, shard).await;
    }
}

/// Claims the journal and appends `count` events sequentially. Returns the last append if all succeeded.
async fn write(cairn: &Cairn, recorder: &Recorder, persistence_id: &PersistenceId, count: usize) -> Option<Appended> {
    let journal = cairn.journal_of(persistence_id.clone());
    let id = recorder.begin(persistence_id.as_str(), Call::Claim { writer: None, recovers: false, former: None });
    let claimed = journal.claim().await;
    recorder.end(id, claimed.as_ref().map(recorder::claimed).map_err(Clone::clone));
    let mut writer = claimed.ok()?;
    let operation = u32::try_from(id.0).expect("operation id fits in u32");
    let mut last = None;
    for index in 0..count {
        let number = writer.next_sequence_number().0;
        let index = u16::try_from(index).expect("event index fits in u16");
        let stamp = Stamp { client: AUDITOR, operation, index, padding: 0, fold: None };
        let id = recorder.begin_write(&writer, vec![vec![(number, stamp)]]);
        let outcome = writer.append(stamp.new_event(persistence_id, SequenceNumber(number))).await;
        last = outcome.as_ref().ok().copied();
        recorder.end(id, outcome.map(|appended| Response::Written(vec![recorder::stored(appended)])));
        if last.is_none() {
            break;
        }
    }
    last
}

async fn read(cairn: &Cairn, recorder: &Recorder, persistence_id: &PersistenceId, site: &Site, node: u64) {
    let journal = cairn.journal_of(persistence_id.clone()).read_at(site.address(node));
    // The result is recorded in the history.
    let _ = recorder.highest(&journal, Fresh::Strong, Some(node)).await;
    recorder.load(&journal, Criteria::LATEST).await;
    let call = Call::Replay {
        from: 1,
        to: SequenceNumber::MAX.0,
        max: SequenceNumber::MAX.0,
        include_deleted: true,
        fresh: Fresh::Strong,
        node: Some(node),
        after: None,
        claimed_at: None,
    };
    let id = recorder.begin(persistence_id.as_str(), call);
    let mut replay = journal.replay(..).include_deleted().start();
    match recorder::drain(persistence_id, &mut replay, async || {}).await {
        Ok(Drained { failed: Some(error), .. }) => recorder.end(id, Err(error)),
        Ok(drained) => recorder.end(id, Ok(recorder::replayed(drained, &replay))),
        Err(wrong) => recorder.end_wrong(id, wrong),
    }
}

/// Reads a whole shard in commit order.
async fn follow(cairn: &Cairn, recorder: &Recorder, shard: u16) {
    let id = recorder.begin("", Call::FollowShard { shard, after: 0, filter: Filter::default() });
    let mut stream = cairn.follow_shard(ShardId(shard), Position(0)).current().start();
    let received = (&mut stream).collect().await;
    end_follow(recorder, id, received, stream.followed_to().0, true);
}

/// Maximum time from an event's acknowledgement to its delivery to a subscriber.
fn wake_timeout(site: &Site) -> Duration {
    match site {
        // Shorter than the progress interval, at which the node polls again even without a wake-up.
        Site::Simulated | Site::Behind(_) => FOLLOW_PROGRESS_INTERVAL / 2,
        // Real machines stall. This is still shorter than the idle timeout after which a client reopens the stream.
        Site::External(_) => FOLLOW_PROGRESS_INTERVAL * 2,
    }
}

/// Follows a journal, then its shard, while an event is written. Sequential, because a node may allow only one subscriber.
async fn follow_live(cairn: &Cairn, recorder: &Recorder, shards: u16, wake_timeout: Duration) {
    let followed = PersistenceId::new(FOLLOWED).expect("valid persistence id");
    if let Some(Appended { first, .. }) = write(cairn, recorder, &followed, 1).await {
        let id = recorder.begin(FOLLOWED, Call::Follow { from: first.0 });
        let mut stream = cairn.journal_of(followed.clone()).follow(first.0);
        let events = (&mut stream).map_ok(|stored| ShardEvent { persistence_id: followed.clone(), stored });
        let received = wake(cairn, recorder, &followed, events, wake_timeout).await;
        end_follow(recorder, id, received, stream.followed_to().0, false);
    }
    if let Some(Appended { position, .. }) = write(cairn, recorder, &followed, 1).await {
        let (shard, after) = (Slice::of(&followed).shard(shards), position.0.saturating_sub(1));
        let id = recorder.begin("", Call::FollowShard { shard: shard.0, after, filter: Filter::default() });
        let mut stream = cairn.follow_shard(shard, Position(after)).start();
        let received = wake(cairn, recorder, &followed, &mut stream, wake_timeout).await;
        end_follow(recorder, id, received, stream.followed_to().0, false);
    }
}

/// Returns what a subscriber receives in time. The journal's existing event shows that the stream is open; then another is
/// written.
async fn wake(
    cairn: &Cairn,
    recorder: &Recorder,
    followed: &PersistenceId,
    mut events: impl Stream<Item = Result<ShardEvent, Error>> + Unpin,
    wake_timeout: Duration,
) -> Vec<Result<ShardEvent, Error>> {
    // If the stream does not open, let the client time out first and report the reason.
    let (mut received, mut is_written, mut until) = (Vec::new(), false, Instant::now() + DEADLINE + wake_timeout);
    while let Ok(Some(next)) = timeout_at(until, events.next()).await {
        let is_awaited = next.as_ref().is_ok_and(|event| event.persistence_id == *followed);
        received.push(next);
        if is_awaited {
            if is_written || write(cairn, recorder, followed, 1).await.is_none() {
                break;
            }
            (is_written, until) = (true, Instant::now() + wake_timeout);
        }
    }
    received
}

/// Records a follow's results in arrival order, so that an invalid event is reported even if the stream fails later.
fn end_follow(recorder: &Recorder, id: OperationId, received: Vec<Result<ShardEvent, Error>>, to: u64, is_complete: bool) {
    let mut events = Vec::new();
    for next in received {
        match next.map(|event| read_followed(&event)) {
            Ok(Ok(event)) => events.push(event),
            Ok(Err(wrong)) => return recorder.end_wrong(id, wrong),
            Err(error) => return recorder.end(id, Err(error)),
        }
    }
    recorder.end(id, Ok(Response::Followed { events, to, is_complete }));
}

/// Lists every journal of a shard, ordered by first position.
async fn follow_beginnings(cairn: &Cairn, recorder: &Recorder, shard: u16) {
    let id = recorder.begin("", Call::FollowBeginnings { shard, after: 0 });
    let mut stream = cairn.follow_beginnings(ShardId(shard), Position(0)).current().start();
    let journals: Result<Vec<_>, _> = (&mut stream).map_ok(recorder::first_position).try_collect().await;
    let to = stream.followed_to().0;
    recorder.end(id, journals.map(|journals| Response::Begun { journals, to, is_complete: true }));
}

#[cfg(test)]
mod tests {
    use cairn_client::StoredEvent;

    use super::*;
    use crate::history::Outcome;

    #[test]
    fn invented_event_is_reported_even_if_its_stream_fails_later() {
        let history = History::in_real_time();
        let recorder = Recorder::new(AUDITOR, history.clone(), None);
        let invented = ShardEvent { persistence_id: PersistenceId::new(FOLLOWED).unwrap(), stored: StoredEvent::default() };
        let unavailable = || Err(Error::Unavailable { message: "no node responded".to_owned() });
        for received in [vec![Ok(invented), unavailable()], vec![unavailable()]] {
            end_follow(&recorder, recorder.begin(FOLLOWED, Call::Follow { from: 1 }), received, 0, false);
        }
        let outcomes: Vec<_> = history.operations().into_iter().map(|operation| operation.outcome).collect();
        assert!(matches!(outcomes[..], [Outcome::Wrong(_), Outcome::NotApplied(_)]), "{outcomes:?}");
    }
}
