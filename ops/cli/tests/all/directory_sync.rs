//! Directory fsync: a file name survives a power loss only after its directory is synced.
//!
//! Tests cannot cut power, and killing a process keeps the page cache. These tests therefore trace the system calls of a node and
//! of an export, and track the names that are not yet durable.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{Cluster, traces_or_skips};

/// One successful system call as printed by `strace -f -y`: `7 fsync(3</a>) = 0`, `7 rename("/a/b", "/a/c") = 0`.
struct Call<'a> {
    thread: &'a str,
    text: &'a str,
}

impl Call<'_> {
    fn is(&self, name: &str) -> bool {
        self.text.starts_with(name)
    }

    /// The path arguments, each resolved against the directory descriptor before it.
    fn paths(&self) -> Vec<PathBuf> {
        let dirs = self.text.split('"').step_by(2).map(|before| before.rsplit(['<', '>']).nth(1).unwrap_or_default());
        dirs.zip(self.text.split('"').skip(1).step_by(2)).map(|(dir, path)| Path::new(dir).join(path)).collect()
    }

    /// The path of the file descriptor argument.
    fn file(&self) -> &Path {
        Path::new(self.text.split(['<', '>']).nth(1).expect("descriptors are named"))
    }
}

/// `strace` arguments for the calls that create, rename, remove and sync directory entries.
fn tracing_into(file: &Path) -> [&str; 9] {
    let calls = "trace=fsync,openat,/^(rename|mkdir|unlink)";
    ["-f", "-qq", "-y", "-e", calls, "-e", "status=successful", "-o", file.to_str().expect("it is text")]
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "segment")
}

/// Directory entries that are not yet synced, with the thread that created each, plus counts of segments and blob files.
#[derive(Default)]
struct Names<'a> {
    unsynced: BTreeMap<PathBuf, &'a str>,
    segments_named: usize,
    blob_files: usize,
}

impl<'a> Names<'a> {
    /// Replays the calls in `trace` that touch `dir`.
    fn within(dir: &Path, trace: &'a str) -> Self {
        let mut names = Self::default();
        for line in trace.lines().filter(|line| line.contains(dir.to_str().expect("it is text"))) {
            let (thread, text) = line.split_once(' ').expect("a thread, and its call");
            names.follow(&Call { thread, text: text.trim_start() });
        }
        names
    }

    fn follow(&mut self, call: &Call<'a>) {
        match &call.paths()[..] {
            [] => self.unsynced.retain(|name, _| name.parent() != Some(call.file())),
            [from, to] => {
                self.unsynced.remove(from);
                self.segments_named += usize::from(is_segment(to));
                if to.ends_with("current") {
                    self.switch(to.parent().expect("it is in a keyspace"), call.thread);
                }
                self.unsynced.insert(to.clone(), call.thread);
            }
            [removed] if call.is("unlink") => _ = self.unsynced.remove(removed),
            [made] if call.is("mkdir") || call.text.contains("O_CREAT") => {
                self.blob_files += usize::from(made.parent().is_some_and(|folder| folder.ends_with("blobs")));
                self.unsynced.insert(made.clone(), call.thread);
            }
            [opened] if is_segment(opened) => {
                assert!(!self.unsynced.contains_key(opened), "{} is used before its name is durable", opened.display());
            }
            _ => {}
        }
    }

    /// Checks a keyspace's switch to a new version, which references the files that this thread wrote there.
    fn switch(&self, table: &Path, thread: &str) {
        let is_named = |(name, by): &(&PathBuf, &&str)| **by == thread && name.starts_with(table) && *name != table;
        let lost: Vec<_> = self.unsynced.iter().filter(is_named).collect();
        assert!(lost.is_empty(), "a version references files that a power loss could remove: {lost:?}");
    }
}

#[test]
fn file_names_are_synced_before_a_segment_or_keyspace_version_uses_them() {
    if !traces_or_skips() {
        return;
    }
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path().canonicalize().expect("it exists").join("cluster");
    let mut cluster = Cluster::not_started(&dir, &Cluster::create(&dir, &["--nodes", "1"]), 1);
    // Bootstrap again, so that the creation of every file is traced.
    std::fs::remove_dir_all(dir.join("node-1")).expect("it has a data directory");
    let trace = dir.join("trace");
    // `-D` detaches the tracer, so that the signal goes to the node.
    cluster.start_node_under(1, &[&["strace", "-D"][..], &tracing_into(&trace)].concat());
    cluster.ready();
    // Large enough that the flush at shutdown writes it to a blob file.
    cluster.run(&["journal", "append", "account", &"x".repeat(2_000)]).ok();
    assert_eq!(cluster.stop_node(1), Some(0));

    let trace = std::fs::read_to_string(&trace).expect("it was traced");
    let mut names = Names::within(&dir, &trace);
    assert!(names.segments_named > 0 && names.blob_files > 0, "nothing was seen in:\n{trace}");
    // The next segment may still be in preallocation. Nothing depends on it yet.
    names.unsynced.retain(|name, _| name.extension().is_none_or(|extension| extension != "preparing"));
    assert!(names.unsynced.is_empty(), "a stopped node left unsynced names: {:?}", names.unsynced);
}

#[test]
fn export_syncs_its_directory_before_exiting() {
    if !traces_or_skips() {
        return;
    }
    let (cluster, temporary) = (Cluster::start(), tempfile::tempdir().expect("a temporary directory"));
    let dir = temporary.path().canonicalize().expect("it exists");
    let (trace, file) = (dir.join("trace"), dir.join("events.jsonl"));
    let mut export = Command::new("strace");
    export.args(tracing_into(&trace)).args([env!("CARGO_BIN_EXE_cairn"), "journal", "export", "--endpoints", &cluster.endpoints]);
    assert!(export.arg(&file).output().expect("it runs").status.success());
    let trace = std::fs::read_to_string(&trace).expect("it was traced");
    assert!(trace.contains("events.jsonl") && Names::within(&dir, &trace).unsynced.is_empty(), "{trace}");
}
