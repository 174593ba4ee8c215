//! Read workload: highest sequence numbers, listings, replays with varied bounds from any node, and follows of journals and
//! shards.

use std::time::Duration;

use cairn_client::{Error, Freshness, Journal, Position, Replay, ReplayEnd, ShardEvent, ShardId};
use cairn_machine::{PersistenceId, SLICES, SequenceNumber};
use futures::future::join_all;

use super::Session;
use super::recorder::{self, outcome_of, read_followed};
use crate::history::{Call, Filter, Fresh, OperationId, Outcome, ReadEvent, Response};
use crate::injected_bugs::{self, Bug};
use crate::workload::payload::any_tag;

/// A subscriber stops after receiving nothing for this long.
const FOLLOW_IDLE_MAX: Duration = Duration::from_secs(3);
/// Deadline for reading a write back. It is short, so that a node that is down does not hold up the writer.
const READ_BACK_DEADLINE: Duration = Duration::from_millis(500);

pub(super) async fn run(session: &mut Session) {
    let persistence_id = session.pick_journal();
    let node = session.pick_node();
    let fresh = match *session.rng.weighted(&[(5, "strong"), (1, "local"), (1, "at least")]) {
        "strong" => Fresh::Strong,
        "local" => Fresh::Local,
        // Model a reader that learned of a write from another client, possibly before it is applied, and reads from any node.
        _ => match session.recorder.highest(&journal(session, &persistence_id, Fresh::Strong, None), Fresh::Strong, None).await {
            Ok(known) => Fresh::AtLeast(known.highest.0 + session.rng.number(0, 2)),
            Err(_) => return,
        },
    };
    let journal = journal(session, &persistence_id, fresh, node);
    if !session.rng.chance(0.6) {
        replay(session, &journal, fresh, node).await;
    } else if fresh == Fresh::Strong && session.rng.fork("listed").chance(0.15) {
        list(session, &persistence_id, node).await;
    } else {
        // The result is recorded in the history.
        let _ = session.recorder.highest(&journal, fresh, node).await;
    }
}

/// Reads the highest sequence number at every node, right after a write was acknowledged.
pub(super) async fn read_back(session: &mut Session, persistence_id: &PersistenceId) {
    // The checkers treat an operation that starts at the instant at which another ends as concurrent with it.
    tokio::time::sleep(Duration::from_millis(1)).await;
    // The two kinds of linearizable reads use separate read index rounds.
    let (waits_for_admitted, session) = (session.rng.chance(0.3), &*session);
    let read_at = |node| async move {
        let journal = journal(session, persistence_id, Fresh::Strong, node).with_deadline(READ_BACK_DEADLINE);
        let call = Call::Highest { fresh: Fresh::Strong, node };
        let reading = async { if waits_for_admitted { journal.highest().await } else { journal.highest_acknowledged().await } };
        // The result is recorded in the history.
        let _ = session.recorder.highest_by(persistence_id, call, reading).await;
    };
    let nodes = if session.site.reaches_every_node() { (1..=session.nodes).map(Some).collect() } else { vec![None] };
    join_all(nodes.into_iter().map(read_at)).await;
}

/// Looks a journal up in a listing, and records that as a linearizable read of its highest sequence number. Unlike such a read, a
/// listing does not resolve writes with an unknown outcome, but no checker relies on that.
async fn list(session: &Session, persistence_id: &PersistenceId, node: Option<u64>) {
    let freshness = injected_bugs::freshness(session.bug, Freshness::Strong);
    let mut journals = session.cairn.journals(persistence_id.as_str()).with_freshness(freshness).first_page_of(1);
    if let Some(node) = node {
        journals = journals.read_at(session.site.address(node));
    }
    // If the journal exists, it sorts first among those with its id as a prefix.
    let known = async {
        let first = journals.next().await?.filter(|listing| listing.persistence_id == *persistence_id);
        Ok(first.map(|listing| listing.known).unwrap_or_default())
    };
    let _ = session.recorder.highest_by(persistence_id, Call::Highest { fresh: Fresh::Strong, node }, known).await;
}

