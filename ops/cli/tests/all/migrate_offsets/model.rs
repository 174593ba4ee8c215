//! Seeded sources and projections. A model knows which events each projection has handled, and judges every conversion.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Write;
use std::ops::RangeInclusive;

use base64::prelude::{BASE64_STANDARD, Engine};
use cairn_api::Offset;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{EVENTS, NUMBERS, slice};
use crate::migrate::{JDBC, R2DBC, Sides, assert_fails};

const SHARDS: u16 = 4;
/// The defaults of R2DBC, in seconds.
const BACKTRACKING_WINDOW: i64 = 120;
const TIME_WINDOW: i64 = 300;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Event {
    /// Its `ordering`, or its time in seconds.
    key: i64,
    id: String,
    number: u64,
}

impl Event {
    fn shard(&self) -> usize {
        usize::from(slice(&self.id) / (1024 / SHARDS))
    }
}

/// Events of ten journals, whose keys rise by `steps`.
fn events(random: &mut StdRng, entity_type: &str, steps: RangeInclusive<i64>) -> Vec<Event> {
    let mut journals = Vec::from_iter((0..10).map(|_| (format!("{entity_type}|{:x}", random.random::<u32>()), 0)));
    let mut key = 0;
    let mut next = |index: usize| {
        // Journals begin at all times, and the older ones stop getting events.
        let (id, number) = &mut journals[(index / 5 + random.random_range(0..3)).min(9)];
        (key, *number) = (key + random.random_range(steps.clone()), *number + 1);
        Event { key, id: id.clone(), number: *number }
    };
    (0..40).map(&mut next).collect()
}

/// The position of every event in the cluster.
struct Positions(HashMap<(String, u64), u64>);

impl Positions {
    fn read(sides: &Sides) -> Self {
        let entry = |event: &serde_json::Value| {
            let number = |name: &str| event[name].as_u64().expect("a number");
            ((event["persistence_id"].as_str().expect("an id").to_owned(), number("sequence_number")), number("position"))
        };
        Self(sides.lines(&["-o", "json", "journal", "query"]).iter().map(entry).collect())
    }

    fn of(&self, event: &Event) -> u64 {
        self.0[&(event.id.clone(), event.number)]
    }

    fn after<'a>(&self, offset: &str, events: impl IntoIterator<Item = &'a Event>) -> BTreeSet<&'a Event> {
        let offset = Offset::from_bytes(&BASE64_STANDARD.decode(offset).expect("is Base64")).expect("is an offset");
        events.into_iter().filter(|event| self.of(event) > offset.positions()[event.shard()].0).collect()
    }
}

/// An R2DBC projection after some changes of its slice ranges.
struct Projection {
    name: String,
    events: Vec<Event>,
    handled: BTreeSet<Event>,
    /// The offset rows: key, event, and when it was handled.
    rows: Vec<(String, Event, usize)>,
    ranges: Vec<(String, RangeInclusive<u16>)>,
}

impl Projection {
    fn run(seed: u64) -> Self {
        let (random, name) = (&mut StdRng::seed_from_u64(seed), format!("p{seed}"));
        let step_max = [3, 30, 200][random.random_range(0..3)];
        let events = events(random, &name, 0..=step_max);
        let end = events.last().expect("there are some").key;
        let mut this = Self { name, events, handled: BTreeSet::new(), rows: Vec::new(), ranges: Vec::new() };
        let (phases, deletion) = (random.random_range(1..=3), random.random_range(0..3));
        for phase in 1..=phases {
            let size = 1024 >> random.random_range(0..4);
            let range = |first: u16| (format!("k-{first}-{}", first + size - 1), first..=first + size - 1);
            this.ranges = (0..1024).step_by(size.into()).map(range).collect();
            for (key, slices) in this.ranges.clone() {
                let lag = if random.random_bool(0.5) { random.random_range(0..=end / 2) } else { 0 };
                let Some(latest) = this.read(random, &key, &slices, end * phase / phases - lag) else { continue };
                // Some versions spare the latest row of each slice.
                let last_of = |id: &str| this.rows.iter().filter(|row| slice(&row.1.id) == slice(id)).map(|row| &row.1).max();
                let is_kept = |event: &Event| {
                    let is_spared = deletion == 0 || (deletion == 1 && last_of(&event.id) == Some(event));
                    is_spared || event.key >= latest - TIME_WINDOW || !slices.contains(&slice(&event.id))
                };
                this.rows = this.rows.iter().filter(|row| is_kept(&row.1)).cloned().collect();
            }
        }
        this
    }

    /// Handles the events up to `reach`, except for late commits that backtracking has yet to find. Returns the latest time.
    fn read(&mut self, random: &mut StdRng, key: &str, slices: &RangeInclusive<u16>, reach: i64) -> Option<i64> {
        let (mut waiting, mut latest) = (BTreeSet::new(), None);
        for event in self.events.iter().filter(|event| event.key <= reach && slices.contains(&slice(&event.id))) {
            if self.handled.contains(event) || waiting.contains(&event.id) {
                continue;
            } else if event.key > reach - BACKTRACKING_WINDOW && random.random_bool(0.07) {
                waiting.insert(&event.id);
                continue;
            }
            self.handled.insert(event.clone());
            self.rows.push((key.to_owned(), event.clone(), self.handled.len()));
            latest = Some(event.key);
        }
        latest
    }

