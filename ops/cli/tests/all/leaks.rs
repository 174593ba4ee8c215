//! What must not get out: data through the permissions of files, and secrets or control characters through output.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{Cluster, RunResult, cairn, wait_for, without_settings};

/// A C1 control, an override of the writing direction, DEL and ESC.
const UNSAFE: [char; 4] = ['\u{9b}', '\u{202e}', '\u{7f}', '\u{1b}'];

/// The binary, with a umask that hides nothing.
fn without_umask() -> Command {
    let mut command = without_settings("sh");
    command.args(["-c", "umask 0; exec \"$@\"", "sh", env!("CARGO_BIN_EXE_cairn")]);
    command
}

fn all_below(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.expect("it is readable").path());
    paths.flat_map(|path| all_below(&path).into_iter().chain([path])).collect()
}

#[test]
fn every_file_and_directory_is_private_whatever_the_umask() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path();
    let cluster = Cluster::dev_with(without_umask(), &dir.join("cluster"), &["--nodes", "1"]);
    cluster.run_with_input(&["snapshot", "save", "a", "0", "-"], &[7; 4096]).ok();
    fs::write(dir.join("replaced"), "").expect("the directory is writable");
    fs::set_permissions(dir.join("replaced"), fs::Permissions::from_mode(0o666)).expect("the file is ours");
    for line in [
        "journal append a one",
        "journal export events",
        "journal export replaced",
        "snapshot export snapshots",
        "snapshot load a state",
        "backup create --to archive",
        "restore --from archive --data-dir restored",
        "certs ca",
        "certs client app",
        "auth token app --token-file token",
        "context add local",
    ] {
        let mut command = without_umask();
        command.current_dir(dir).env("CAIRN_ENDPOINTS", &cluster.endpoints).env("XDG_CONFIG_HOME", dir.join("config"));
        RunResult::from(command.args(line.split(' ')).output().expect("the binary runs")).ok();
    }
    assert_eq!(cluster.stop(), 0);
    let mut all = all_below(dir);
    assert!(all.iter().any(|path| path.parent().is_some_and(|dir| dir.ends_with("blobs"))), "the state store has files");
    all.retain(|path| path.metadata().expect("it exists").mode() & 0o077 != 0);
    all.sort();
    assert_eq!(all, ["certs/app.crt", "certs/ca.crt"].map(|public| dir.join(public)));
}

#[test]
fn control_characters_are_escaped_in_all_output_and_survive_an_export() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let [from, to] = ["from", "to"].map(|name| Cluster::dev(&temporary.path().join(name), &["--nodes", "1"]));
    // JSON allows the first three in a string.
    let (text, in_json) = (format!("x{}", String::from_iter(UNSAFE)), String::from_iter(&UNSAFE[..3]));
    from.run(&["journal", "append", &text, &text, "--tag", &text, "--manifest", &text, "--adapter-manifest", &text]).ok();
    from.run_with_input(&["snapshot", "save", &text, "1", "-", "--manifest", &text], text.as_bytes()).ok();
    let free_form = format!(r#"{{"persistence_id":"free","sequence_number":1,"event":"{in_json}"}}"#);
    from.run_with_input(&["journal", "import", "-"], free_form.as_bytes()).ok();
    let missing = format!("{text}/missing");
    for arguments in [
        &["journal", "export"][..],
        &["snapshot", "export"],
        &["journal", "ls"],
        &["journal", "query"],
        &["journal", "read", &text],
        &["journal", "read", "free"],
        &["journal", "highest", &text],
        &["snapshot", "ls", &text],
        &["snapshot", "show", &text],
        &["journal", "import", &missing],
        &["journal", "export", &missing],
        &["journal", "ls", "--limit", &text],
        &["config", "check", "--set", &format!("{text}=1")],
        &[&text],
    ] {
        for format in ["table", "json"] {
            let RunResult { out, err, .. } = from.run(&[&["-o", format], arguments].concat());
            let printed = out + &err;
            assert!(!printed.is_empty() && !printed.contains(UNSAFE), "{arguments:?}: {printed:?}");
        }
    }
    if let Some(shown) = from.run_on_terminal(&["snapshot", "load", &text]) {
        assert!(shown.out.contains("\\u{202e}") && !shown.out.contains(&UNSAFE[..3]), "{shown:?}");
    }
    for what in ["journal", "snapshot"] {
        to.run_with_input(&[what, "import", "-"], from.run(&[what, "export"]).ok().as_bytes()).ok();
    }
    assert_eq!(to.run(&["snapshot", "load", &text]).ok(), text);
    for id in [&text, "free"] {
        let payload = |cluster: &Cluster| cluster.run(&["-o", "json", "journal", "read", id]).json()["payload"].clone();
        assert!(payload(&to) == payload(&from) && payload(&to).to_string().contains(&in_json), "{id:?}");
    }
}

#[test]
fn log_escapes_control_characters() {
    for format in ["text", "json"] {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let endpoints = Cluster::create(temporary.path(), &["--nodes", "1"]);
        let mut cluster = Cluster::not_started(temporary.path(), &endpoints, 1);
        let mut node = cairn();
        let dir = temporary.path().join(format!("odd{}", String::from_iter(UNSAFE)));
        node.env("CAIRN_DATA_DIR", dir).env("CAIRN_TELEMETRY__FORMAT", format);
        cluster.start_node_with(1, node);
        let log = wait_for("the directory is logged", || Some(cluster.log(1)).filter(|log| log.contains("odd")));
        assert!(log.contains("202e") && !log.contains(UNSAFE), "{log:?}");
    }
}

#[test]
fn secret_in_the_wrong_place_is_not_printed() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let hex = "5f3c9a71".repeat(8);
    let (token, key) = (format!("cairn_{hex}"), format!("-----BEGIN PRIVATE KEY-----\nMIG/{hex}/x\n-----END PRIVATE KEY-----"));
    let check = "config check --in-memory --join --set cluster.id=3f1c0f0e-6a3e-4d5b-9b3c-1f6f0f1d2c3b";
    let client = format!("journal ls --endpoints {}", crate::support::closed_address());
    for (line, secret) in [
        (format!("{check} --set"), format!("cluster.secret:{hex}")),
        (format!("{check} --set"), format!("cluster={hex}")),
        (format!("{check} --set"), format!("cluster.secrte={hex}")),
        (format!("{check} --set"), format!("auth.cluster_secret_file={hex}")),
        (format!("{check} --set tls.cert_file=ca.crt --set"), format!("tls.key_file={key}")),
        (check.to_owned(), format!("cluster.secret={hex}")),
        (format!("{client} --allow-plaintext-token --token-file"), token.clone()),
        (format!("{client} --tls-cert ca.crt"), format!("--tls-key={key}")),
        ("cluster status".to_owned(), token),
    ] {
        fs::write(temporary.path().join("ca.crt"), "").expect("the directory is writable");
        let ended = cairn().current_dir(temporary.path()).args(line.split(' ')).arg(&secret).output();
        let ended = RunResult::from(ended.expect("the binary runs"));
        assert!([2, 3].contains(&ended.code) && !format!("{ended:?}").contains(&hex[..16]), "{line} {secret}: {ended:?}");
    }
}
