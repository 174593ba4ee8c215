//! Drives a dispatcher as a coordinator does, over a log in memory and with a clock of its own.

use std::time::Duration;

use cairn_api::v1::{GroupState, Reason};
use cairn_machine::{Slice, Timestamp};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::consume::record;

const SHARDS: usize = 2;
/// The encoding of an event of an id that starts with `large`.
static LARGE: [u8; 100_000] = [0; 100_000];

struct World {
    group: StoredGroup,
    dispatcher: Dispatcher,
    now: Instant,
    logs: [Vec<(PersistenceId, Event)>; SHARDS],
    /// The highest number of each id that was written, and that was acknowledged or skipped.
    written: BTreeMap<PersistenceId, u64>,
    finished: BTreeMap<PersistenceId, u64>,
    members: Vec<MemberId>,
    unanswered: Vec<(MemberId, Batch)>,
    batches: usize,
    /// These members fail every batch.
    broken: Vec<MemberId>,
    /// The events of all batches so far.
    sent_events: usize,
    buffer_bytes_max: usize,
    /// The events of catch-ups that were found deleted.
    deleted: u64,
}

fn id(name: impl std::fmt::Display) -> PersistenceId {
    PersistenceId::new(name.to_string()).expect("is valid")
}

fn has(batch: &Batch, name: &PersistenceId, number: u64) -> bool {
    batch.journals.iter().any(|journal| journal.id == *name && journal.events.iter().any(|(found, ..)| found.0 == number))
}

impl World {
    fn new(members: usize, parked_max: u32) -> Self {
        let settings = record::settings(GroupSettings { parked_max, ..GroupSettings::default() }).expect("is valid");
        let (finished, read) = (vec![0; SHARDS], vec![0; SHARDS]);
        let group = StoredGroup { settings: Some(settings), finished, read, ..StoredGroup::default() };
        let dispatcher = Dispatcher::new(&group);
        let (logs, written, finished) = Default::default();
        let mut world = Self {
            group,
            dispatcher,
            now: Instant::now(),
            logs,
            written,
            finished,
            members: vec![],
            unanswered: vec![],
            batches: 0,
            broken: vec![],
            sent_events: 0,
            buffer_bytes_max: usize::MAX,
            deleted: 0,
        };
        (0..members).for_each(|_| world.join(50));
        world
    }

    fn join(&mut self, batch_events_max: usize) {
        self.members.push(self.dispatcher.join(String::new(), batch_events_max, 3, self.now));
    }

    fn leave(&mut self, member: MemberId, departure: Departure) {
        self.dispatcher.leave(member, departure, self.now);
        self.members.retain(|other| *other != member);
        for (_, batch) in self.unanswered.extract_if(.., |(owner, _)| *owner == member) {
            assert_eq!(self.dispatcher.ack(member, batch.id, self.now), None, "a late acknowledgment is rejected");
        }
    }

    /// Replaces the coordinator by one that starts from its record.
    fn restart(&mut self) {
        let StoredGroup { finished, holds, read, .. } = self.dispatcher.buffer.progress();
        self.group = StoredGroup { finished, holds, read, stopped: self.dispatcher.is_stopped(), ..self.group.clone() };
        self.dispatcher = Dispatcher::new(&self.group);
        self.members.clear();
        self.unanswered.clear();
    }

    fn write(&mut self, name: &PersistenceId, events: u64) {
        let (highest, log) = (self.written.entry(name.clone()).or_default(), &mut self.logs[shard_of(name)]);
        let write_first = SequenceNumber(*highest + 1);
        for _ in 0..events {
            *highest += 1;
            let (number, position) = (SequenceNumber(*highest), Position(log.len() as u64 + 1));
            let encoded = Bytes::from_static(if name.as_str().starts_with("large") { &LARGE } else { &[] });
            log.push((name.clone(), Event { number, write_first, position, timestamp: Timestamp(0), encoded, index: None }));
        }
    }

