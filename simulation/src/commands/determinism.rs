//! `cargo simulate determinism`: checks that runs are exactly reproducible.
//!
//! Each seed runs twice concurrently: in a fresh process, and in a process that has already run many others. Both print their
//! full traces, with every network message and log line, and the outputs are compared byte for byte as they arrive. The first
//! differing line is shown with its context. The two processes are started with `--print`, which is also a way to inspect full
//! traces.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader};
use std::ops::Range;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use cairn_simulation::Detail;
use cairn_simulation::internals::Plan;

use super::DeterminismArguments;
use crate::job::{Job, Shape};

/// Length of a warm-up run. It leaves the same process state as a full run, at a tenth of the cost.
const SHORT: Duration = Duration::from_secs(6);
/// Prefix of the line that ends a trace. No trace line starts with it.
const END: &[u8] = b"whole trace: ";
/// Lines of context before the first difference.
const LINES_BEFORE: usize = 20;
/// Maximum characters shown per line. Some lines hold messages of thousands of bytes.
const SHOWN_MAX: usize = 300;

/// Returns whether every seed was reproducible.
pub(super) fn run(arguments: &DeterminismArguments) -> anyhow::Result<bool> {
    let DeterminismArguments { seeds, from, behind, backup, groups, discovery, print } = *arguments;
    let shape = &Shape { backup, groups, discovery, ..Shape::default() };
    let all = from..from + seeds;
    if print {
        print_traces(all, behind, shape)?;
        return Ok(true);
    }
    println!("running {seeds} seeds in a fresh process and after {behind} warm-up runs");
    let mut reused = Traces::of(all.clone(), behind, shape)?;
    // A fresh process would block on its pipe during the warm-up runs, which its watchdog takes for a hang.
    reused.printed.fill_buf().context("wait for the warm-up runs")?;
    let mut repeated = 0;
    for seed in all {
        let mut fresh = Traces::of(seed..seed + 1, 0, shape)?;
        match compare(&mut fresh.printed, &mut reused.printed).with_context(|| format!("compare two traces of seed {seed}"))? {
            Ok(end) => {
                println!("seed {seed}: {end}");
                repeated += 1;
            }
            Err(difference) => println!("seed {seed}: DIFFERENT\n{}", difference.describe()),
        }
        fresh.end()?;
    }
    reused.end()?;
    println!("{repeated} of {seeds} seeds are deterministic");
    Ok(repeated == seeds)
}

/// Performs `behind` warm-up runs, then runs `seeds` and prints their traces.
fn print_traces(seeds: Range<u64>, behind: u64, shape: &Shape) -> anyhow::Result<()> {
    for seed in 1..=behind {
        cairn_simulation::internals::run(Plan { faults_end: SHORT, ..Plan::generate(seed) }, Detail::Lines)?;
    }
    for seed in seeds {
        let (hash, lines) = Job { seed, shape: shape.clone() }.run(Detail::TracePrinted)?.log.trace;
        println!("{}{lines} lines, {hash:032x}", String::from_utf8_lossy(END));
    }
    Ok(())
}

/// A process that prints traces.
struct Traces {
    process: Child,
    printed: BufReader<ChildStdout>,
}

impl Traces {
    fn of(seeds: Range<u64>, behind: u64, shape: &Shape) -> anyhow::Result<Self> {
        let program = crate::workers::this_program()?;
        let numbers = [("from", seeds.start), ("seeds", seeds.end - seeds.start), ("behind", behind)];
        let options = numbers.map(|(name, number)| format!("--{name}={number}"));
        let mut command = Command::new(program);
        let modes =
            [shape.backup.then_some("--backup"), shape.groups.then_some("--groups"), shape.discovery.then_some("--discovery")];
        command.args(["determinism", "--print"]).args(options).args(modes.into_iter().flatten()).stdout(Stdio::piped());
        let mut process = command.spawn().context("start a trace process")?;
        let printed = BufReader::new(process.stdout.take().expect("it is piped"));
        Ok(Self { process, printed })
    }

    fn end(mut self) -> anyhow::Result<()> {
        let status = self.process.wait().context("wait for a trace process")?;
        anyhow::ensure!(status.success(), "a trace process failed: {status}");
        Ok(())
    }
}

/// The first difference between two traces.
#[derive(Debug, PartialEq, Eq)]
struct Difference {
    /// The line number, from 1.
    line: usize,
    /// The common lines before it.
    before: Vec<String>,
    /// The line in each trace.
    differing: [String; 2],
}

