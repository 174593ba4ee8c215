//! After everything is healed: journals are read from every node and written to once more, every shard is followed to its end, and
//! followers that wait there are woken.
//!
//! What it sees goes into the history like everything else; the properties judge it.

use std::time::Duration;

use cairn_api::FOLLOW_PROGRESS_INTERVAL;
use cairn_client::{Appended, Cairn, Criteria, Error, Position, ShardEvent, ShardId};
use cairn_machine::{PersistenceId, SequenceNumber, Slice};
use futures::future::join_all;
use futures::{Stream, StreamExt, TryStreamExt};
use tokio::time::{Instant, timeout_at};

use crate::history::{Answer, Call, Filter, Fresh, History, Operation, OperationId};
use crate::plan::Plan;
use crate::rng::SimRng;
use crate::site::Site;
use crate::workload::payload::Stamp;
use crate::workload::recorder::{self, Drained, read_followed};
use crate::workload::{self, Recorder};

/// The auditor's number among clients.
pub const AUDITOR: u16 = u16::MAX;
/// A healed cluster answers within this.
pub(crate) const DEADLINE: Duration = Duration::from_secs(20);
/// Journals that are read one by one from every node; the follows of their shards show all others.
const READ_MAX: usize = 24;
/// Writes, and reads, by which a shard shows that it serves.
const SERVED: usize = 10;
/// How the names of the journals begin in which it does.
const WITNESSED: &str = "(auditor) ";
/// The journal that is written to while it is followed; nobody else does either.
const FOLLOWED: &str = "(followed)";

/// Writes to a journal of each shard, and reads it, some times.
pub(crate) async fn serve(plan: &Plan, site: &Site, history: History) {
    let mut dice = SimRng::new(plan.seed).stream("witness");
    let cairn = site.connect(plan, &mut dice).with_deadline(DEADLINE);
    let recorder = Recorder::new(AUDITOR, history, plan.bug);
    let shards = (0..plan.shards).map(|shard| serve_shard(&cairn, &recorder, journal_in(ShardId(shard), plan.shards)));
    join_all(shards).await;
}

async fn serve_shard(cairn: &Cairn, recorder: &Recorder, persistence_id: PersistenceId) {
    write(cairn, recorder, &persistence_id, SERVED).await;
    let journal = cairn.journal_of(persistence_id);
    for _ in 0..SERVED {
        // What it says is in the record.
        let _ = recorder.highest(&journal, Fresh::Strong, None).await;
    }
}

/// Whether a call of the auditor is one of [`serve`], while only a quorum is healed, and not one of [`run`].
pub(crate) fn is_of_witness(operation: &Operation) -> bool {
    operation.persistence_id.starts_with(WITNESSED)
}

/// A journal of this shard that nobody else writes to.
pub(crate) fn journal_in(shard: ShardId, shards: u16) -> PersistenceId {
    let mut names = (0..).map(|number: u32| PersistenceId::new(format!("{WITNESSED}{number}")).expect("is legal"));
    names.find(|name| Slice::of(name).shard(shards) == shard).expect("every shard has journals")
}

/// Reads the first [`READ_MAX`] journals from every member, and all that the shards hold from one.
pub(crate) async fn run(plan: &Plan, site: &Site, members: &[u64], history: History) {
    let mut dice = SimRng::new(plan.seed).stream("audit");
    let cairn = site.connect(plan, &mut dice).with_deadline(DEADLINE);
    let recorder = Recorder::new(AUDITOR, history, plan.bug);
    for persistence_id in workload::journals(plan.load.journals.min(READ_MAX)) {
        write(&cairn, &recorder, &persistence_id, 1).await;
        // Side by side, so that the time which a healed cluster has for this need not grow with its nodes.
        join_all(members.iter().map(|node| read(&cairn, &recorder, &persistence_id, site, *node))).await;
    }
    for shard in 0..plan.shards {
        follow(&cairn, &recorder, shard).await;
    }
    // Not last: nodes hear that its followers have left only while this client still runs.
    follow_live(&cairn, &recorder, plan.shards, wakes_max(site)).await;
    for shard in 0..plan.shards {
        follow_beginnings(&cairn, &recorder, shard).await;
    }
}

/// More events by a new owner, one after the other: the cluster serves. Where the last one is, if all are stored.
async fn write(cairn: &Cairn, recorder: &Recorder, persistence_id: &PersistenceId, count: usize) -> Option<Appended> {
    let journal = cairn.journal_of(persistence_id.clone());
    let id = recorder.begin(persistence_id.as_str(), Call::Claim { writer: None, recovers: false, former: None });
    let claimed = journal.claim().await;
    recorder.end(id, claimed.as_ref().map(recorder::claimed).map_err(Clone::clone));
    let mut writer = claimed.ok()?;
    let operation = u32::try_from(id.0).expect("fewer operations than that");
    let mut last = None;
    for index in 0..count {
        let number = writer.next_sequence_number().0;
        let index = u16::try_from(index).expect("few in an operation");
        let stamp = Stamp { client: AUDITOR, operation, index, padding: 0, fold: None };
        let id = recorder.begin_write(&writer, vec![vec![(number, stamp)]]);
        let outcome = writer.append(stamp.new_event(persistence_id, SequenceNumber(number))).await;
        last = outcome.as_ref().ok().copied();
        recorder.end(id, outcome.map(|appended| Answer::Written(vec![recorder::stored(appended)])));
        if last.is_none() {
            break;
        }
    }
    last
}