    /// Reads about `events` more from each shard, and from each id that catches up.
    fn read(&mut self, events: usize) {
        if self.dispatcher.buffer.size().bytes >= self.buffer_bytes_max {
            return;
        }
        let whole = |all: &[(PersistenceId, Event)]| {
            (events..all.len()).find(|index| all[*index].1.number == all[*index].1.write_first).unwrap_or(all.len())
        };
        while let Some((name, hold)) = self.dispatcher.buffer.next_to_catch_up() {
            let positions = self.dispatcher.buffer.waiting_positions(hold);
            let is_wanted = |(other, event): &&(PersistenceId, Event)| positions.contains(&event.position) && other == name;
            let found = Vec::from_iter(self.logs[shard_of(name)].iter().filter(is_wanted).cloned());
            // Deleted events are found by the difference.
            assert_eq!(hold.known_events().unwrap_or(0), found.len() as u64, "{name} has miscounted its events: {hold:?}");
            let (name, (page, rest)) = (name.clone(), found.split_at(whole(&found)));
            let page = page.iter().map(|(_, event)| event.clone()).collect();
            self.deleted += self.dispatcher.add_caught_up(name, page, rest.first().map(|(_, event)| event.number), self.now);
        }
        for (shard, log) in self.logs.iter().enumerate() {
            let cursor = self.dispatcher.buffer.cursor(shard).0 as usize;
            let end = cursor + whole(&log[cursor..]);
            self.dispatcher.add_page(shard, log[cursor..end].iter().cloned(), Position(end as u64), self.now);
        }
    }

    /// Sends what is due, and checks each batch.
    fn dispatch(&mut self) {
        self.dispatcher.tick(self.now);
        while self.dispatcher.has_work() {
            self.dispatcher.route(self.now);
            if let Some((member, batch)) = self.dispatcher.next_batch(self.now) {
                for BatchJournal { id: name, events, .. } in &batch.journals {
                    let mut others = self.unanswered.iter().flat_map(|(_, other)| &other.journals);
                    assert!(others.all(|other| other.id != *name), "{name} is in two batches");
                    assert_eq!(self.dispatcher.assignment.owner(Slice::of(name).number()), Some(member));
                    let (first, last) = (events[0].0.0, events[events.len() - 1].0.0);
                    assert!(first <= self.finished.get(name).unwrap_or(&0) + 1, "{name} skips to {first}");
                    assert!(events.iter().map(|(number, ..)| number.0).eq(first..=last), "{name} is out of order");
                    let next = self.logs[shard_of(name)].get(events[events.len() - 1].1.0 as usize);
                    assert!(next.is_none_or(|(_, next)| next.write_first == next.number), "a write of {name} is split");
                    self.sent_events += events.len();
                }
                self.unanswered.push((member, batch));
                self.batches += 1;
            }
        }
    }

    fn answer(&mut self, index: usize, succeeds: bool) {
        let (member, batch) = self.unanswered.remove(index);
        if !succeeds {
            return assert!(self.dispatcher.fail(member, batch.id, "no", self.now).is_some());
        }
        assert!(self.dispatcher.ack(member, batch.id, self.now).is_some());
        for journal in batch.journals {
            let finished = self.finished.entry(journal.id).or_default();
            *finished = (*finished).max(journal.events[journal.events.len() - 1].0.0);
        }
    }

    fn skip(&mut self, name: &PersistenceId, number: u64) -> Result<(), Reason> {
        self.dispatcher.skip(name, SequenceNumber(number)).map_err(|failure| failure.reason())?;
        let finished = self.finished.entry(name.clone()).or_default();
        *finished = number.max(*finished);
        Ok(())
    }

    /// Runs for some seconds, with members that respond immediately.
    fn run(&mut self, seconds: u64, succeeds: impl Fn(&Batch) -> bool) {
        for _ in 0..seconds * 20 {
            self.read(100);
            self.dispatch();
            while let Some((member, batch)) = self.unanswered.first() {
                self.answer(0, !self.broken.contains(member) && succeeds(batch));
            }
            self.now += Duration::from_millis(50);
        }
    }