impl Difference {
    fn describe(&self) -> String {
        let mut text = format!("  line {} is the first that differs:\n", self.line);
        for line in &self.before {
            text.push_str(&format!("    {}\n", shown(line, 0)));
        }
        let [one, other] = &self.differing;
        let same = one.chars().zip(other.chars()).take_while(|(one, other)| one == other).count();
        for (who, differing) in [("fresh process", one), ("reused process", other)] {
            text.push_str(&format!("  {who}:\n    {}\n", shown(differing, same)));
        }
        text
    }
}

/// The start of a line, plus the text around character `at` if that lies further on.
fn shown(line: &str, at: usize) -> String {
    let part = |from: usize| line.chars().skip(from).take(SHOWN_MAX).collect::<String>();
    if at < SHOWN_MAX { part(0) } else { format!("{} ... {}", part(0), part(at - SHOWN_MAX / 2)) }
}

/// Reads two traces to their ends. Returns the end line if they are equal, and otherwise the first difference.
fn compare(one: &mut impl BufRead, other: &mut impl BufRead) -> io::Result<Result<String, Difference>> {
    let (mut line, mut before) = (0, VecDeque::<Vec<u8>>::new());
    loop {
        line += 1;
        let (mut here, mut there) = (next_line(one)?, next_line(other)?);
        if here != there {
            let before = before.iter().map(|line| text(line)).collect();
            let difference = Difference { line, before, differing: [text(&here), text(&there)] };
            while !here.starts_with(END) {
                here = next_line(one)?;
            }
            while !there.starts_with(END) {
                there = next_line(other)?;
            }
            return Ok(Err(difference));
        }
        if let Some(end) = here.strip_prefix(END) {
            return Ok(Ok(text(end)));
        }
        if before.len() == LINES_BEFORE {
            before.pop_front();
        }
        before.push_back(here);
    }
}

fn next_line(trace: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    match trace.read_until(b'\n', &mut line)? {
        0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the process ended in the middle of a trace")),
        _ => Ok(line),
    }
}

fn text(line: &[u8]) -> String {
    String::from_utf8_lossy(line).trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares two traces, and checks that the trace following each is left unread.
    fn compared(one: &[&str], other: &[&str]) -> Option<Difference> {
        let printed = |lines: &[&str]| format!("{}\nwhole trace: {} lines\nnext\n", lines.join("\n"), lines.len());
        let (one, other) = (printed(one), printed(other));
        let (mut one, mut other) = (one.as_bytes(), other.as_bytes());
        let compared = compare(&mut one, &mut other).expect("reads");
        assert_eq!((one, other), (&b"next\n"[..], &b"next\n"[..]));
        compared.err()
    }

    #[test]
    fn first_differing_line_is_shown_with_context() {
        assert_eq!(compared(&["a", "b"], &["a", "b"]), None);
        let text = compared(&["a", "b", "c", "d"], &["a", "b", "x", "d"]).expect("they differ").describe();
        assert_eq!(
            text,
            "  line 3 is the first that differs:\n    a\n    b\n  fresh process:\n    c\n  reused process:\n    x\n"
        );
    }

    #[test]
    fn shorter_trace_differs_at_its_end_and_context_is_limited() {
        let long = vec!["same"; 2 * LINES_BEFORE];
        let difference = compared(&long, &long[1..]).expect("they differ");
        assert_eq!((difference.line, difference.before.len()), (2 * LINES_BEFORE, LINES_BEFORE));
        assert_eq!(difference.differing, ["same".to_owned(), format!("whole trace: {} lines", long.len() - 1)]);
    }

    #[test]
    fn truncated_trace_is_an_error() {
        let (whole, cut_off) = ("a\nb\nwhole trace: 2 lines\n", "a\n");
        let compared = compare(&mut whole.as_bytes(), &mut cut_off.as_bytes());
        assert_eq!(compared.expect_err("it has no end").kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn differing_part_of_a_long_line_is_shown() {
        let line = |end: &str| format!("{}{end}", "x".repeat(10 * SHOWN_MAX));
        let text = compared(&[&line("one")], &[&line("other")]).expect("they differ").describe();
        assert!(text.contains("xone\n") && text.contains("xother\n") && text.len() < 10 * SHOWN_MAX, "{text}");
    }
}
