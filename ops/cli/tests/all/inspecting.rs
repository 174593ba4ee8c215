//! Looking at events and snapshots: the newest events, queries and decoded payloads.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{self, Cluster, DEADLINE, Process, RunResult};

/// `{"cents":42}` in CBOR.
const CBOR: &[u8] = b"\xa1\x65cents\x18\x2a";
const CBOR_BASE64: &str = "oWVjZW50cxgq";

/// One node with two shards.
struct Site {
    cluster: Cluster,
    _dir: TempDir,
}

impl Site {
    fn start() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        Self { cluster: Cluster::dev(dir.path(), &["--nodes", "1"]), _dir: dir }
    }

    fn run(&self, line: &str) -> RunResult {
        self.cluster.run(&Vec::from_iter(line.split(' ')))
    }

    /// The events that a `journal` subcommand prints.
    fn events(&self, line: &str) -> Vec<Value> {
        self.run(&format!("-o json journal {line}")).ok().lines().map(parse).collect()
    }

    fn numbers(&self, line: &str) -> Vec<u64> {
        self.events(line).iter().map(number).collect()
    }

    /// The payloads in sorted order, because shards have no order among them.
    fn texts(&self, line: &str) -> Vec<String> {
        let mut texts: Vec<_> = self.events(line).iter().map(text).collect();
        texts.sort();
        texts
    }

    fn follow(&self, line: &str) -> Subscriber {
        let mut command = self.cluster.command(&["-o", "json", "journal"]);
        let mut child = command.args(line.split(' ')).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs");
        let (sender, lines) = channel();
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        let forward = move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line));
        std::thread::Builder::new().spawn(forward).expect("a thread");
        Subscriber { process: Process(child), lines }
    }
}

/// A command that prints events until it is interrupted.
struct Subscriber {
    process: Process,
    lines: Receiver<String>,
}

impl Subscriber {
    fn next(&self) -> Value {
        parse(&self.lines.recv_timeout(DEADLINE).expect("an event is printed"))
    }

    /// Interrupts it, checks that it printed nothing more, and returns its standard error.
    fn interrupt(mut self) -> String {
        support::send(&self.process.0, Signal::INT);
        assert_eq!(self.process.0.wait().expect("wait for the child process").code(), Some(130));
        assert_eq!(self.lines.iter().next(), None);
        support::read_to_end(self.process.0.stderr.take().expect("a pipe"))
    }
}

fn parse(line: &str) -> Value {
    serde_json::from_str(line).expect("a line is JSON")
}

fn number(event: &Value) -> u64 {
    event["sequence_number"].as_u64().expect("a number")
}

fn text(event: &Value) -> String {
    event["payload"]["text"].as_str().expect("text").to_owned()
}

fn offset_in(standard_error: &str) -> &str {
    standard_error.split_once("resume with --after ").expect("an offset is printed").1.trim()
}