    /// Runs for some seconds, with members that handle batches sequentially. `work` returns each batch's duration. Members
    /// rejoin under the same name after a timeout.
    fn run_slowly(&mut self, seconds: u64, work: impl Fn(&str, &Batch) -> (Duration, bool)) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.read(1_000);
            self.dispatch();
            for (member, name) in self.names() {
                let Some(index) = self.unanswered.iter().position(|(owner, _)| *owner == member) else { continue };
                let (time, succeeds) = work(&name, &self.unanswered[index].1);
                if self.dispatcher.stalled(self.now).contains(&member) {
                    self.leave(member, Departure::TimedOut);
                    self.members.push(self.dispatcher.join(name, 500, 1, self.now));
                } else if self.now - self.dispatcher.members[&member].oldest_since >= time {
                    self.answer(index, succeeds);
                }
            }
            self.now += Duration::from_millis(10);
        }
    }

    fn names(&self) -> Vec<(MemberId, String)> {
        let names = self.dispatcher.describe_members().into_iter().map(|member| member.name);
        self.dispatcher.members.keys().copied().zip(names).collect()
    }

    /// Members with a window of one batch, as `cairn consumer run` has, and one event for each id.
    fn with_named(names: &[&str], ids: usize) -> Self {
        let mut world = Self::new(0, 0);
        world.members = names.iter().map(|name| world.dispatcher.join((*name).to_owned(), 500, 1, world.now)).collect();
        (0..ids).for_each(|number| world.write(&id(number), 1));
        world
    }

    /// Every event that the record would not deliver again is finished.
    fn check_progress(&mut self) {
        let StoredGroup { finished, holds, .. } = self.dispatcher.buffer.progress();
        for hold in &holds {
            let name = id(&hold.persistence_id);
            let positions = hold.position..=finished[shard_of(&name)];
            let owned = self.logs[shard_of(&name)]
                .iter()
                .filter(|(other, event)| *other == name && positions.contains(&event.position.0));
            assert_eq!(hold.waiting, owned.count() as u64, "{hold:?} counts exactly the events that its shard does not");
        }
        for (log, finished) in self.logs.iter().zip(finished) {
            for (name, event) in log {
                let hold = holds.iter().find(|hold| hold.persistence_id == name.as_str());
                let is_passed = hold.map_or(event.position.0 <= finished, |hold| event.position.0 < hold.position);
                assert!(!is_passed || self.finished.get(name) >= Some(&event.number.0), "{name} {} is passed", event.number);
            }
        }
    }

    fn parked(&self) -> Vec<(String, i64)> {
        self.dispatcher.parked().map(|parked| (parked.persistence_id, parked.sequence_number)).collect()
    }

    fn unfinished(&self) -> BTreeSet<&str> {
        self.written
            .iter()
            .filter(|(name, highest)| self.finished.get(*name) != Some(highest))
            .map(|(name, _)| name.as_str())
            .collect()
    }

    fn with_backlog(members: usize, parked_max: u32) -> Self {
        let mut world = Self::new(members, parked_max);
        (0..600).for_each(|number| world.write(&id(number % 60 * 37), 1));
        world
    }
}

fn shard_of(name: &PersistenceId) -> usize {
    Slice::of(name).shard(SHARDS as u16).0.into()
}

#[test]
fn poison_event_parks_only_its_id_and_a_retry_completes_it() {
    for members in [1, 3] {
        let mut world = World::with_backlog(members, 0);
        world.run(20, |batch| !has(batch, &id(74), 4));
        assert_eq!(world.parked(), [("74".to_owned(), 4)]);
        assert_eq!((world.unfinished(), world.finished[&id(74)]), (["74"].into(), 3));
        assert_eq!(world.dispatcher.buffer.progress().finished.iter().sum::<u64>(), 600);

        world.restart();
        world.join(50);
        world.write(&id(74), 2);
        world.write(&id("good"), 1);
        world.run(1, |_| true);
        assert_eq!(world.dispatcher.retry(None), 1);
        world.run(20, |batch| !has(batch, &id(74), 4));
        assert_eq!(world.parked(), [("74".to_owned(), 4)], "an earlier success of the member is enough to park it again");

        assert_eq!(world.dispatcher.retry(Some(&id(74))), 1);
        world.run(1, |_| true);
        assert!(world.unfinished().is_empty() && world.dispatcher.buffer.progress().holds.is_empty());
    }
}

