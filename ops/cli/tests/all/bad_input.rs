//! Huge and endless input gets a short error.

use std::fs;

use crate::support::{Cluster, RunResult, cairn, closed_address};

#[track_caller]
fn assert_brief(ended: &RunResult, expected: &str) {
    let is_brief = ended.err.lines().count() <= 11 && ended.err.len() < 5_000;
    assert!(ended.code == 3 && is_brief && ended.err.contains(expected), "{expected}: {}: {:.6000}", ended.code, ended.err);
}

#[test]
fn errors_of_a_settings_file_are_few_and_short() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let many = |line: fn(u32) -> String| (1..=10_000).map(line).collect::<String>();
    let long = "x.".repeat(400_000);
    for (text, expected) in [
        (many(|number| format!("key_{number} = 1\n")), "more problems"),
        (many(|number| format!("key_{number} = TRUE\n")), "more problems"),
        (many(|_| "[[cluster.founders]]\nnode_id = 0\npeer_address = ''\nclient_address = ''\n".to_owned()), "more problems"),
        (many(|_| "= =\n".to_owned()), ":1: "),
        (format!("'{long}' = 1"), "unknown key"),
        (format!("insecure = '{long}'"), "insecure: "),
        (format!("listen.client = '{long}'"), "listen.client: "),
    ] {
        fs::write(file.path(), text).expect("the file is writable");
        let ended = cairn().args(["config", "check", "--config"]).arg(file.path()).output().expect("the binary runs");
        assert_brief(&ended.into(), expected);
    }
}

#[test]
fn import_quotes_only_the_ends_of_a_long_name_or_value() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(temporary.path(), &["--nodes", "1"]);
    let long = "x".repeat(7 << 20);
    for (record, expected) in [
        (format!(r#"{{"{long}":1}}"#), "expected one of `persistence_id`"),
        (format!(r#"{{"metadata":{{"{long}":1}}}}"#), "expected one of `serializer_id`"),
        (format!(r#"{{"metadata":"{long}"}}"#), "metadata: invalid type"),
    ] {
        for what in ["journal", "snapshot"] {
            let ended = cluster.run_with_input(&[what, "import", "-"], record.as_bytes());
            assert_brief(&ended, expected);
            assert!(ended.err.len() < 700, "{}", ended.err);
        }
    }
}

#[test]
fn every_small_file_is_read_with_a_bound() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path();
    fs::create_dir(dir.join("cairn")).expect("the directory is writable");
    for name in ["ca.key", "cluster.json", "cairn/contexts.toml"] {
        std::os::unix::fs::symlink("/dev/zero", dir.join(name)).expect("the directory is writable");
    }
    fs::File::create(dir.join("huge")).and_then(|file| file.set_len(1 << 30)).expect("the directory is writable");
    let client = format!("journal ls --endpoints {}", closed_address());
    let check = "config check --in-memory --join --set cluster.id=3f1c0f0e-6a3e-4d5b-9b3c-1f6f0f1d2c3b";
    for line in [
        format!("{client} --tls-ca /dev/zero"),
        format!("{client} --tls-cert /dev/zero --tls-key /dev/zero"),
        format!("{client} --allow-plaintext-token --token-file /dev/zero"),
        format!("{check} --config /dev/zero"),
        format!("{check} --set auth.cluster_secret_file=huge"),
        format!("{check} --set auth.file=huge --set cluster.secret=known-to-this-test-alone"),
        format!("{check} --set tls.cert_file=huge --set tls.key_file=huge"),
        "certs client app --dir .".to_owned(),
        "context ls".to_owned(),
        "dev --free-ports --dir .".to_owned(),
    ] {
        let ended = cairn().current_dir(dir).env("XDG_CONFIG_HOME", dir).args(line.split(' ')).output();
        let ended = RunResult::from(ended.expect("the binary runs"));
        assert!(ended.code != 0 && ended.err.contains("is longer than"), "{line}: {ended:?}");
    }
}
