//! `cargo simulate harness`: mutation testing of the checkers, which must catch every injected bug.
//!
//! Each bug runs in the default swarm, one seed after another, until it violates a property on a seed that passes without the
//! bug. Only the properties that the bug lists count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use anyhow::Context as _;
use cairn_simulation::SimRng;
use cairn_simulation::internals::{Bug, Summary, ViolationReport};
use comfy_table::{ContentArrangement, Table};

use crate::job::{Job, Shape};
use crate::workers;

use super::{HarnessArguments, for_minutes};

/// Half of all bugs must be caught within this many seeds.
const HALF_WITHIN: u64 = 50;

/// The state of the search for one bug.
struct BugSearch {
    bug: Bug,
    /// The next seed to try.
    next: u64,
    /// Whether a run is in progress.
    is_busy: bool,
    /// The property that caught it.
    caught: Option<String>,
    /// Violations that did not count, by property.
    uncounted: BTreeMap<String, u64>,
}

impl BugSearch {
    /// Whether the bug is uncaught and has seeds left.
    fn is_open(&self, seeds: u64) -> bool {
        self.caught.is_none() && self.next <= seeds
    }
}

/// The searches for all bugs, and the seed limit.
struct BugSearches {
    searches: Vec<BugSearch>,
    seeds: u64,
}

/// Returns whether no bug escaped, and half of them were, or still can be, caught within `HALF_WITHIN` seeds.
pub(super) fn run(arguments: &HarnessArguments) -> anyhow::Result<bool> {
    let bugs = bugs(arguments)?;
    let search = |bug| BugSearch { bug, next: 1, is_busy: false, caught: None, uncounted: BTreeMap::new() };
    let searches = Mutex::new(BugSearches { searches: bugs.into_iter().map(search).collect(), seeds: arguments.seeds });
    let clean = Mutex::new(BTreeMap::new());
    let jobs = std::iter::from_fn(|| searches.lock().expect("lock is not poisoned").next());
    let has_time = arguments.minutes.map(for_minutes);
    let jobs = jobs.take_while(|job| job.seed == 1 || has_time.as_ref().is_none_or(|has_time| has_time()));
    workers::run_all(jobs, |job, summary| {
        let bug = job.shape.bug.clone().and_then(|name| Bug::named(&name)).expect("every harness job has a bug");
        let is_own = summary.violation.as_ref().is_some_and(|violation| bug.is_caught_by(&violation.property))
            && passes_without_bug(job.seed, bug, &clean);
        searches.lock().expect("lock is not poisoned").take(bug, &summary, is_own);
    })?;
    let searches = searches.into_inner().expect("lock is not poisoned");
    println!("{}", searches.table());
    Ok(searches.report())
}

fn bugs(arguments: &HarnessArguments) -> anyhow::Result<Vec<Bug>> {
    let named =
        |name: &String| Bug::named(name).with_context(|| format!("--bug {name}: no such bug; there are {}", names(Bug::ALL)));
    match (arguments.bug.as_slice(), arguments.sample) {
        ([], None) => Ok(Bug::ALL.to_vec()),
        ([], Some(count)) => {
            let drawn_from = arguments.drawn_from.clone().unwrap_or_else(|| rand::random::<u32>().to_string());
            let sample = sample(count, &drawn_from);
            println!("sample for {drawn_from:?}: {}", names(&sample));
            Ok(sample)
        }
        (some, _) => some.iter().collect::<BTreeSet<_>>().into_iter().map(named).collect(),
    }
}

/// Selects `count` bugs. The same `drawn_from` selects the same bugs.
fn sample(count: u64, drawn_from: &str) -> Vec<Bug> {
    let (mut bugs, mut rng) = (Bug::ALL.to_vec(), SimRng::new(0).stream(drawn_from));
    (0..count.min(bugs.len() as u64)).map(|_| bugs.swap_remove(rng.count(0, bugs.len() - 1))).collect()
}

/// Whether a seed passes without an injected bug. The result is cached.
fn passes_without_bug(seed: u64, bug: Bug, known: &Mutex<BTreeMap<Job, bool>>) -> bool {
    let (backup, groups, discovery) = (bug.needs_backup(), bug.needs_groups(), bug.needs_discovery());
    let job = Job { seed, shape: Shape { backup, groups, discovery, repairs: bug.needs_repairs(), ..Shape::default() } };
    let mut known = known.lock().expect("lock is not poisoned");
    *known.entry(job).or_insert_with_key(|job| {
        // Determinism was already checked before the workers started.
        job.run(cairn_simulation::Detail::Lines).is_ok_and(|report| report.violation.is_none())
    })
}

impl BugSearches {
    /// Runs one seed at a time per bug, so that seed counts are the same on every machine. Picks the bug with the fewest seeds so
    /// far, so that a hard bug does not starve the others.
    fn next(&mut self) -> Option<Job> {
        let seeds = self.seeds;
        let search = self
            .searches
            .iter_mut()
            .filter(|search| !search.is_busy && search.is_open(seeds))
            .min_by_key(|search| search.next)?;
        search.is_busy = true;
        Some(Job { seed: search.next, shape: Shape { bug: Some(search.bug.name().to_owned()), ..Shape::default() } })
    }

