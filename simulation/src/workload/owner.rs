//! Owner workload: claims or recovers a journal, then writes, deletes and saves snapshots as its owner.

use cairn_client::{Criteria, Deletion, Error, JournalWriter, NewEvent};
use cairn_machine::{PersistenceId, SequenceNumber, WriterEpoch, WriterId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::recorder::{self, stored};
use super::{Session, read, snapshots};
use crate::history::{Call, Fresh, Numbered, Response};
use crate::workload::actor_state::Fold;
use crate::workload::payload::Stamp;

/// Maximum number of atomic writes in a burst.
const BURST_MAX: usize = 12;
/// Probability that an owner reads its writes back instead of pipelining them.
const READ_BACK_CHANCE: f64 = 0.2;
/// Maximum number of writes that are read back in a row.
const READ_BACKS_MAX: usize = 4;
/// How far a deletion's bound may exceed the highest sequence number.
const BEYOND_MAX: u64 = 4;
/// Probability that a failed owner recovers like a restarted actor, rather than resuming.
const RESTART_CHANCE: f64 = 0.3;

/// A journal's writer and its actor state.
struct Owner {
    writer: JournalWriter,
    state: State,
}

/// An actor's state and the sequence number of its last event.
struct State {
    fold: Fold,
    up_to: u64,
}

impl State {
    /// An empty state that starts after the writer's last submitted event.
    fn since(writer: &JournalWriter) -> Self {
        let up_to = writer.submitted().0;
        Self { fold: Fold::since(up_to), up_to }
    }

    fn take(&mut self, number: u64, stamp: Stamp) {
        self.fold.take(number, stamp);
        self.up_to = number;
    }
}

impl Owner {
    fn of(writer: JournalWriter) -> Self {
        Self { state: State::since(&writer), writer }
    }

    /// Its state, if that covers everything it has submitted.
    fn fold(&self) -> Option<Fold> {
        (self.state.up_to == self.writer.submitted().0).then_some(self.state.fold)
    }
}

pub(super) async fn run(session: &mut Session) {
    let persistence_id = session.pick_journal();
    let Some(mut owner) = claim(session, &persistence_id).await else { return };
    for _ in 0..session.rng.number(1, 8) {
        if session.until.is_over() {
            return;
        }
        let is_usable = match *session.rng.weighted(&[(6, "burst"), (2, "several"), (1, "delete"), (1, "snapshot")]) {
            "burst" if session.rng.fork("read back").chance(READ_BACK_CHANCE) => write_and_read_back(session, &mut owner).await,
            "burst" => burst(session, &mut owner, BURST_MAX).await,
            "several" => several(session, &mut owner).await,
            "delete" => {
                delete(session, &owner.writer).await;
                true
            }
            _ => {
                let (writer, fold) = (&owner.writer, owner.fold());
                snapshots::save(session, writer.journal(), writer.submitted(), writer.epoch(), fold).await;
                true
            }
        };
        if !is_usable {
            let restarts = session.rng.fork("restart").chance(RESTART_CHANCE);
            let has_recovered = if restarts { restart(session, &mut owner).await } else { resume(session, &mut owner).await };
            if !has_recovered {
                return;
            }
        }
        session.pause().await;
    }
}

/// Tries to make the session the journal's owner.
async fn claim(session: &mut Session, persistence_id: &PersistenceId) -> Option<Owner> {
    let name = session.new_writer_id();
    let claimed = if session.rng.chance(0.7) {
        claim_as(session, persistence_id, name.clone()).await
    } else {
        recover_as(session, persistence_id, name.clone(), None).await
    };
    // After an unknown outcome, and sometimes anyway, repeat the claim under the same name.
    let is_in_doubt = matches!(claimed, Err(Error::Unknown { .. })) || session.is_sent_twice();
    if is_in_doubt && !session.until.is_over() {
        return recover_as(session, persistence_id, name, None).await.ok();
    }
    claimed.ok()
}

async fn claim_as(session: &Session, persistence_id: &PersistenceId, name: WriterId) -> Result<Owner, Error> {
    let call = Call::Claim { writer: Some(name.as_str().to_owned()), recovers: false, former: None };
    let claiming = session.recorder.begin(persistence_id.as_str(), call);
    let claimed = session.cairn.journal_of(persistence_id.clone()).claim_as(name).await;
    session.recorder.end(claiming, claimed.as_ref().map(recorder::claimed).map_err(Clone::clone));
    claimed.map(Owner::of)
}

/// Recovers and claims a journal. With a `former` epoch, the claim succeeds only if no other writer has claimed since.
async fn recover_as(
    session: &mut Session,
    persistence_id: &PersistenceId,
    name: WriterId,
    former: Option<WriterEpoch>,
) -> Result<Owner, Error> {
    let began = session.recorder.now();
    let call = Call::Claim { writer: Some(name.as_str().to_owned()), recovers: true, former: former.map(|epoch| epoch.0) };
    let claiming = session.recorder.begin(persistence_id.as_str(), call);
    let mut request = session.cairn.journal_of(persistence_id.clone()).recover().claim_as(name);
    if let Some(former) = former {
        request = request.former_epoch(former);
    }
    let recovered = request.start().await;
    let response = recovered.as_ref().map(|recovered| recorder::claimed(recovered.writer.as_ref().expect("asked for a claim")));
    session.recorder.end(claiming, response.map_err(Clone::clone));
    let recovered = recovered?;
    let mut owner = Owner::of(recovered.writer.expect("asked for a claim"));
    let newest = recorder::bounds(&Criteria::LATEST);
    let loading = session.recorder.begin_at(began, persistence_id.as_str(), Call::LoadSnapshot(newest));
    let after = session.recorder.end_load(loading, persistence_id, recovered.snapshot.as_ref());
    let begin = after.map_or(0, |snapshot| snapshot.number);
    let call = Call::Replay {
        from: begin + 1,
        to: SequenceNumber::MAX.0,
        max: SequenceNumber::MAX.0,
        include_deleted: false,
        fresh: Fresh::Strong,
        node: None,
        after,
        claimed_at: Some(owner.writer.submitted().0),
    };
    // The replay continues from the snapshot, so its state may be as old as the start of the recovery.
    let replaying = session.recorder.begin_at(began, persistence_id.as_str(), call);
    let whole = read::collect(session, persistence_id, replaying, recovered.events).await;
    if let Some((events, end)) = whole.filter(|(_, end)| end.deleted_to.0 <= begin) {
        let fold = after.and_then(|snapshot| snapshot.stamp.fold).unwrap_or(Fold::since(begin));
        owner.state = State { fold, up_to: begin };
        events.iter().for_each(|event| owner.state.take(event.number, event.stamp));
        owner.state.up_to = end.highest.0;
    }
    Ok(owner)
}

/// Alternates between one atomic write and a read at every node, so that a lagging follower lacks exactly the entry that the read
/// must wait for. Returns false if the writer has failed.
async fn write_and_read_back(session: &mut Session, owner: &mut Owner) -> bool {
    for _ in 0..session.rng.count(1, READ_BACKS_MAX) {
        if session.until.is_over() {
            break;
        }
        if !burst(session, owner, 1).await {
            return false;
        }
        read::read_back(session, owner.writer.persistence_id()).await;
    }
    true
}

/// Pipelines up to `writes_max` atomic writes. Returns false if the writer has failed.
async fn burst(session: &mut Session, owner: &mut Owner, writes_max: usize) -> bool {
    let Owner { writer, state } = owner;
    let mut submitted_all = Vec::new();
    let mut in_flight = FuturesUnordered::new();
    let mut is_usable = true;
    for _ in 0..session.rng.count(1, writes_max) {
        let count = if session.rng.chance(0.7) { 1 } else { session.rng.count(2, 6) };
        let (events, numbered) = make(session, writer, count);
        submitted_all.extend_from_slice(&numbered);
        let id = session.recorder.begin_write(writer, vec![numbered]);
        match writer.submit_all(events).await {
            Ok(submitted) => in_flight.push(async move { (id, submitted.await) }),
            Err(error) => {
                session.recorder.end(id, Err(error));
                is_usable = false;
                break;
            }
        }
    }
    while let Some((id, outcome)) = in_flight.next().await {
        is_usable &= outcome.is_ok();
        session.recorder.end(id, outcome.map(|appended| Response::Written(vec![stored(appended)])));
    }
    if is_usable {
        submitted_all.into_iter().for_each(|(number, stamp)| state.take(number, stamp));
    }
    is_usable
}

/// Sends several atomic writes in one request.
async fn several(session: &mut Session, owner: &mut Owner) -> bool {
    let Owner { writer, state } = owner;
    let mut next = writer.next_sequence_number().0;
    let operation = session.next_operation();
    let mut index = 0;
    let (mut requests, mut records) = (Vec::new(), Vec::new());
    for _ in 0..session.rng.count(1, 4) {
        let (mut events, mut numbered) = (Vec::new(), Vec::new());
        for _ in 0..session.rng.count(1, 3) {
            let stamp = session.stamp(operation, index);
            events.push(stamp.new_event(writer.persistence_id(), SequenceNumber(next)));
            numbered.push((next, stamp));
            (next, index) = (next + 1, index + 1);
        }
        requests.push(events);
        records.push(numbered);
    }
    let submitted_all = records.concat();
    let id = session.recorder.begin_write(writer, records);
    let outcome = writer.write(requests).await;
    let is_usable = outcome.is_ok();
    session.recorder.end(id, outcome.map(|appended| Response::Written(appended.into_iter().map(stored).collect())));
    if is_usable {
        submitted_all.into_iter().for_each(|(number, stamp)| state.take(number, stamp));
    }
    is_usable
}

/// Generates a writer's next events, and their record for the history.
fn make(session: &mut Session, writer: &JournalWriter, count: usize) -> (Vec<NewEvent>, Vec<Numbered>) {
    let operation = session.next_operation();
    let first = writer.next_sequence_number().0;
    (0..count)
        .map(|index| {
            let stamp = session.stamp(operation, index);
            let number = first + index as u64;
            (stamp.new_event(writer.persistence_id(), SequenceNumber(number)), (number, stamp))
        })
        .unzip()
}

async fn delete(session: &mut Session, writer: &JournalWriter) {
    let highest = writer.submitted().0;
    let to = if session.rng.chance(0.2) { SequenceNumber::MAX.0 } else { session.rng.number(0, highest + BEYOND_MAX) };
    let permanent = session.rng.chance(0.4);
    let once = delete_once(session, writer, to, permanent);
    if session.is_sent_twice() {
        tokio::join!(once, delete_once(session, writer, to, permanent));
    } else {
        once.await;
    }
}

async fn delete_once(session: &Session, writer: &JournalWriter, to: u64, permanent: bool) {
    let call = Call::DeleteTo { to, permanent, epoch: writer.epoch().map(|epoch| epoch.0) };
    let id = session.recorder.begin(writer.persistence_id().as_str(), call);
    let deletion = if permanent { Deletion::Permanent } else { Deletion::Logical };
    let outcome = writer.journal().delete_to(SequenceNumber(to), deletion).await;
    session.recorder.end(id, outcome.map(|reply| Response::Deleted { to: reply.deleted_to.0 }));
}

/// Recovers after an error, as a new incarnation. Returns false if another writer owns the journal or the cluster is unavailable.
async fn restart(session: &mut Session, owner: &mut Owner) -> bool {
    if session.until.is_over() {
        return false;
    }
    let (name, former) = (session.new_writer_id(), owner.writer.epoch());
    let persistence_id = owner.writer.persistence_id().clone();
    let Ok(recovered) = recover_as(session, &persistence_id, name, former).await else { return false };
    *owner = recovered;
    true
}

/// Resumes the writer after an error. Returns false if another writer owns the journal or the cluster is unavailable.
async fn resume(session: &mut Session, owner: &mut Owner) -> bool {
    let Owner { writer, state } = owner;
    for _ in 0..3 {
        if session.until.is_over() {
            return false;
        }
        let call = Call::Claim { writer: None, recovers: false, former: writer.epoch().map(|epoch| epoch.0) };
        let id = session.recorder.begin(writer.persistence_id().as_str(), call);
        let resumed = writer.resume().await;
        session.recorder.end(id, resumed.clone().map(|_| recorder::claimed(writer)));
        match resumed {
            Ok(_) => {
                *state = State::since(writer);
                return true;
            }
            Err(Error::Unknown { .. } | Error::Unavailable { .. }) => session.pause().await,
            Err(_) => return false,
        }
    }
    false
}