async fn read(cairn: &Cairn, recorder: &Recorder, persistence_id: &PersistenceId, site: &Site, node: u64) {
    let journal = cairn.journal_of(persistence_id.clone()).read_at(site.address(node));
    // What it says is in the record.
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

/// Everything of a shard, in commit order.
async fn follow(cairn: &Cairn, recorder: &Recorder, shard: u16) {
    let id = recorder.begin("", Call::FollowShard { shard, after: 0, filter: Filter::default() });
    let mut stream = cairn.follow_shard(ShardId(shard), Position(0)).current().start();
    let shown = (&mut stream).collect().await;
    end_follow(recorder, id, shown, stream.followed_to().0, true);
}

/// A follower is shown an event within this once it is acknowledged.
fn wakes_max(site: &Site) -> Duration {
    match site {
        // Sooner than its node tells its progress: then that looks again, woken or not.
        Site::World => FOLLOW_PROGRESS_INTERVAL / 2,
        // Real machines stall. Still sooner than a client gives up a silent stream and opens another.
        Site::Outside(_) => FOLLOW_PROGRESS_INTERVAL * 2,
    }
}

/// A journal, and then its shard, while an event is written there. One after the other: a node may have one place for followers.
async fn follow_live(cairn: &Cairn, recorder: &Recorder, shards: u16, wakes_max: Duration) {
    let followed = PersistenceId::new(FOLLOWED).expect("is legal");
    if let Some(Appended { first, .. }) = write(cairn, recorder, &followed, 1).await {
        let id = recorder.begin(FOLLOWED, Call::Follow { from: first.0 });
        let mut stream = cairn.journal_of(followed.clone()).follow(first.0);
        let events = (&mut stream).map_ok(|stored| ShardEvent { persistence_id: followed.clone(), stored });
        let shown = wake(cairn, recorder, &followed, events, wakes_max).await;
        end_follow(recorder, id, shown, stream.followed_to().0, false);
    }
    if let Some(Appended { position, .. }) = write(cairn, recorder, &followed, 1).await {
        let (shard, after) = (Slice::of(&followed).shard(shards), position.0.saturating_sub(1));
        let id = recorder.begin("", Call::FollowShard { shard: shard.0, after, filter: Filter::default() });
        let mut stream = cairn.follow_shard(shard, Position(after)).start();
        let shown = wake(cairn, recorder, &followed, &mut stream, wakes_max).await;
        end_follow(recorder, id, shown, stream.followed_to().0, false);
    }
}

/// What a follower is shown in time. The one event of the journal that is there shows that its stream is open; then another is written.
async fn wake(
    cairn: &Cairn,
    recorder: &Recorder,
    followed: &PersistenceId,
    mut events: impl Stream<Item = Result<ShardEvent, Error>> + Unpin,
    wakes_max: Duration,
) -> Vec<Result<ShardEvent, Error>> {
    // Where the stream does not open the client gives up first, and says why.
    let (mut shown, mut is_written, mut until) = (Vec::new(), false, Instant::now() + DEADLINE + wakes_max);
    while let Ok(Some(next)) = timeout_at(until, events.next()).await {
        let is_awaited = next.as_ref().is_ok_and(|event| event.persistence_id == *followed);
        shown.push(next);
        if is_awaited {
            if is_written || write(cairn, recorder, followed, 1).await.is_none() {
                break;
            }
            (is_written, until) = (true, Instant::now() + wakes_max);
        }
    }
    shown
}

/// In the order in which it came: an event that is wrong is so though its stream breaks behind it.
fn end_follow(recorder: &Recorder, id: OperationId, shown: Vec<Result<ShardEvent, Error>>, to: u64, is_complete: bool) {
    let mut events = Vec::new();
    for next in shown {
        match next.map(|event| read_followed(&event)) {
            Ok(Ok(event)) => events.push(event),
            Ok(Err(wrong)) => return recorder.end_wrong(id, wrong),
            Err(error) => return recorder.end(id, Err(error)),
        }
    }
    recorder.end(id, Ok(Answer::Followed { events, to, is_complete }));
}

/// Every journal of a shard, in the order in which they began.
async fn follow_beginnings(cairn: &Cairn, recorder: &Recorder, shard: u16) {
    let id = recorder.begin("", Call::FollowBeginnings { shard, after: 0 });
    let mut stream = cairn.follow_beginnings(ShardId(shard), Position(0)).current().start();
    let journals: Result<Vec<_>, _> = (&mut stream).map_ok(recorder::begun).try_collect().await;
    let to = stream.followed_to().0;
    recorder.end(id, journals.map(|journals| Answer::Begun { journals, to, is_complete: true }));
}

#[cfg(test)]
mod tests {
    use cairn_client::StoredEvent;

    use super::*;
    use crate::history::Outcome;

    #[test]
    fn an_event_that_nobody_wrote_is_wrong_though_its_stream_breaks_behind_it() {
        let history = History::in_real_time();
        let recorder = Recorder::new(AUDITOR, history.clone(), None);
        let invented = ShardEvent { persistence_id: PersistenceId::new(FOLLOWED).unwrap(), stored: StoredEvent::default() };
        let broken = || Err(Error::Unavailable { message: "nobody answers".to_owned() });
        for shown in [vec![Ok(invented), broken()], vec![broken()]] {
            end_follow(&recorder, recorder.begin(FOLLOWED, Call::Follow { from: 1 }), shown, 0, false);
        }
        let outcomes: Vec<_> = history.operations().into_iter().map(|operation| operation.outcome).collect();
        assert!(matches!(outcomes[..], [Outcome::Wrong(_), Outcome::NotApplied(_)]), "{outcomes:?}");
    }
}
