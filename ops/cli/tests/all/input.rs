//! Files, variables and flags as people save and type them.

use std::path::Path;

use async_compression::tokio::bufread::GzipEncoder;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;

use crate::support::import::without_origins;
use crate::support::{Cluster, RunResult, cairn};

const SETTINGS: &str = "
[cluster]
id = '0193ab5c-7b8e-7c3d-9d5f-6a1b2c3d4e5f'
[[cluster.founders]]
node_id = 1
peer_address = '127.0.0.1:7201'
client_address = '127.0.0.1:7101'
[listen]
client = '127.0.0.1:0'
peer = '127.0.0.1:0'
http = ''
";

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    futures::executor::block_on(GzipEncoder::new(bytes).read_to_end(&mut compressed)).expect("it is in memory");
    compressed
}

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{}", text.replace('\n', "\r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn both_imports_read_every_form_from_a_file_and_from_standard_input() {
    let cluster = Cluster::start();
    let file = cluster.dir.join("input");
    let path = file.to_str().expect("a temporary path is text");
    let forms: [fn(&Value, &Value) -> Vec<u8>; 5] = [
        |a, b| format!("\u{feff}{a}\n{b}\n").into(),
        |a, b| utf16(&format!("{a:#}\n{b:#}\n")),
        |a, b| [a, b].map(|record| gzip(format!("{record}\n").as_bytes())).concat(),
        |a, b| json!([a, b]).to_string().into(),
        |a, b| gzip(&utf16(&format!("{:#}", json!([a, b])))),
    ];
    let event = json!({"sequence_number": 1, "write": 1, "timestamp_ms": 5, "event": {"name": ["Zoë B"]}});
    let snapshot =
        json!({"sequence_number": 1, "timestamp": 5, "payload": {"serializer_id": 1, "manifest": "", "base64": "AQ=="}});
    for (family, fields) in [("journal", event), ("snapshot", snapshot)] {
        for (index, (form, from)) in forms.iter().flat_map(|form| [(form, path), (form, "-")]).enumerate() {
            let prefix = format!("{family}-{index}-");
            let records = ["a", "é"].map(|name| {
                let mut record = fields.clone();
                record["persistence_id"] = format!("{prefix}{name}").into();
                record
            });
            let bytes = form(&records[0], &records[1]);
            std::fs::write(&file, &bytes).expect("the directory is writable");
            cluster.run_with_input(&[family, "import", from], if from == "-" { &bytes } else { &[] }).ok();
            let exported = without_origins(&cluster.run(&[family, "export", "--prefix", &prefix]).ok());
            let mut found: Vec<Value> = exported.lines().map(|line| serde_json::from_str(line).expect("it is JSON")).collect();
            found.sort_by_key(|record| record["persistence_id"].to_string());
            assert_eq!(found, records);
            std::fs::write(&file, &bytes[..bytes.len() - 3]).expect("the directory is writable");
            let cut = cluster.run(&[family, "import", path]);
            assert!(cut.code == 3 && cut.err.contains("truncated"), "{prefix}: {cut:?}");
        }
    }
    std::fs::write(&file, gzip(format!("{{\"event\":\"{}\"}}", "x".repeat(9 << 20)).as_bytes())).expect("it is writable");
    let large = cluster.run(&["journal", "import", path]);
    assert!(large.code == 3 && large.err.contains("line 1: the record is longer than"), "{large:?}");

    let url = format!("http://{}/", cluster.endpoints.split(',').next().expect("there is a node"));
    let listed = |bound: &str, date: &str| {
        let line = ["--endpoints", &format!("{url},"), "-o", "json", "snapshot", "ls", "snapshot-0-a", bound, date];
        cluster.run(&line).json().as_array().expect("a list").len()
    };
    assert_eq!([listed("--until", "1970-01-01"), listed("--since", "1970-01-01"), listed("--since", "1970-01-02")], [1, 1, 0]);
    assert!(cluster.run(&["journal", "read", "journal-0-a", "--from-node", &url]).ok().contains("Zoë"));
}

#[test]
fn every_event_of_an_array_on_one_line_is_stored() {
    let cluster = Cluster::start();
    let event = |index: u64| json!({"persistence_id": (index % 50).to_string(), "sequence_number": index / 50 + 1, "event": 0});
    let array = (0..2_000).map(event).collect::<Value>().to_string();
    let imported = cluster.run_with_input(&["-o", "json", "journal", "import", "-"], array.as_bytes()).json();
    assert_eq!(imported["events"], 2_000);
    assert_eq!(cluster.run(&["journal", "export"]).ok().lines().count(), 2_000);
}

