//! `cargo simulate harness`: whether the properties catch wrong parts.
//!
//! Each bug meets the worlds of the general swarm, one seed after another, until a property breaks that the same seed keeps without the
//! bug. Only the properties that the bug names count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use anyhow::Context as _;
use cairn_simulation::{Broken, Bug, Dice, Summary};
use comfy_table::{ContentArrangement, Table};

use crate::job::{Job, Shape};
use crate::workers;

use super::HarnessArguments;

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

/// All of them, and which seeds break nothing without a bug.
struct Hunts {
    hunts: Vec<Hunt>,
    seeds: u64,
}

/// Whether every bug was caught, and half of them soon enough.
pub(super) fn run(arguments: &HarnessArguments) -> anyhow::Result<bool> {
    let bugs = bugs(arguments)?;
    let hunt = |bug| Hunt { bug, next: 1, is_busy: false, caught: None, uncounted: BTreeMap::new() };
    let hunts = Mutex::new(Hunts { hunts: bugs.into_iter().map(hunt).collect(), seeds: arguments.seeds });
    let clean = Mutex::new(BTreeMap::new());
    let jobs = std::iter::from_fn(|| hunts.lock().expect("nobody panics while holding it").next());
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
    let (mut bugs, mut dice) = (Bug::ALL.to_vec(), Dice::new(0).stream(drawn_from));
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
    /// One world at a time for each bug, so that the number of seeds is the same on every machine.
    fn next(&mut self) -> Option<Job> {
        let seeds = self.seeds;
        let is_open = |hunt: &&mut Hunt| !hunt.is_busy && hunt.caught.is_none() && hunt.next <= seeds;
        let hunt = self.hunts.iter_mut().find(is_open)?;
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
            let by = hunt.caught.as_deref().unwrap_or("NOT CAUGHT");
            let seeds = hunt.next.min(self.seeds).to_string();
            let besides: Vec<_> = hunt.uncounted.iter().map(|(property, count)| format!("{property} in {count}")).collect();
            table.add_row([hunt.bug.name(), hunt.bug.what(), by, &seeds, &besides.join(", ")]);
        }
        table
    }

    /// Whether every bug was caught, and half of them soon enough.
    fn report(&self) -> bool {
        let mut needed: Vec<u64> = self.hunts.iter().filter(|hunt| hunt.caught.is_some()).map(|hunt| hunt.next).collect();
        needed.sort_unstable();
        let half = needed.len().div_ceil(2).checked_sub(1).map_or(0, |last| needed[last]);
        println!("{} of {} bugs caught, half of them within {half} seeds", needed.len(), self.hunts.len());
        if half > HALF_WITHIN {
            println!("that is too late: half of them must be caught within {HALF_WITHIN} seeds");
        }
        let escaped: Vec<_> = self.hunts.iter().filter(|hunt| hunt.caught.is_none()).map(|hunt| hunt.bug.name()).collect();
        if !escaped.is_empty() {
            println!("not caught within {} seeds: {}", self.seeds, escaped.join(", "));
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

    #[test]
    fn half_of_the_bugs_must_be_caught_soon() {
        let passes = |needed: &[u64]| {
            let hunt = |(bug, next): (&Bug, &u64)| Hunt {
                bug: *bug,
                next: *next,
                is_busy: false,
                caught: Some("J1".to_owned()),
                uncounted: BTreeMap::new(),
            };
            Hunts { hunts: Bug::ALL.iter().zip(needed).map(hunt).collect(), seeds: 200 }.report()
        };
        assert!(passes(&[150, 1, 50, 199]));
        assert!(!passes(&[150, 1, 51, 199]));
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