    fn sql(&self) -> String {
        let (mut sql, time) = (String::new(), |seconds: i64| format!("to_timestamp({})", 1_600_000_000 + seconds));
        for Event { key, id, number } in &self.events {
            writeln!(sql, "{EVENTS} ('{id}', {number}, {});", time(*key)).unwrap();
        }
        for (key, Event { key: at, id, number }, consumed) in &self.rows {
            let (name, slice, at, consumed) = (&self.name, slice(id), time(*at), time(100_000 + *consumed as i64));
            let values = format!("('{name}', '{key}', {slice}, '{id}', {number}, {at}, {consumed})");
            writeln!(sql, "INSERT INTO projection_timestamp_offset_store VALUES {values};").unwrap();
        }
        sql
    }

    fn events_in(&self, slices: &RangeInclusive<u16>) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |event| slices.contains(&slice(&event.id)))
    }

    /// Whether each instance has one position in each shard that divides the handled events from the others.
    fn has_exact_offsets(&self, positions: &Positions) -> bool {
        self.ranges.iter().all(|(_, slices)| {
            let (handled, rest): (Vec<_>, Vec<_>) = self.events_in(slices).partition(|event| self.handled.contains(event));
            let precedes = |one: &Event, other: &Event| one.shard() != other.shard() || positions.of(one) < positions.of(other);
            handled.iter().all(|one| rest.iter().all(|other| precedes(one, other)))
        })
    }
}

#[test]
fn r2dbc_projections_continue_exactly_or_are_refused() {
    let projections = Vec::from_iter((0..24).map(Projection::run).filter(|projection| !projection.rows.is_empty()));
    let Some(sides) = Sides::start(R2DBC, &SHARDS.to_string()) else { return };
    sides.sql(&String::from_iter(projections.iter().map(Projection::sql)));
    sides.migrate(&[]).ok();
    let (positions, mut refusals) = (Positions::read(&sides), 0);
    for projection in &projections {
        let name = &*projection.name;
        let mut arguments = vec!["--projection", name];
        if projection.rows.last().is_some_and(|(last, ..)| projection.ranges.iter().all(|(key, _)| key != last)) {
            // No row tells of the present ranges.
            arguments.extend(projection.ranges.iter().flat_map(|(key, _)| ["--key", key]));
        }
        let is_exact = projection.has_exact_offsets(&positions);
        if !is_exact {
            assert_fails(&sides.offsets(&arguments), 4, "--allow-repeats");
            arguments.push("--allow-repeats");
            refusals += 1;
        }
        let select =
            format!("SELECT projection_key, current_offset FROM projection_offset_store WHERE projection_name = '{name}'");
        let stored = sides.sql(&(sides.offsets(&arguments).ok() + &select));
        let stored: HashMap<_, _> = stored.lines().filter_map(|line| line.split_once('|')).collect();
        assert_eq!(stored.len(), projection.ranges.len(), "{name}");
        for (key, slices) in &projection.ranges {
            let found = positions.after(stored[&**key], projection.events_in(slices));
            let rest = BTreeSet::from_iter(projection.events_in(slices).filter(|event| !projection.handled.contains(event)));
            assert!(found == rest || (!is_exact && found.is_superset(&rest)), "{name} {key}: {found:?} instead of {rest:?}");
        }
    }
    assert!((3..projections.len() - 3).contains(&refusals), "both outcomes must be tried, but {refusals} were refusals");
}

#[test]
fn numbers_continue_exactly_across_runs_and_gaps_until_a_late_commit() {
    let random = &mut StdRng::seed_from_u64(1);
    let Some(sides) = Sides::start(JDBC, &SHARDS.to_string()) else { return };
    let mut events = events(random, "t", 2..=5);
    let insert = |events: &[Event]| {
        let rows = Vec::from_iter(events.iter().map(|Event { key, id, number }| format!("({key}, '{id}', {number})")));
        sides.sql(&format!("INSERT INTO event_journal (ordering, persistence_id, sequence_number) VALUES {}", rows.join(",")));
        sides.migrate(&[])
    };
    events.chunks(15).for_each(|run| drop(insert(run).ok()));
    let (late, end) = (Event { key: events[30].key + 1, id: "t|late".to_owned(), number: 1 }, events[39].key);
    for limit in [end + 1, late.key] {
        if limit == late.key {
            assert_fails(&insert(std::slice::from_ref(&late)), 4, "gained events before");
            assert_fails(
                &sides.offsets(&["--offset", &random.random_range(limit..=end).to_string()]),
                4,
                "came after later ones",
            );
            events.push(late.clone());
        }
        let rows = Vec::from_iter((0..limit).map(|number| format!("('p{limit}', '{number}', '{number}', 'SEQ')")));
        sides.sql(&format!("{NUMBERS} {}", rows.join(",")));
        let select = format!(
            "SELECT projection_key, current_offset FROM pekko_projection_offset_store WHERE projection_name = 'p{limit}'"
        );
        let script = sides.offsets(&["--projection", &format!("p{limit}")]).ok();
        let (stored, positions) = (sides.sql(&(script + &select)), Positions::read(&sides));
        assert_eq!(stored.lines().count(), rows.len());
        for (number, offset) in stored.lines().filter_map(|line| line.split_once('|')) {
            let rest = BTreeSet::from_iter(events.iter().filter(|event| event.key > number.parse().unwrap()));
            assert_eq!(positions.after(offset, &events), rest, "{number}");
        }
    }
}