#[test]
fn outage_backs_off_and_parks_nothing() {
    for (members, ids, batches_max) in [(1, 5, 400), (3, 5, 450), (1, 3_000, 300), (3, 3_000, 550)] {
        let mut world = World::with_backlog(members, 0);
        world.run(1, |_| true);
        (0..ids).for_each(|number| world.write(&id(number), 1));
        let before = world.batches;
        world.run(600, |_| false);
        assert_eq!((world.parked(), world.dispatcher.state()), (vec![], GroupState::BackingOff));
        assert!(world.batches - before < batches_max, "{} batches, {members} members, {ids} ids", world.batches - before);
        world.run(13, |_| true);
        assert_eq!((world.unfinished().len(), world.dispatcher.state()), (0, GroupState::Running));
    }
}

#[test]
fn outage_that_begins_during_a_search_parks_nothing() {
    for successes in 0..12 {
        let (mut world, answered) = (World::with_named(&["one"], 400), std::cell::Cell::new(0));
        world.run(60, |batch| answered.replace(answered.get() + 1) < successes && !has(batch, &id(399), 1));
        assert!(world.parked().iter().all(|(name, _)| name == "399"), "{:?} after {successes} answers", world.parked());
    }
}

#[test]
fn destination_that_accepts_one_retry_during_an_outage_parks_nothing() {
    let (mut world, is_up) = (World::with_named(&["one"], 60), std::cell::Cell::new(true));
    world.run(10, |_| false);
    world.run(60, |_| is_up.replace(false));
    assert_eq!((world.parked(), world.unfinished().len(), world.dispatcher.state()), (vec![], 59, GroupState::BackingOff));
    world.run(15, |_| true);
    assert!(world.unfinished().is_empty());
}

#[test]
fn destination_that_accepts_some_new_events_during_an_outage_parks_nothing() {
    for names in [&["one"][..], &["one", "two", "three"]] {
        let mut world = World::with_named(names, 60);
        let succeeds = |batch: &Batch| batch.journals.iter().all(|journal| journal.id.as_str().starts_with("lucky"));
        world.run(10, succeeds);
        for lucky in 0..4 {
            world.write(&id(format!("lucky{lucky}")), 1);
            world.run(60, succeeds);
        }
        assert_eq!((world.parked(), world.unfinished().len()), (vec![], 60));
        world.run(15, |_| true);
        assert!(world.unfinished().is_empty());
    }
}

#[test]
fn run_of_more_bad_events_than_can_be_parked_stops_the_group_instead_of_passing_for_an_outage() {
    let mut world = World::with_named(&["one"], 500);
    let shard = Vec::from_iter(world.logs.iter().flatten().map(|(name, _)| name.clone()));
    let bad = BTreeSet::from_iter(&shard[..200]);
    for second in 0..40 {
        if second >= 10 {
            world.write(&id(format!("good{second}")), 1);
        }
        world.run_slowly(1, |_, batch| (Duration::ZERO, batch.journals.iter().all(|journal| !bad.contains(&journal.id))));
        assert!(second != 9 || !world.finished.is_empty(), "a probe has found the good events");
    }
    assert_eq!((world.parked().len(), world.dispatcher.state()), (100, GroupState::Stopped));
}

#[test]
fn good_events_flow_wherever_the_failing_ones_are() {
    let places: [fn(u64) -> bool; 4] = [|at| at % 100 == 37, |at| at < 100, |at| at >= 2_900, |at| at < 200 && at % 2 == 0];
    for (is_bad, names) in places.into_iter().flat_map(|is_bad| [(is_bad, &["one"][..]), (is_bad, &["one", "two", "three"])]) {
        let mut world = World::with_named(names, 3_000);
        let succeeds =
            |batch: &Batch| batch.journals.iter().all(|journal| !is_bad(journal.id.as_str().parse().expect("a number")));
        world.run_slowly(9, |_, batch| (Duration::ZERO, succeeds(batch)));
        let bad = BTreeSet::from_iter((0..3_000).filter(|at| is_bad(*at)).map(|at| at.to_string()));
        assert_eq!(world.unfinished(), bad.iter().map(String::as_str).collect(), "{} members", names.len());
        for number in 3_000..3_020 {
            world.write(&id(format!("good{number}")), 1);
            world.run_slowly(1, |_, batch| (Duration::ZERO, batch.journals[0].id.as_str().starts_with("good")));
        }
        assert_eq!(BTreeSet::from_iter(world.parked().into_iter().map(|(name, _)| name)), bad, "{} members", names.len());
    }
}