pub(crate) fn journal(session: &Session, persistence_id: &PersistenceId, fresh: Fresh, node: Option<u64>) -> Journal {
    let freshness = match fresh {
        Fresh::Strong => Freshness::Strong,
        Fresh::AtLeast(number) => Freshness::AtLeast(number),
        Fresh::Local => Freshness::Local,
    };
    let journal =
        session.cairn.journal_of(persistence_id.clone()).with_freshness(injected_bugs::freshness(session.bug, freshness));
    match node {
        Some(node) => journal.read_at(session.site.address(node)),
        None => journal,
    }
}

async fn replay(session: &mut Session, journal: &Journal, fresh: Fresh, node: Option<u64>) {
    let from = if session.rng.chance(0.5) { 0 } else { session.rng.number(0, 60) };
    let to = if session.rng.chance(0.6) { SequenceNumber::MAX.0 } else { session.rng.number(0, 80) };
    let max = if session.rng.chance(0.7) { SequenceNumber::MAX.0 } else { session.rng.number(0, 10) };
    let include_deleted = session.rng.chance(0.2);
    let call = Call::Replay { from, to, max, include_deleted, fresh, node, after: None, claimed_at: None };
    let id = session.recorder.begin(journal.persistence_id().as_str(), call);
    let mut request = journal.replay(from..=to).max(max);
    if include_deleted {
        request = request.include_deleted();
    }
    collect(session, journal.persistence_id(), id, request.start()).await;
}

/// Reads a replay to its end, sometimes slowly, and records the result. Returns the events if the replay completed.
pub(super) async fn collect(
    session: &mut Session,
    persistence_id: &PersistenceId,
    id: OperationId,
    mut replay: Replay,
) -> Option<(Vec<ReadEvent>, ReplayEnd)> {
    let is_slow = session.rng.chance(0.1);
    let drained = recorder::drain(persistence_id, &mut replay, async || {
        if is_slow && session.rng.chance(0.2) && !session.until.is_over() {
            session.pause().await;
        }
    });
    let drained = match drained.await {
        Ok(drained) => drained,
        Err(wrong) => {
            session.recorder.end_wrong(id, wrong);
            return None;
        }
    };
    // Events received before a stream failed are checked like any others.
    if let Some(error) = &drained.failed
        && let Outcome::Wrong(wrong) = outcome_of(Err(error.clone()))
    {
        session.recorder.end_wrong(id, wrong);
        return None;
    }
    let events = drained.events.clone();
    session.recorder.end(id, Ok(recorder::replayed(drained, &replay)));
    Some((events, replay.end()?))
}

/// Follows a journal, a shard (optionally filtered) or a shard's new journals. It starts at the beginning or at a random offset,
/// and is either live or current.
pub(super) async fn follow(session: &mut Session) {
    let bug = session.bug;
    if session.rng.chance(0.3) {
        let (persistence_id, node) = (session.pick_journal(), session.pick_node());
        let from = if session.rng.chance(0.5) { 1 } else { session.rng.number(1, 60) };
        let id = session.recorder.begin(persistence_id.as_str(), Call::Follow { from });
        let mut stream = journal(session, &persistence_id, Fresh::Strong, node).follow(from);
        let named = |stored| ShardEvent { persistence_id: persistence_id.clone(), stored };
        let next = async || Ok(ends_only_if(false, stream.next().await)?.map(named));
        let seen = consume_follow(session, next, shown(bug)).await;
        let to = stream.followed_to().0;
        end_follow(session, id, seen.map(|(events, is_complete)| Response::Followed { events, to, is_complete }));
        return;
    }
    let shard = u16::try_from(session.rng.number(0, u64::from(session.shards) - 1)).expect("the shard number is small");
    let after = if session.rng.chance(0.5) { 0 } else { session.rng.number(0, 200) };
    // Neither choice advances the session's RNG.
    let is_current = session.rng.fork("current").chance(0.3);
    if session.rng.fork("beginnings").chance(0.2) {
        let id = session.recorder.begin("", Call::FollowBeginnings { shard, after });
        let request = session.cairn.follow_beginnings(ShardId(shard), Position(after));
        let mut stream = if is_current { request.current() } else { request }.start();
        let seen = consume_follow(
            session,
            async || none_if_beyond(ends_only_if(is_current, stream.next().await), after, stream.followed_to()),
            |beginning| Ok(Some(recorder::first_position(beginning))),
        )
        .await;
        let to = stream.followed_to().0;
        end_follow(session, id, seen.map(|(journals, is_complete)| Response::Begun { journals, to, is_complete }));
        return;
    }
    let filter = filter(session);
    let id = session.recorder.begin("", Call::FollowShard { shard, after, filter: filter.clone() });
    let mut request = session.cairn.follow_shard(ShardId(shard), Position(after));
    if let Some(tag) = filter.tag {
        request = request.tag(tag);
    }
    if let Some((first, last)) = filter.slices {
        request = request.slices(first, last);
    }
    let mut stream = if is_current { request.current() } else { request }.start();
    let next = async || none_if_beyond(ends_only_if(is_current, stream.next().await), after, stream.followed_to());
    let seen = consume_follow(session, next, shown(bug)).await;
    let to = stream.followed_to().0;
    end_follow(session, id, seen.map(|(events, is_complete)| Response::Followed { events, to, is_complete }));
}

