//! `cargo simulate harness`: whether the properties catch wrong parts.
//!
//! Each bug meets the worlds of the general swarm, one seed after another, until a property breaks that the same seed keeps without the
//! bug. Only the properties that the bug names count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use anyhow::Context as _;
use cairn_simulation::{Broken, Bug, SimRng, Summary};
use comfy_table::{ContentArrangement, Table};

use crate::job::{Job, Shape};
use crate::workers;

use super::{HarnessArguments, for_minutes};

/// Half of all bugs are caught within so many seeds.
const HALF_WITHIN: u64 = 50;

/// What is known of one bug.
struct Hunt {
    bug: Bug,
    /// The seed that is tried next.
    next: u64,
    /// A world is under way.
    is_busy: bool,
    /// The property that caught it.
    caught: Option<String>,
    /// What broke without counting, and how often.
    uncounted: BTreeMap<String, u64>,
}

impl Hunt {
    /// It is not caught, and some of so many seeds are left.
    fn is_open(&self, seeds: u64) -> bool {
        self.caught.is_none() && self.next <= seeds
    }
}

/// All of them, and which seeds break nothing without a bug.
struct Hunts {
    hunts: Vec<Hunt>,
    seeds: u64,
}

/// Whether no bug has escaped, and half of them were, or may yet be, caught soon enough.
pub(super) fn run(arguments: &HarnessArguments) -> anyhow::Result<bool> {
    let bugs = bugs(arguments)?;
    let hunt = |bug| Hunt { bug, next: 1, is_busy: false, caught: None, uncounted: BTreeMap::new() };
    let hunts = Mutex::new(Hunts { hunts: bugs.into_iter().map(hunt).collect(), seeds: arguments.seeds });
    let clean = Mutex::new(BTreeMap::new());
    let jobs = std::iter::from_fn(|| hunts.lock().expect("nobody panics while holding it").next());
    let has_time = arguments.minutes.map(for_minutes);
    let jobs = jobs.take_while(|job| job.seed == 1 || has_time.as_ref().is_none_or(|has_time| has_time()));
    workers::run_all(jobs, |job, summary| {
        let bug = job.shape.bug.clone().and_then(|name| Bug::named(&name)).expect("every job here has one");
        let is_own =
            summary.broken.as_ref().is_some_and(|broken| bug.is_caught_by(&broken.property)) && breaks_nothing(job.seed, &clean);
        hunts.lock().expect("nobody panics while holding it").take(bug, &summary, is_own);
    })?;
    let hunts = hunts.into_inner().expect("nobody panicked");
    println!("{}", hunts.table());
    Ok(hunts.report())
}

fn bugs(arguments: &HarnessArguments) -> anyhow::Result<Vec<Bug>> {
    let named =
        |name: &String| Bug::named(name).with_context(|| format!("--bug {name}: no such bug; there are {}", names(Bug::ALL)));
    match (arguments.bug.as_slice(), arguments.sample) {
        ([], None) => Ok(Bug::ALL.to_vec()),
        ([], Some(count)) => {
            let drawn_from = arguments.drawn_from.clone().unwrap_or_else(|| rand::random::<u32>().to_string());
            let sample = sample(count, &drawn_from);
            println!("drawn from {drawn_from:?}: {}", names(&sample));
            Ok(sample)
        }
        (some, _) => some.iter().collect::<BTreeSet<_>>().into_iter().map(named).collect(),
    }
}

/// So many bugs: the same ones for the same words.
fn sample(count: u64, drawn_from: &str) -> Vec<Bug> {
    let (mut bugs, mut dice) = (Bug::ALL.to_vec(), SimRng::new(0).stream(drawn_from));
    (0..count.min(bugs.len() as u64)).map(|_| bugs.swap_remove(dice.count(0, bugs.len() - 1))).collect()
}

/// Whether a seed is whole without any bug; run once.
fn breaks_nothing(seed: u64, known: &Mutex<BTreeMap<u64, bool>>) -> bool {
    let mut known = known.lock().expect("nobody panics while holding it");
    *known.entry(seed).or_insert_with(|| {
        let plan = cairn_simulation::Plan::draw(seed);
        // Worlds were found to repeat here before any worker began.
        cairn_simulation::run(plan, cairn_simulation::Detail::Lines).is_ok_and(|report| report.violation.is_none())
    })
}

impl Hunts {
    /// One world at a time for each bug, so that the number of seeds is the same on every machine. The bug that has had the fewest comes first:
    /// one that needs many takes no time from the others.
    fn next(&mut self) -> Option<Job> {
        let seeds = self.seeds;
        let hunt = self.hunts.iter_mut().filter(|hunt| !hunt.is_busy && hunt.is_open(seeds)).min_by_key(|hunt| hunt.next)?;
        hunt.is_busy = true;
        Some(Job { seed: hunt.next, shape: Shape { bug: Some(hunt.bug.name().to_owned()), ..Shape::default() } })
    }