#[test]
fn hanging_member_is_blamed_across_its_joins_and_no_id_is_parked() {
    let mut world = World::with_named(&["good", "hangs"], 600);
    let work = |name: &str, _: &Batch| (if name == "hangs" { Duration::MAX } else { Duration::ZERO }, true);
    world.run_slowly(31, work);
    for round in 0..30 {
        (0..20).for_each(|number| world.write(&id(round * 20 + number), 1));
        world.run_slowly(10, work);
        assert!(world.unfinished().len() <= 1 && world.parked().is_empty(), "it holds only the write that probes it");
    }
    assert!(world.dispatcher.describe_members().iter().any(|member| member.name == "hangs" && member.failed_batches > 5));
    world.run_slowly(41, |_, _| (Duration::ZERO, true));
    (0..20).for_each(|number| world.write(&id(number), 1));
    world.run_slowly(1, |_, _| (Duration::ZERO, true));
    assert!(world.unfinished().is_empty() && world.dispatcher.describe_members().iter().all(|member| member.slices == 512));
}

#[test]
fn event_that_hangs_or_crashes_its_member_is_parked() {
    let mut world = World::with_named(&["one"], 8);
    for round in 0..16 {
        world.write(&id(format!("later{round}")), 1);
        world.run_slowly(31, |_, batch| (if has(batch, &id(5), 1) { Duration::MAX } else { Duration::ZERO }, true));
    }
    assert_eq!((world.parked(), world.unfinished()), (vec![("5".to_owned(), 1)], ["5"].into()));

    // Each process has a new name, and so no record.
    let mut world = World::with_named(&["first"], 8);
    for round in 0..300 {
        world.write(&id(format!("later{round}")), 1);
        world.read(100);
        world.dispatch();
        while let Some((member, batch)) = world.unanswered.first() {
            if has(batch, &id(5), 1) {
                world.leave(*member, Departure::Lost);
                world.members.push(world.dispatcher.join(round.to_string(), 500, 1, world.now));
            } else {
                world.answer(0, true);
            }
            world.dispatch();
        }
        world.now += Duration::from_millis(200);
    }
    assert_eq!((world.parked(), world.unfinished()), (vec![("5".to_owned(), 1)], ["5"].into()));
}

#[test]
fn batch_size_that_timed_out_is_remembered_until_batches_are_quick_again() {
    let mut world = World::with_named(&["slow"], 3_000);
    // A full batch takes twice the ack timeout.
    world.run_slowly(440, |_, batch| (Duration::from_millis(120) * batch.journals.len() as u32, true));
    assert!(world.unfinished().is_empty() && world.sent_events <= 3_000 + 500 + 250, "{} were sent", world.sent_events);
    (0..3_000).for_each(|number| world.write(&id(number), 1));
    let before = world.batches;
    world.run(2, |_| true);
    assert!(world.unfinished().is_empty() && world.dispatcher.members.values().all(|member| member.record.batch_events() > 125));
    assert!(world.batches - before < 24, "{} batches", world.batches - before);
}

#[test]
fn steps_of_a_join_or_a_leave_are_short_whatever_the_backlog() {
    let mut world = World::with_named(&["first"], 20_000);
    world.read(20_000);
    for step in 0..60 {
        match world.members.first() {
            Some(&oldest) if step % 3 == 2 => world.leave(oldest, Departure::Farewell),
            _ => world.join(50),
        }
        assert!(world.dispatcher.route(world.now) <= ROUTED_MAX + usize::from(cairn_machine::SLICES) + world.members.len());
    }
    world.run(10, |_| true);
    assert!(world.unfinished().is_empty() && world.sent_events == 20_000);
}

