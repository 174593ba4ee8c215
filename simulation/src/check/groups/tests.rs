use cairn_api::v1::ConsumerGroup;
use cairn_machine::ShardId;

use super::*;
use crate::groups::ERROR;
use crate::groups::record::{EPOCHS_PER_COORDINATOR, Hold};

const EPOCH: u64 = 1 << 32;
const SHARD: ShardId = ShardId(0);

/// A group of the journal "a", with events 1 to 4 at the same positions. Events 3 and 4 are one atomic write.
struct Fixture {
    log: Log,
    group: GroupChecker,
}

fn event(number: u64) -> Event {
    Event { number, write_first: number.min(3), position: number, payload_hash: 0 }
}

/// Member `n` joined at second `n`.
fn stream(member: u64) -> StreamId {
    StreamId { member, opened: Duration::from_secs(member) }
}

fn record(finished: u64, held_at: Option<u64>) -> Record {
    let hold = |at| Hold { persistence_id: "a".to_owned(), sequence_number: at, position: at, ..Hold::default() };
    let holds = held_at.map(hold).into_iter().collect();
    Record { settings: "set".into(), epoch: EPOCH, coordinator: 1, finished: vec![finished], holds, ..Record::default() }
}

impl Fixture {
    fn new() -> Self {
        let mut group = GroupChecker::new(GroupSettings::default());
        (1..=4).for_each(|number| group.stored("a", SHARD, event(number), &[]));
        (1..=5).for_each(|member| group.joined(stream(member), 4));
        group.recorded(Record { epoch: 0, coordinator: 0, ..record(0, None) }).expect("creates the group");
        group.recorded(record(0, None)).expect("passes no event");
        Self { log: Log::default(), group }
    }

    /// The property that the batch violates.
    fn deliver(&mut self, member: u64, id: u64, epoch: u64, numbers: &[u64]) -> Option<&'static str> {
        let journals = vec![("a".to_owned(), numbers.iter().copied().map(event).collect())];
        let batch = Batch { id, epoch: EPOCH + epoch, journals };
        self.group.delivered(&self.log, stream(member), batch).err().map(|(property, _)| property)
    }

    fn process(mut self, id: u64, numbers: &[u64], is_ack: bool) -> Self {
        assert_eq!(self.deliver(1, id, 0, numbers), None);
        self.group.answered(stream(1), id, is_ack, Duration::from_secs(1));
        self
    }

    /// Node 1 deletes the first event at second 1.
    fn delete_first(mut self) -> Self {
        self.log.applied(1, SHARD, 7, Duration::from_secs(1));
        self.log.deleted("a", 7, 1);
        self.group.deleted("a", 1, 0);
        self
    }
}

#[test]
fn group_is_drained_once_all_events_are_acknowledged_and_the_record_says_so() {
    let fixture = Fixture::new().process(1, &[1, 2], true);
    assert!(fixture.group.why_not_drained().is_some_and(|why| why.starts_with("event 3")));
    let mut group = fixture.process(2, &[3, 4], true).group;
    for (record, is_drained) in [(record(3, None), false), (record(4, Some(2)), false), (record(4, None), true)] {
        group.recorded(record).expect("passes no unacknowledged event");
        assert_eq!(group.why_not_drained().is_none(), is_drained);
    }
}

#[test]
fn batch_has_consecutive_stored_events_in_whole_writes() {
    for numbers in [&[2][..], &[2, 1], &[1, 1], &[1, 3, 4], &[1, 2, 3], &[1, 2, 3, 4, 5], &[]] {
        assert_eq!(Fixture::new().deliver(1, 1, 0, numbers), Some("G2"), "{numbers:?}");
    }
    assert_eq!(Fixture::new().delete_first().deliver(1, 1, 0, &[2]), None);
    let mut fixture = Fixture::new();
    fixture.group.skipped("a", 2);
    assert_eq!(fixture.deliver(1, 1, 0, &[1, 3, 4]), None);
}

#[test]
fn repeat_continues_from_the_repeated_event() {
    let repeated = |is_ack| Fixture::new().process(1, &[1, 2], true).process(2, &[1], is_ack);
    assert_eq!(repeated(true).deliver(1, 3, 0, &[2]), None);
    assert_eq!(repeated(true).deliver(1, 3, 0, &[3, 4]), Some("G2"));
    assert_eq!(repeated(false).deliver(1, 3, 0, &[2]), Some("G2"));
}