/// Runs a command in `dir`, with `dir/home` as the home directory and `settings` as the file `~/node.toml`.
fn run_in(dir: &Path, settings: &[u8], arguments: &[&str], variables: &[(&str, &str)]) -> RunResult {
    let home = dir.join("home");
    std::fs::create_dir_all(&home).expect("the directory is writable");
    std::fs::write(home.join("node.toml"), settings).expect("the directory is writable");
    let mut command = cairn();
    command.current_dir(dir).env("HOME", home).env("CAIRN_CONFIG", "~/node.toml").envs(variables.iter().copied());
    command.args(arguments).output().expect("the binary runs").into()
}

const CHECK: &[&str] = &["config", "check", "-o", "json"];
const START: &[&str] = &["node", "--stop-with-parent"];

fn value_of(checked: RunResult, key: &str) -> Value {
    let all = checked.json();
    all.as_array().expect("a list").iter().find(|each| each["key"] == key).expect("every key is listed")["value"].clone()
}

#[test]
fn every_size_and_duration_takes_a_unit_in_any_encoding() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut with_units = String::new();
    let mut comment = String::new();
    let default = crate::support::run(&["config", "default"]).ok();
    for line in default.lines() {
        // The comments give the unit independently of the key's name.
        let unit = [("in bytes", "B"), ("in milliseconds", "ms")].into_iter().find(|(words, _)| comment.contains(words));
        with_units += &match (line.split_once(" = ").filter(|_| !line.starts_with('#')), unit) {
            (Some((key, value)), Some((_, unit))) => format!("{key} = '{value} {unit}'\n"),
            _ => format!("{line}\n"),
        };
        comment = line.strip_prefix('#').map_or_else(String::new, |more| comment + more);
    }
    assert!(with_units.matches(" B'").count() >= 10 && with_units.matches(" ms'").count() >= 10, "{with_units}");
    let variables =
        [("CAIRN_CLUSTER__ID", "0193ab5c-7b8e-7c3d-9d5f-6a1b2c3d4e5f"), ("CAIRN_CLUSTER__JOIN", "TRUE"), ("CAIRN_DATA_DIR", "a")];
    let check = |settings: &[u8]| run_in(dir.path(), settings, CHECK, &variables).json();
    let expected = check(default.as_bytes());
    for settings in [utf16(&with_units), format!("\u{feff}{with_units}").into()] {
        assert_eq!(check(&settings), expected);
    }
}

#[test]
fn data_dir_is_shown_as_an_absolute_path_and_existing_data_is_kept() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path().canonicalize().expect("it exists");
    let run = |data_dir: &str, line| run_in(&dir, format!("data_dir = '{data_dir}'{SETTINGS}").as_bytes(), line, &[]);
    for (written, meant) in [("data", "data"), ("~/data", "home/data")] {
        assert_eq!(value_of(run(written, CHECK), "data_dir"), json!(dir.join(meant)));
        let started = run(written, START);
        assert!(started.code == 0 && started.err.contains(&*dir.join(meant).to_string_lossy()), "{started:?}");
        assert!(dir.join(meant).is_dir() && !dir.join("~").exists());
    }
    assert_eq!(run("~other/data", CHECK).code, 3);
    std::fs::create_dir(dir.join("~")).expect("the directory is writable");
    std::fs::rename(dir.join("data"), dir.join("~/data")).expect("the directory is writable");
    let kept = run("~/data", CHECK);
    assert!(kept.err.contains("already holds data") && run("~/data", START).err.contains("already holds data"), "{kept:?}");
    assert_eq!(value_of(kept, "data_dir"), json!(dir.join("~/data")));
}

#[test]
fn misspelled_variable_stops_a_node_and_an_unrelated_one_does_not() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for line in [CHECK, START] {
        let run = |name| run_in(dir.path(), SETTINGS.as_bytes(), &[line, &["--in-memory"]].concat(), &[(name, "1")]);
        let (misspelled, unrelated) = (run("CAIRN_NODE_ID"), run("CAIRN_VERSION"));
        assert!(misspelled.code == 3 && misspelled.err.contains("did you mean `CAIRN_NODE__ID`"), "{misspelled:?}");
        assert!(unrelated.code == 0 && unrelated.err.contains("CAIRN_VERSION: ignored"), "{unrelated:?}");
    }
}