#[test]
fn paused_group_sends_nothing_and_takes_answers() {
    let mut world = World::with_backlog(2, 0);
    world.read(600);
    world.dispatch();
    world.dispatcher.set_paused(PauseReason::Operator);
    let (sent, epoch) = (world.batches, world.dispatcher.epoch());
    world.run(5, |_| true);
    assert_eq!((world.batches, world.finished.is_empty(), world.dispatcher.state()), (sent, false, GroupState::Paused));
    world.dispatcher.set_paused(PauseReason::None);
    world.run(5, |_| true);
    assert!(world.unfinished().is_empty() && world.sent_events == 600 && world.dispatcher.epoch() > epoch);
}

#[test]
fn id_that_fills_the_buffer_is_parked_for_a_poison_event_but_not_in_an_outage() {
    for is_outage in [false, true] {
        let (mut world, large) = (World::new(1, 0), id("large"));
        world.buffer_bytes_max = 1 << 20;
        (0..500).for_each(|_| world.write(&large, 1));
        let behind = (0..).map(id).find(|other| shard_of(other) == shard_of(&large)).expect("exists");
        world.write(&behind, 1);
        world.run(120, |batch| !is_outage && !has(batch, &large, 1));
        let buffer = &world.dispatcher.buffer;
        let lag = buffer.size().events as u64 + buffer.waiting_events().0;
        assert_eq!((world.parked().len(), world.unfinished().len(), lag), if is_outage { (0, 2, 501) } else { (1, 1, 0) });
        world.check_progress();
        world.dispatcher.retry(None);
        world.run(30, |_| true);
        assert_eq!((world.unfinished().len(), world.deleted, world.dispatcher.buffer.progress().holds), (0, 0, vec![]));
    }
}

#[test]
fn broken_members_park_nothing_and_their_events_go_to_the_others() {
    for (members, has_backlog) in [(2, true), (2, false), (3, true), (3, false)] {
        let mut world = if has_backlog { World::with_backlog(members, 0) } else { World::new(members, 0) };
        world.broken = world.members[1..].to_vec();
        for number in 0..60 {
            world.write(&id(number), 1);
            world.run(1, |_| true);
        }
        world.run(30, |_| true);
        assert_eq!((world.parked(), world.unfinished()), (vec![], [].into()), "{members} members, backlog: {has_backlog}");

        world.write(&id("bad"), 1);
        for number in 0..60 {
            world.write(&id(number), 1);
            world.run(1, |batch| !has(batch, &id("bad"), 1));
        }
        assert_eq!(world.parked(), [("bad".to_owned(), 1)], "{members} members, backlog: {has_backlog}");
        world.broken.clear();
        world.run(11, |_| true);
        (0..60).for_each(|number| world.write(&id(number), 1));
        world.run(1, |_| true);
        assert!(world.dispatcher.describe_members().iter().all(|member| member.slices > 300));
    }
}

#[test]
fn only_event_of_a_quiet_group_is_parked_once_another_succeeds_and_can_be_skipped_before() {
    for is_skipped in [false, true] {
        let (mut world, succeeds) = (World::new(1, 0), |batch: &Batch| !has(batch, &id("bad"), 1));
        world.write(&id("bad"), 1);
        world.run(100, succeeds);
        assert_eq!((world.parked().len(), world.dispatcher.failing().count()), (0, 1));
        world.restart();
        assert_eq!((world.dispatcher.failing().count(), world.dispatcher.buffer.waiting_events()), (1, (1, false)));
        world.join(50);
        assert_eq!(world.skip(&id("bad"), 2), Err(Reason::NotFound));
        if is_skipped {
            assert_eq!([world.skip(&id("bad"), 1), world.skip(&id("bad"), 1)], [Ok(()), Err(Reason::NotFound)]);
        }
        world.write(&id("bad"), 1);
        world.write(&id("good"), 1);
        world.run(100, succeeds);
        assert_eq!((world.parked().len(), world.unfinished().len()), if is_skipped { (0, 0) } else { (1, 1) });
    }
}