#[test]
fn progress_passes_only_acknowledged_or_held_events() {
    let passes = |record| Fixture::new().process(1, &[1], true).process(2, &[2], false).group.recorded(record).is_ok();
    let records = [record(1, None), record(4, Some(2)), record(2, None), record(1, Some(3))];
    assert_eq!(records.map(passes), [true, true, false, false]);
}

#[test]
fn id_moves_only_with_a_new_epoch_and_an_answer_or_removal() {
    assert_eq!(Fixture::new().process(1, &[1], true).deliver(2, 2, 0, &[2]), Some("G4"));
    assert_eq!(Fixture::new().process(1, &[1], true).deliver(2, 2, 1, &[2]), None);
    let mut fixture = Fixture::new();
    assert_eq!([1, 2].map(|batch| fixture.deliver(1, batch, 0, &[1])), [None, Some("G4")]);
    // A stalled member may read its batch before or after the successor does, but gets no later one.
    for members in [[1, 2], [2, 1]] {
        let mut fixture = Fixture::new();
        assert_eq!(members.map(|member| fixture.deliver(member, member, member, &[1])), [None, None]);
        [1, 2].into_iter().for_each(|member| fixture.group.answered(stream(member), member, true, Duration::ZERO));
        assert_eq!(fixture.deliver(1, 3, 3, &[2]), Some("G4"));
    }
}

#[test]
fn deleted_event_may_be_sent_only_shortly_after_its_deletion() {
    assert_eq!([2, 5].map(|member| Fixture::new().delete_first().deliver(member, 1, 0, &[1])), [None, Some("G5")]);
}

#[test]
fn id_is_parked_only_after_a_success_that_follows_its_first_failure() {
    let may_park = |mut fixture: Fixture| {
        let mut record = record(0, Some(2));
        (record.holds[0].error, record.holds[0].last_sequence_number) = (Some(ERROR.to_owned()), 2);
        fixture.group.recorded(record).is_ok()
    };
    assert!(may_park(Fixture::new().process(1, &[1, 2], false).process(2, &[1], true).process(3, &[2], false)));
    assert!(!may_park(Fixture::new().process(1, &[1], true).process(2, &[2], false).process(3, &[2], false)));
    // No member has seen batch 1, which may have had the write.
    assert!(may_park(Fixture::new().process(2, &[1], true).process(3, &[2], false)));
    let mut retried = Fixture::new().process(1, &[1], true);
    retried.group.retried("a", 2);
    assert!(may_park(retried.process(2, &[2], false)));
}

#[test]
fn deleted_events_are_at_least_those_that_were_never_acknowledged() {
    let allowed = |fixture: Fixture| {
        [0, 1, 2].map(|deleted_events| fixture.group.described(&ConsumerGroup { deleted_events, ..Default::default() }).is_ok())
    };
    assert_eq!(allowed(Fixture::new().delete_first()), [false, true, false]);
    assert_eq!(allowed(Fixture::new().process(1, &[1], true).delete_first()), [true, true, false]);
}

#[test]
fn seek_raises_the_epoch_keeps_the_pause_and_owes_events_again() {
    let seek = |epoch, paused| {
        let mut group = Fixture::new().process(1, &[1, 2, 3, 4], true).group;
        let checked = group.recorded(Record { coordinator: 0, epoch, paused, ..record(1, None) });
        checked.map(|()| group.why_not_drained().is_some_and(|why| why.starts_with("event 2"))).map_err(|(property, _)| property)
    };
    let next = EPOCH + EPOCHS_PER_COORDINATOR;
    assert_eq!([seek(next, 0), seek(next - 1, 0), seek(next, 1)], [Ok(true), Err("G9"), Err("G10")]);
}

#[test]
fn run_is_vacuous_unless_an_id_moved_and_a_batch_was_acknowledged_under_faults() {
    let is_vacuous = |member, faults_end| {
        let mut fixture = Fixture::new().process(1, &[1], true);
        assert_eq!(fixture.deliver(member, 2, 1, &[2]), None);
        let checkers = GroupCheckers { log: fixture.log, groups: [("all".to_owned(), fixture.group)].into() };
        checkers.why_vacuous(Duration::from_secs(faults_end)).is_some()
    };
    assert_eq!([is_vacuous(2, 9), is_vacuous(1, 9), is_vacuous(2, 0)], [false, true, true]);
}
