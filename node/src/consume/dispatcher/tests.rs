//! Drives a dispatcher as a coordinator does, over a log in memory and with a clock of its own.

use std::collections::BTreeSet;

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
    settings: GroupSettings,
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
    buffer_bytes_max: usize,
    /// The events of catch-ups that were found deleted.
    deleted: u64,
}

fn id(name: impl std::fmt::Display) -> PersistenceId {
    PersistenceId::new(name.to_string()).expect("is valid")
}

fn has(batch: &Batch, name: &PersistenceId, number: u64) -> bool {
    batch.journals.iter().any(|journal| journal.id == *name && journal.events.iter().any(|(found, _)| found.0 == number))
}

impl World {
    fn new(members: usize, parked_max: u32) -> Self {
        let settings = record::settings(GroupSettings { parked_max, ..GroupSettings::default() }).expect("is valid");
        let dispatcher = Dispatcher::new(settings.clone(), Buffer::new(&[0; SHARDS], &[]), 1);
        let (logs, written, finished) = Default::default();
        let mut world = Self {
            settings,
            dispatcher,
            now: Instant::now(),
            logs,
            written,
            finished,
            members: vec![],
            unanswered: vec![],
            batches: 0,
            broken: vec![],
            buffer_bytes_max: usize::MAX,
            deleted: 0,
        };
        (0..members).for_each(|_| world.join(50));
        world
    }

    fn join(&mut self, batch_events_max: usize) {
        self.members.push(self.dispatcher.join(String::new(), batch_events_max, 3, self.now));
    }

    fn leave(&mut self, member: MemberId) {
        self.dispatcher.leave(member, member.is_multiple_of(2).then_some("crashed"), self.now);
        self.members.retain(|other| *other != member);
        for (_, batch) in self.unanswered.extract_if(.., |(owner, _)| *owner == member) {
            assert!(!self.dispatcher.ack(member, batch.id, self.now), "a late acknowledgment is rejected");
        }
    }

    /// Replaces the coordinator by one that starts from its record.
    fn restart(&mut self) {
        let (finished, holds) = self.dispatcher.buffer.progress();
        self.dispatcher = Dispatcher::new(self.settings.clone(), Buffer::new(&finished, &holds), 1);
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
            log.push((name.clone(), Event { number, write_first, position, timestamp: Timestamp(0), encoded }));
        }
    }

    /// Reads about `events` more from each shard, and from one id that catches up.
    fn read(&mut self, events: usize) {
        if self.dispatcher.buffer.size().bytes >= self.buffer_bytes_max {
            return;
        }
        let whole = |all: &[(PersistenceId, Event)]| {
            (events..all.len()).find(|index| all[*index].1.number == all[*index].1.write_first).unwrap_or(all.len())
        };
        if let Some((name, hold, cursor)) = self.dispatcher.buffer.next_to_catch_up() {
            let is_wanted =
                |(other, event): &&(PersistenceId, Event)| other == name && (hold.position..=cursor).contains(&event.position);
            let found = Vec::from_iter(self.logs[shard_of(name)].iter().filter(is_wanted).cloned());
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
        for &member in &self.members {
            while let Some(batch) = self.dispatcher.next_batch(member, self.now) {
                for BatchJournal { id: name, events, .. } in &batch.journals {
                    let mut others = self.unanswered.iter().flat_map(|(_, other)| &other.journals);
                    assert!(others.all(|other| other.id != *name), "{name} is in two batches");
                    assert_eq!(self.dispatcher.assignment.owner(Slice::of(name).number()), Some(member));
                    let (first, last) = (events[0].0.0, events[events.len() - 1].0.0);
                    assert!(first <= self.finished.get(name).unwrap_or(&0) + 1, "{name} skips to {first}");
                    assert!(events.iter().map(|(number, _)| number.0).eq(first..=last), "{name} is out of order");
                    let mut log = self.logs[shard_of(name)].iter();
                    let next = log.find(|(other, event)| other == name && event.number.0 == last + 1);
                    assert!(next.is_none_or(|(_, next)| next.write_first == next.number), "a write of {name} is split");
                }
                self.unanswered.push((member, batch));
                self.batches += 1;
            }
        }
    }

    fn answer(&mut self, index: usize, succeeds: bool) {
        let (member, batch) = self.unanswered.remove(index);
        if !succeeds {
            return assert!(self.dispatcher.fail(member, batch.id, "no", self.now));
        }
        assert!(self.dispatcher.ack(member, batch.id, self.now));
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

    /// Every event that the record would not deliver again is finished.
    fn check_progress(&mut self) {
        let (finished, holds) = self.dispatcher.buffer.progress();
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
        assert_eq!(world.dispatcher.buffer.progress().0.iter().sum::<u64>(), 600);

        world.restart();
        world.join(50);
        world.write(&id(74), 2);
        assert_eq!(world.dispatcher.retry(None), 1);
        world.run(20, |batch| !has(batch, &id(74), 4));
        assert_eq!(world.parked(), [("74".to_owned(), 4)], "it is parked again although nothing else succeeds");

        assert_eq!(world.dispatcher.retry(Some(&id(74))), 1);
        world.run(1, |_| true);
        assert!(world.unfinished().is_empty() && world.dispatcher.buffer.progress().1.is_empty());
    }
}

#[test]
fn outage_backs_off_and_parks_nothing() {
    let mut world = World::with_backlog(3, 0);
    world.run(1, |_| true);
    (0..20).for_each(|number| world.write(&id(number), 1));
    let before = world.batches;
    world.run(3_600, |_| false);
    assert_eq!((world.parked(), world.dispatcher.state()), (vec![], GroupState::BackingOff));
    assert!(world.batches - before < 3_600, "{} batches", world.batches - before);
    world.run(11, |_| true);
    assert_eq!((world.unfinished().len(), world.dispatcher.state()), (0, GroupState::Running));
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
        let lag = buffer.size().events as u64 + buffer.events_to_catch_up();
        assert_eq!((world.parked().len(), world.unfinished().len(), lag), if is_outage { (0, 2, 501) } else { (1, 1, 0) });
        world.check_progress();
        world.dispatcher.retry(None);
        world.run(30, |_| true);
        assert_eq!((world.unfinished().len(), world.deleted, world.dispatcher.buffer.progress().1), (0, 0, vec![]));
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
                84..86 => world.members.choose(&mut random).copied().into_iter().for_each(|member| world.leave(member)),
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
        let lengths = world.logs.iter().map(|log| log.len() as u64).collect();
        assert_eq!(
            (world.dispatcher.buffer.progress(), world.dispatcher.buffer.size().bytes),
            ((lengths, vec![]), 0),
            "seed {seed}"
        );
    }
    assert!(parked > 10, "only {parked} ids were parked");
}