    fn take(&mut self, bug: Bug, summary: &Summary, is_own: bool) {
        let search = self.searches.iter_mut().find(|search| search.bug == bug).expect("the job came from `next`");
        search.is_busy = false;
        let seed = search.next;
        match &summary.violation {
            Some(ViolationReport { property, what, .. }) if is_own => {
                eprintln!("{}: seed {seed}: {property}: {what}", bug.name());
                search.caught = Some(property.clone());
            }
            Some(ViolationReport { property, .. }) => {
                *search.uncounted.entry(property.clone()).or_default() += 1;
                search.next += 1;
            }
            None => search.next += 1,
        }
        if search.next > self.seeds {
            eprintln!("{}: NOT CAUGHT within {} seeds", bug.name(), self.seeds);
        }
    }

    fn table(&self) -> Table {
        let mut table = Table::new();
        table.set_content_arrangement(ContentArrangement::Dynamic);
        table.set_header(["bug", "description", "caught by", "seeds", "other violations"]);
        for search in &self.searches {
            let by = search.caught.as_deref().unwrap_or(if search.is_open(self.seeds) { "TIMED OUT" } else { "NOT CAUGHT" });
            let seeds = (search.next - u64::from(search.caught.is_none())).to_string();
            let besides: Vec<_> = search.uncounted.iter().map(|(property, count)| format!("{property} in {count}")).collect();
            table.add_row([search.bug.name(), search.bug.what(), by, &seeds, &besides.join(", ")]);
        }
        table
    }

    /// Prints the summary and returns whether the harness passed.
    fn report(&self) -> bool {
        // An uncaught bug needs at least its next seed.
        let mut needed: Vec<u64> = self.searches.iter().map(|search| search.next).collect();
        needed.sort_unstable();
        let half = needed.len().div_ceil(2).checked_sub(1).map_or(0, |last| needed[last]);
        let caught = self.searches.iter().filter(|search| search.caught.is_some()).count();
        let at_least = if caught < needed.len() { " at least" } else { "" };
        println!("{caught} of {} bugs caught; half of all need{at_least} {half} seeds", needed.len());
        if half > HALF_WITHIN {
            println!("too slow: half of the bugs must be caught within {HALF_WITHIN} seeds");
        }
        let uncaught = self.searches.iter().filter(|search| search.caught.is_none());
        let (open, escaped): (Vec<_>, Vec<_>) = uncaught.partition(|search| search.is_open(self.seeds));
        let named = |searches: &[&BugSearch]| names(&searches.iter().map(|search| search.bug).collect::<Vec<_>>());
        if !open.is_empty() {
            println!("TIMED OUT before using all seeds: {}", named(&open));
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

    /// Searches that have reached these seeds, all caught or all uncaught.
    fn searches(next: &[u64], is_caught: bool) -> BugSearches {
        let search = |(bug, next): (&Bug, &u64)| BugSearch {
            bug: *bug,
            next: *next,
            is_busy: false,
            caught: is_caught.then(|| "J1".to_owned()),
            uncounted: BTreeMap::new(),
        };
        BugSearches { searches: Bug::ALL.iter().zip(next).map(search).collect(), seeds: 200 }
    }

    #[test]
    fn half_of_the_bugs_must_be_caught_within_the_limit() {
        assert!(searches(&[150, 1, 50, 199], true).report());
        assert!(!searches(&[150, 1, 51, 199], true).report());
        assert!(!searches(&[150, 1, 51, 199], false).report(), "a timeout is no excuse");
    }

    #[test]
    fn bug_escapes_only_after_all_its_seeds() {
        assert!(searches(&[1, 200], false).report());
        assert!(!searches(&[1, 201], false).report());
    }

    #[test]
    fn bug_with_the_fewest_seeds_runs_next() {
        let mut searches = searches(&[30, 201, 2, 7], false);
        assert_eq!(std::iter::from_fn(|| searches.next()).map(|job| job.seed).collect::<Vec<_>>(), [2, 7, 30]);
    }

    #[test]
    fn sample_is_stable_per_date_and_varies_between_dates() {
        // Enough days that a uniform sample misses a bug only once in thousands of lists.
        let dates = (2..=4).flat_map(|month| (1..=28).map(move |day| format!("2026-{month:02}-{day:02}")));
        let days: Vec<_> = dates.map(|date| sample(12, &date)).collect();
        assert!(days.iter().all(|bugs| bugs.iter().collect::<BTreeSet<_>>().len() == 12));
        assert_eq!(days.iter().flatten().collect::<BTreeSet<_>>().len(), Bug::ALL.len(), "every bug is sampled on some day");
        assert_eq!(sample(12, "2026-02-01"), days[0]);
        assert_eq!(sample(u64::MAX, "all").len(), Bug::ALL.len());
    }
}