/// A live follow must never end without an error, or its reader's state would silently go stale.
fn ends_only_if<T>(is_current: bool, next: Result<Option<T>, Error>) -> Result<Option<T>, Error> {
    match next {
        Ok(None) if !is_current => Err(Error::Protocol { message: "a live follow ended without an error".to_owned() }),
        next => next,
    }
}

/// The random start position may lie beyond the shard's end. Treats the resulting rejection as the end of the stream, if it has
/// not moved.
fn none_if_beyond<T>(next: Result<Option<T>, Error>, after: u64, followed_to: Position) -> Result<Option<T>, Error> {
    match next {
        Err(Error::Invalid { .. }) if after > 0 && followed_to.0 == after => Ok(None),
        next => next,
    }
}

/// Generates a filter for a shard follow, without advancing the session's RNG.
fn filter(session: &Session) -> Filter {
    let mut rng = session.rng.fork("filter");
    let tag = rng.chance(0.3).then(|| any_tag(&mut rng));
    let slices = rng.chance(0.3).then(|| {
        let ends = [(); 2].map(|()| u16::try_from(rng.number(0, u64::from(SLICES) - 1)).expect("the slice number is small"));
        (ends[0].min(ends[1]), ends[0].max(ends[1]))
    });
    Filter { tag, slices }
}

fn end_follow(session: &Session, id: OperationId, seen: Result<Response, String>) {
    match seen {
        Ok(response) => session.recorder.end(id, Ok(response)),
        Err(wrong) => session.recorder.end_wrong(id, wrong),
    }
}

/// Converts a followed event for the history. `None` if an injected bug drops it.
fn shown(bug: Option<Bug>) -> impl Fn(ShardEvent) -> Result<Option<(String, ReadEvent)>, String> {
    move |event| injected_bugs::shows(bug, event.stored.position.0).then(|| read_followed(&event)).transpose()
}

/// Reads from a follow, sometimes slowly, until it has enough items or goes idle. Also returns whether the stream ended.
///
/// # Errors
/// A description of an invalid response.
async fn consume_follow<T, U>(
    session: &mut Session,
    mut next: impl AsyncFnMut() -> Result<Option<T>, Error>,
    read: impl Fn(T) -> Result<Option<U>, String>,
) -> Result<(Vec<U>, bool), String> {
    let mut seen = Vec::new();
    let count_max = session.rng.count(1, 300);
    let is_slow = session.rng.chance(0.2);
    while seen.len() < count_max && !session.until.is_over() {
        if is_slow && session.rng.chance(0.1) {
            session.pause().await;
        }
        match tokio::time::timeout(FOLLOW_IDLE_MAX, next()).await {
            Ok(Ok(Some(item))) => seen.extend(read(item)?),
            // A follow must skip events that are deleted before it reaches them.
            Ok(Err(gone @ Error::Gone { .. })) => return Err(format!("a follow failed because of a deletion: {gone}")),
            Ok(Err(error)) => match outcome_of(Err(error)) {
                Outcome::Wrong(wrong) => return Err(wrong),
                _ => break,
            },
            Ok(Ok(None)) => return Ok((seen, true)),
            Err(_) => break,
        }
    }
    Ok((seen, false))
}