#[test]
fn group_stops_at_its_limit_of_parked_ids_until_an_operator_acts() {
    let mut world = World::with_backlog(2, 2);
    let succeeds = |batch: &Batch| ![0, 37, 74].iter().any(|name| has(batch, &id(name), 1));
    world.run(60, succeeds);
    assert_eq!((world.parked().len(), world.dispatcher.state()), (2, GroupState::Stopped));
    world.restart();
    world.join(50);
    world.write(&id("later"), 1);
    assert_eq!((world.dispatcher.retry(Some(&id("typo"))), world.dispatcher.state()), (0, GroupState::Stopped));
    world.run(60, succeeds);
    assert!(world.unfinished().contains("later"));
    let (name, _) = world.parked().remove(0);
    world.skip(&id(name), 1).expect("it is parked");
    world.run(60, succeeds);
    assert_eq!((world.parked().len(), world.unfinished().len(), world.dispatcher.state()), (2, 2, GroupState::Running));
}

#[test]
fn ack_timeout_counts_from_when_a_batch_becomes_the_oldest() {
    let mut world = World::with_backlog(1, 0);
    world.read(600);
    world.dispatch();
    world.now += Duration::from_secs(20);
    world.answer(0, true);
    world.now += Duration::from_secs(20);
    world.answer(1, true);
    assert!(world.dispatcher.stalled(world.now).is_empty());
    assert_eq!(world.dispatcher.stalled(world.now + Duration::from_secs(10)), world.members);
}

#[test]
fn deleted_events_leave_their_batch_and_the_rest_follows() {
    let mut world = World::new(0, 0);
    world.join(2);
    (0..3).for_each(|_| world.write(&id("a"), 1));
    world.read(10);
    world.dispatch();
    let (member, batch) = world.unanswered.remove(0);
    assert_eq!(world.dispatcher.drop_deleted(member, batch.id, &[(0, 2)], world.now), 2);
    world.finished.insert(id("a"), 2);
    world.run(1, |batch| !has(batch, &id("a"), 2));
    assert!(world.unfinished().is_empty());
}

/// [`World::dispatch`] and [`World::check_progress`] have the checks.
#[test]
fn every_event_is_delivered_in_order_whatever_members_and_coordinators_do() {
    let mut parked = 0;
    for seed in 0..60 {
        let (mut random, mut world) = (StdRng::seed_from_u64(seed), World::new(2, 3));
        let name = |number: u64| if number.is_multiple_of(3) { id(format!("large{number}")) } else { id(number * 211) };
        let is_poison = |batch: &Batch| (0..4).any(|number| has(batch, &name(number), 3 + seed % 5));
        for _ in 0..1_500 {
            match random.random_range(0..100) {
                0..15 => world.write(&name(random.random_range(0..12)), random.random_range(1..4)),
                15..35 => world.read(random.random_range(1..8)),
                35..80 if !world.unanswered.is_empty() => {
                    let index = random.random_range(0..world.unanswered.len());
                    world.answer(index, !is_poison(&world.unanswered[index].1) && random.random_bool(0.9));
                }
                80..84 if world.members.len() < 4 => world.join(random.random_range(1..10)),
                84..86 => world.members.choose(&mut random).copied().into_iter().for_each(|member| {
                    world.leave(member, [Departure::Farewell, Departure::Lost, Departure::TimedOut][member as usize % 3]);
                }),
                86 if random.random_bool(0.3) => world.restart(),
                87 => parked += world.dispatcher.retry(None),
                88 => {
                    world.parked().into_iter().take(1).for_each(|(name, at)| world.skip(&id(name), at as u64).expect("is parked"))
                }
                89..93 => world.check_progress(),
                _ => world.now += Duration::from_millis(random.random_range(0..2_000)),
            }
            world.dispatch();
        }
        world.join(5);
        world.dispatcher.retry(None);
        world.run(60, |_| true);
        assert!(world.unfinished().is_empty(), "seed {seed}: {:?}", world.unfinished());
        assert_eq!(world.deleted, 0, "seed {seed}");
        let StoredGroup { finished, holds, counted_events, .. } = world.dispatcher.buffer.progress();
        assert!(finished.into_iter().eq(world.logs.iter().map(|log| log.len() as u64)), "seed {seed}");
        assert_eq!((holds, counted_events, world.dispatcher.buffer.size().bytes), (vec![], vec![0; SHARDS], 0), "seed {seed}");
    }
    assert!(parked > 10, "only {parked} ids were parked");
}