#[test]
fn read_selects_the_newest_events_in_either_direction() {
    let site = Site::start();
    // The gaps tell a count of events from a difference of sequence numbers.
    let lines = [1, 2, 3, 10, 20].map(|number| format!(r#"{{"persistence_id":"a","sequence_number":{number},"event":0}}"#));
    site.cluster.run_with_input(&["journal", "import", "-"], lines.join("\n").as_bytes()).ok();
    site.run("journal delete-to a 1").ok();
    for (flags, expected) in [
        ("--last 3", &[3, 10, 20][..]),
        ("--last 2 --backward", &[20, 10]),
        ("--last 2 --to 10", &[3, 10]),
        ("--last 0", &[]),
        ("--last 18446744073709551615", &[2, 3, 10, 20]),
        ("--last 9 --deleted", &[1, 2, 3, 10, 20]),
        ("--backward", &[20, 10, 3, 2]),
        ("--backward --max 1", &[20]),
        ("--backward --from 3 --to 19", &[10, 3]),
        ("--backward --from 9 --to 2", &[]),
        (&format!("--last 1 --local --from-node {}", site.cluster.endpoints), &[20]),
    ] {
        assert_eq!(site.numbers(&format!("read a {flags}")), expected, "{flags}");
    }
    assert_eq!(site.run("journal read nobody --last 3").ok(), "");
    for wrong in ["read a --last 1 --max 1", "read a --last -1", "tail a --last 1 --from 2", "tail --shard 0 --last 1"] {
        assert_eq!(site.run(&format!("journal {wrong}")).code, 2, "{wrong}");
    }

    let tail = site.follow("tail a --last 2");
    assert_eq!([tail.next(), tail.next()].each_ref().map(number), [10, 20]);
    site.run("journal append a new").ok();
    assert_eq!(number(&tail.next()), 21);
    tail.interrupt();
}

#[test]
fn tail_joins_past_and_live_events_without_gap_or_duplicate() {
    let site = Site::start();
    site.run("journal append busy 1 2 3").ok();
    let is_done = AtomicBool::new(false);
    let seen = std::thread::scope(|scope| {
        scope.spawn(|| {
            let (started, lines) = (support::now(), "x\n".repeat(5));
            while !is_done.load(Ordering::Relaxed) && support::now() - started < 2 * DEADLINE {
                for journal in ["busy", "new"] {
                    site.cluster.run_with_input(&["journal", "append", journal], lines.as_bytes()).ok();
                }
            }
        });
        let seen = ["new --last 999999", "busy --last 3", "busy --last 1", "busy --last 0"].map(|flags| {
            let tail = site.follow(&format!("tail {flags}"));
            Vec::from_iter((0..15).map(|_| number(&tail.next())))
        });
        is_done.store(true, Ordering::Relaxed);
        seen
    });
    assert!(seen.iter().all(|numbers| numbers.windows(2).all(|pair| pair[1] == pair[0] + 1)), "{seen:?}");
    assert!(seen[0][0] == 1 && seen[3][0] > 3, "{seen:?}");
}

#[test]
fn query_filters_by_tag_and_prefix_and_resumes_from_an_offset() {
    let site = Site::start();
    for line in ["cart|1 a b --tag red", "cart|2 c", "cart|3 d --tag red --tag blue", "user|1 e --tag red", "user|2 f"] {
        site.run(&format!("journal append {line}")).ok();
    }
    assert_eq!(site.texts("query --tag red"), ["a", "b", "d", "e"]);
    assert_eq!(site.texts("query --prefix cart|"), ["a", "b", "c", "d"]);
    assert_eq!(site.texts("query --prefix user| --tag red"), ["e"]);
    assert_eq!(site.texts("query --tag green"), [""; 0]);
    assert!(site.run("journal query --prefix cart|*").err.contains("not a pattern"));

    // Each event's offset resumes with exactly the rest.
    let all = site.events("query");
    for (index, event) in all.iter().enumerate() {
        let mut rest: Vec<_> = all[index + 1..].iter().map(text).collect();
        rest.sort();
        assert_eq!(site.texts(&format!("query --after {}", event["offset"].as_str().expect("an offset"))), rest);
    }
    let page = site.run("journal query --tag red --max 3");
    let last = site.run(&format!("journal query --tag red --after {}", offset_in(&page.err)));
    assert_eq!((all.len(), page.out.lines().count(), last.out.lines().count()), (6, 3, 1), "{page:?} {last:?}");
    assert!(!page.out.contains(&last.out));

    site.run("journal append cart|2 g --tag red").ok();
    let follower = site.follow(&format!("query --tag red --follow --after {}", offset_in(&last.err)));
    assert_eq!(text(&follower.next()), "g");
    site.run("journal append cart|2 untagged").ok();
    site.run("journal append user|3 h --tag red").ok();
    assert_eq!(text(&follower.next()), "h");
    let interrupted = follower.interrupt();
    site.run("journal append cart|1 i --tag red").ok();
    assert_eq!(site.texts(&format!("query --tag red --after {}", offset_in(&interrupted))), ["i"]);

    let unfiltered = site.run(&format!("journal query --after {}", offset_in(&interrupted)));
    assert!(unfiltered.code == 3 && unfiltered.err.contains("filter with another tag"), "{unfiltered:?}");
    let recent = site.run("journal query --tag red --since 1h --until 0s --max 1");
    let rest = site.run(&format!("journal query --tag red --after {}", offset_in(&recent.err))).ok();
    assert_eq!(rest.lines().count() + 1, site.texts("query --tag red").len());
    let (offset, _times) = offset_in(&recent.err).split_once(' ').expect("the times are printed");
    let moved = site.run(&format!("journal query --tag red --since 1h --until 0s --after {offset}"));
    assert!(moved.code == 3 && moved.err.contains("not as an age"), "{moved:?}");

    let foreign = Site::start().run(&format!("journal query --after {}", offset_in(&interrupted)));
    assert!(foreign.code == 3 && !foreign.err.contains("resume"), "{foreign:?}");
    assert_eq!([site.run("journal query --after 17").code, site.run("journal query --tag=").code], [2, 3]);
    let full = std::fs::File::options().write(true).open("/dev/full").expect("/dev/full exists");
    let lost = RunResult::from(site.cluster.command(&["journal", "query"]).stdout(full).output().expect("the binary runs"));
    assert!(lost.code == 1 && !lost.err.contains("resume"), "no offset passes an event that was not printed: {lost:?}");
}

#[test]
fn events_are_shown_decoded_and_exported_as_stored() {
    let site = Site::start();
    site.run(&format!("journal append a --base64 {CBOR_BASE64} /wA=")).ok();
    site.cluster.run(&["journal", "append", "a", "{\n  \"z\": 1,\n  \"a\": [true]\n}", "plain words"]).ok();
    for command in ["read a", "read a --last 4", "query"] {
        let table = site.run(&format!("journal {command}")).ok();
        let shown: Vec<_> = table.lines().filter_map(|line| line.rsplit("  ").next()).collect();
        assert_eq!(shown, [r#"{"cents":42}"#, "base64:/wA=", r#"{"z":1,"a":[true]}"#, "plain words"]);
    }
    let events = site.events("read a");
    let cbor = json!({
        "serializer_id": 0, "manifest": "", "bytes": 9, "base64": CBOR_BASE64, "format": "cbor", "decoded": {"cents": 42}
    });
    assert_eq!(events[0]["payload"], cbor);
    assert_eq!(events[2]["payload"]["decoded"], json!({"z": 1, "a": [true]}));
    assert!(text(&events[2]).starts_with("{\n  ") && [1, 3].iter().all(|at| events[*at]["payload"].get("decoded").is_none()));

    let exported = support::import::without_origins(&site.run("journal export").ok());
    let payload = format!(r#"{{"serializer_id":0,"manifest":"","base64":"{CBOR_BASE64}"}}"#);
    let first = format!(r#"{{"persistence_id":"a","sequence_number":1,"write":1,"payload":{payload}}}"#);
    assert_eq!(exported.lines().next(), Some(first.as_str()));
    for command in ["read a", "query"] {
        let printed = site.run(&format!("-o json journal {command}")).ok();
        let refused = site.cluster.run_with_input(&["journal", "import", "-"], printed.as_bytes());
        assert!(refused.code == 3 && refused.err.contains("use `cairn journal export`"), "{refused:?}");
    }
}

#[test]
fn gzip_is_shown_decoded_unless_it_is_corrupt() {
    let site = Site::start();
    let (json, text) =
        ("H4sIAAAAAAACA6tWykvMTVWyUkpOTIspNTBItVSqBQDpeMhhFAAAAA==", "H4sIAAAAAAACAyvISczMUyjPL0opBgCJ8rixCwAAAA==");
    let cut = &json[..json.len() - 8];
    site.run(&format!("journal append a --base64 {json} {text} {cut}")).ok();
    let table = site.run("journal read a").ok();
    let shown: Vec<_> = table.lines().filter_map(|line| line.rsplit("  ").next()).collect();
    assert_eq!(shown, [r#"{"name":"café"}"#, r#""plain words""#, &format!("base64:{cut}")]);
    let payload = &site.events("read a")[0]["payload"];
    let expected = [json!(json), json!("json"), json!("gzip"), json!({"name": "café"})];
    assert_eq!(["base64", "format", "compression", "decoded"].map(|field| payload[field].clone()), expected);
}

#[test]
fn snapshots_are_shown_decoded_and_one_above_the_highest_gets_a_warning() {
    let site = Site::start();
    site.run("journal append a one two").ok();
    let save = |number, bytes: &[u8]| site.cluster.run_with_input(&["-o", "json", "snapshot", "save", "a", number, "-"], bytes);
    let long = json!({"text": "é".repeat(100)});
    for saved in [save("1", CBOR), save("2", long.to_string().as_bytes())] {
        assert_eq!((saved.code, saved.err.as_str()), (0, ""));
    }
    let large = json!(["x".repeat(70_000)]);
    let above = save("3", large.to_string().as_bytes());
    assert!(above.err.contains("at 3, above the journal's highest sequence number 2"), "{above:?}");
    assert_eq!(above.json()["sequence_number"], 3);

    let table = site.run("snapshot ls a").ok();
    let endings = ["state", r#"{"cents":42}"#, "éé...", "(see `snapshot show`)"];
    assert!(
        table.lines().count() == 4 && table.lines().zip(endings).all(|(line, end)| line.trim_end().ends_with(end)),
        "{table}"
    );
    let listed = site.run("-o json snapshot ls a").json();
    assert_eq!([0, 1, 2].map(|at| listed[at]["decoded"].clone()), [json!({"cents": 42}), long, Value::Null]);
    assert_eq!(site.run("-o json snapshot show a").json()["decoded"], large);
    assert!(site.run("snapshot show a --to 1").ok().ends_with("9 bytes\n{\n  \"cents\": 42\n}\n"));
    assert_eq!(site.run("snapshot show nobody").code, 7);
    let loaded = site.cluster.command(&["snapshot", "load", "a", "--to", "1"]).output().expect("the binary runs");
    assert_eq!(loaded.stdout, CBOR);
}

#[test]
fn stored_text_cannot_control_the_terminal() {
    let site = Site::start();
    let odd = "a\u{1b}[2J\u{9b}31m\u{7}\r\u{7f}\u{202e}\u{2028}z";
    let in_json = json!({ odd: odd }).to_string();
    let in_cbor = [&[0x81, 0x60 + odd.len() as u8], odd.as_bytes()].concat();
    site.cluster.run(&["journal", "append", odd, odd, &in_json, "--tag", odd, "--manifest", odd]).ok();
    for (number, state) in [("0", odd.as_bytes()), ("1", in_json.as_bytes()), ("2", &in_cbor)] {
        site.cluster.run_with_input(&["snapshot", "save", odd, number, "-", "--manifest", odd], state).ok();
    }
    for command in ["journal read", "journal query --tag", "journal ls", "snapshot ls", "snapshot show", "snapshot show --to 0"] {
        for output in ["table", "json"] {
            let shown = site.run(&format!("-o {output} {command} {odd}")).ok();
            assert!(shown.contains("[2J") && shown.chars().all(|c| matches!(c, ' '..='~' | '\n')), "{command}: {shown:?}");
        }
    }
    let events = site.events(&format!("read {odd}"));
    assert_eq!((text(&events[0]).as_str(), &events[1]["payload"]["decoded"]), (odd, &json!({ odd: odd })));
}
