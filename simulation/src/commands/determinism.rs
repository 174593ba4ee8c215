//! `cargo simulate determinism`: whether worlds repeat to the letter.
//!
//! Each world runs twice at the same time: alone in a process of its own, and late in a process that has run many others. Both print their
//! whole traces, every message on the network and every line of the program, and what they print is compared byte for byte as it comes. The
//! first line that differs is shown with those before it. With `--print`, which is how the two are called, whole traces can be looked at.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader};
use std::ops::Range;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use cairn_simulation::{Detail, Plan};

use super::DeterminismArguments;

/// How long the worlds last that others run behind: they leave in the process what whole ones leave, for a tenth of the price.
const SHORT: Duration = Duration::from_secs(6);
/// What the line behind a trace begins with: no line of a trace does.
const END: &[u8] = b"whole trace: ";
/// Lines that are shown before the first one that differs.
const LINES_BEFORE: usize = 20;
/// Characters that are shown of a line: some hold messages of thousands of bytes.
const SHOWN_MAX: usize = 300;

/// Whether every world repeated.
pub(super) fn run(arguments: &DeterminismArguments) -> anyhow::Result<bool> {
    let DeterminismArguments { seeds, from, behind, print } = *arguments;
    let all = from..from + seeds;
    if print {
        print_traces(all, behind)?;
        return Ok(true);
    }
    println!("{seeds} worlds, alone and behind {behind} short ones in one process");
    let mut late = Traces::of(all.clone(), behind)?;
    let mut repeated = 0;
    for seed in all {
        let mut alone = Traces::of(seed..seed + 1, 0)?;
        match compare(&mut alone.printed, &mut late.printed).with_context(|| format!("compare two traces of seed {seed}"))? {
            Ok(end) => {
                println!("seed {seed}: {end}");
                repeated += 1;
            }
            Err(difference) => println!("seed {seed}: DIFFERENT\n{}", difference.describe()),
        }
        alone.end()?;
    }
    late.end()?;
    println!("{repeated} of {seeds} seeds repeat to the letter");
    Ok(repeated == seeds)
}

/// Runs worlds behind so many short ones, and prints their traces one after the other.
fn print_traces(seeds: Range<u64>, behind: u64) -> anyhow::Result<()> {
    for seed in 1..=behind {
        cairn_simulation::run(Plan { faults_end: SHORT, ..Plan::draw(seed) }, Detail::Lines)?;
    }
    for seed in seeds {
        let (hash, lines) = cairn_simulation::run(Plan::draw(seed), Detail::TracePrinted)?.chronicle.trace;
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
    fn of(seeds: Range<u64>, behind: u64) -> anyhow::Result<Self> {
        let program = crate::workers::this_program()?;
        let numbers = [("from", seeds.start), ("seeds", seeds.end - seeds.start), ("behind", behind)];
        let options = numbers.map(|(name, number)| format!("--{name}={number}"));
        let mut command = Command::new(program);
        command.args(["determinism", "--print"]).args(options).stdout(Stdio::piped());
        let mut process = command.spawn().context("run worlds in a process of their own")?;
        let printed = BufReader::new(process.stdout.take().expect("it is piped"));
        Ok(Self { process, printed })
    }

    fn end(mut self) -> anyhow::Result<()> {
        let status = self.process.wait().context("wait for worlds in a process of their own")?;
        anyhow::ensure!(status.success(), "a process that prints traces ended: {status}");
        Ok(())
    }
}

/// Where two traces part.
#[derive(Debug, PartialEq, Eq)]
struct Difference {
    /// The number of the line, from 1.
    line: usize,
    /// What both say before it.
    before: Vec<String>,
    /// What each says there.
    said: [String; 2],
}

impl Difference {
    fn describe(&self) -> String {
        let mut text = format!("  line {} is the first that differs:\n", self.line);
        for line in &self.before {
            text.push_str(&format!("    {}\n", shown(line, 0)));
        }
        let [one, other] = &self.said;
        let same = one.chars().zip(other.chars()).take_while(|(one, other)| one == other).count();
        for (who, said) in [("alone", one), ("behind others", other)] {
            text.push_str(&format!("  {who}:\n    {}\n", shown(said, same)));
        }
        text
    }
}

/// The beginning of a line, and what stands around a character that is not in it.
fn shown(line: &str, at: usize) -> String {
    let part = |from: usize| line.chars().skip(from).take(SHOWN_MAX).collect::<String>();
    if at < SHOWN_MAX { part(0) } else { format!("{} ... {}", part(0), part(at - SHOWN_MAX / 2)) }
}

/// Reads two traces to their ends: the line behind them if they are the same, else where they part.
fn compare(one: &mut impl BufRead, other: &mut impl BufRead) -> io::Result<Result<String, Difference>> {
    let (mut line, mut before) = (0, VecDeque::<Vec<u8>>::new());
    loop {
        line += 1;
        let (mut here, mut there) = (next_line(one)?, next_line(other)?);
        if here != there {
            let before = before.iter().map(|line| text(line)).collect();
            let difference = Difference { line, before, said: [text(&here), text(&there)] };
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

    /// Of two traces with a next one behind each, which must be there still.
    fn compared(one: &[&str], other: &[&str]) -> Option<Difference> {
        let printed = |lines: &[&str]| format!("{}\nwhole trace: {} lines\nnext\n", lines.join("\n"), lines.len());
        let (one, other) = (printed(one), printed(other));
        let (mut one, mut other) = (one.as_bytes(), other.as_bytes());
        let compared = compare(&mut one, &mut other).expect("reads");
        assert_eq!((one, other), (&b"next\n"[..], &b"next\n"[..]));
        compared.err()
    }

    #[test]
    fn the_first_line_that_differs_is_shown_with_those_before_it() {
        assert_eq!(compared(&["a", "b"], &["a", "b"]), None);
        let text = compared(&["a", "b", "c", "d"], &["a", "b", "x", "d"]).expect("they differ").describe();
        assert_eq!(text, "  line 3 is the first that differs:\n    a\n    b\n  alone:\n    c\n  behind others:\n    x\n");
    }

    #[test]
    fn a_trace_that_ends_early_differs_there_and_only_the_last_lines_are_shown() {
        let long = vec!["same"; 2 * LINES_BEFORE];
        let difference = compared(&long, &long[1..]).expect("they differ");
        assert_eq!((difference.line, difference.before.len()), (2 * LINES_BEFORE, LINES_BEFORE));
        assert_eq!(difference.said, ["same".to_owned(), format!("whole trace: {} lines", long.len() - 1)]);
    }

    #[test]
    fn a_trace_whose_process_dies_is_an_error() {
        let (whole, cut_off) = ("a\nb\nwhole trace: 2 lines\n", "a\n");
        let compared = compare(&mut whole.as_bytes(), &mut cut_off.as_bytes());
        assert_eq!(compared.expect_err("it has no end").kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn of_long_lines_the_part_is_shown_that_differs() {
        let line = |end: &str| format!("{}{end}", "x".repeat(10 * SHOWN_MAX));
        let text = compared(&[&line("one")], &[&line("other")]).expect("they differ").describe();
        assert!(text.contains("xone\n") && text.contains("xother\n") && text.len() < 10 * SHOWN_MAX, "{text}");
    }
}