    fn take(&mut self, bug: Bug, summary: &Summary, is_own: bool) {
        let hunt = self.hunts.iter_mut().find(|hunt| hunt.bug == bug).expect("it was handed out");
        hunt.is_busy = false;
        let seed = hunt.next;
        match &summary.broken {
            Some(Broken { property, what, .. }) if is_own => {
                eprintln!("{}: seed {seed}: {property}: {what}", bug.name());
                hunt.caught = Some(property.clone());
            }
            Some(Broken { property, .. }) => {
                *hunt.uncounted.entry(property.clone()).or_default() += 1;
                hunt.next += 1;
            }
            None => hunt.next += 1,
        }
        if hunt.next > self.seeds {
            eprintln!("{}: NOT CAUGHT within {} seeds", bug.name(), self.seeds);
        }
    }

    fn table(&self) -> Table {
        let mut table = Table::new();
        table.set_content_arrangement(ContentArrangement::Dynamic);
        table.set_header(["bug", "what is wrong", "caught by", "seeds", "besides"]);
        for hunt in &self.hunts {
            let by = hunt.caught.as_deref().unwrap_or(if hunt.is_open(self.seeds) { "LEFT OPEN" } else { "NOT CAUGHT" });
            let seeds = (hunt.next - u64::from(hunt.caught.is_none())).to_string();
            let besides: Vec<_> = hunt.uncounted.iter().map(|(property, count)| format!("{property} in {count}")).collect();
            table.add_row([hunt.bug.name(), hunt.bug.what(), by, &seeds, &besides.join(", ")]);
        }
        table
    }

    /// Whether no bug has escaped, and half of them were, or may yet be, caught soon enough.
    fn report(&self) -> bool {
        // One that is left open needs its next seed at least.
        let mut needed: Vec<u64> = self.hunts.iter().map(|hunt| hunt.next).collect();
        needed.sort_unstable();
        let half = needed.len().div_ceil(2).checked_sub(1).map_or(0, |last| needed[last]);
        let caught = self.hunts.iter().filter(|hunt| hunt.caught.is_some()).count();
        let at_least = if caught < needed.len() { " at least" } else { "" };
        println!("{caught} of {} bugs caught; half of all need{at_least} {half} seeds", needed.len());
        if half > HALF_WITHIN {
            println!("that is too late: half of them must be caught within {HALF_WITHIN} seeds");
        }
        let loose = self.hunts.iter().filter(|hunt| hunt.caught.is_none());
        let (open, escaped): (Vec<_>, Vec<_>) = loose.partition(|hunt| hunt.is_open(self.seeds));
        let named = |hunts: &[&Hunt]| names(&hunts.iter().map(|hunt| hunt.bug).collect::<Vec<_>>());
        if !open.is_empty() {
            println!("LEFT OPEN for lack of time: {}", named(&open));
        }
        if !escaped.is_empty() {
            println!("not caught within {} seeds: {}", self.seeds, named(&escaped));
        }
        escaped.is_empty() && half <= HALF_WITHIN
    }
}

fn names(bugs: &[Bug]) -> String {
    bugs.iter().map(|bug| bug.name()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Bugs that are at these seeds, and are caught there or not.
    fn hunts(next: &[u64], is_caught: bool) -> Hunts {
        let hunt = |(bug, next): (&Bug, &u64)| Hunt {
            bug: *bug,
            next: *next,
            is_busy: false,
            caught: is_caught.then(|| "J1".to_owned()),
            uncounted: BTreeMap::new(),
        };
        Hunts { hunts: Bug::ALL.iter().zip(next).map(hunt).collect(), seeds: 200 }
    }

    #[test]
    fn half_of_the_bugs_must_be_caught_soon() {
        assert!(hunts(&[150, 1, 50, 199], true).report());
        assert!(!hunts(&[150, 1, 51, 199], true).report());
        assert!(!hunts(&[150, 1, 51, 199], false).report(), "nor does it help that time has run out");
    }

    #[test]
    fn a_bug_has_escaped_only_when_it_has_had_all_its_seeds() {
        assert!(hunts(&[1, 200], false).report());
        assert!(!hunts(&[1, 201], false).report());
    }

    #[test]
    fn the_bug_that_has_had_the_fewest_seeds_is_next() {
        let mut hunts = hunts(&[30, 201, 2, 7], false);
        assert_eq!(std::iter::from_fn(|| hunts.next()).map(|job| job.seed).collect::<Vec<_>>(), [2, 7, 30]);
    }

    #[test]
    fn a_sample_is_another_one_each_day_and_the_same_one_again_for_the_same_day() {
        let days: Vec<_> = (1..=28).map(|day| sample(12, &format!("2026-02-{day:02}"))).collect();
        assert!(days.iter().all(|bugs| bugs.iter().collect::<BTreeSet<_>>().len() == 12));
        assert_eq!(days.iter().flatten().collect::<BTreeSet<_>>().len(), Bug::ALL.len(), "each has its day");
        assert_eq!(sample(12, "2026-02-01"), days[0]);
        assert_eq!(sample(u64::MAX, "all").len(), Bug::ALL.len());
    }
}
