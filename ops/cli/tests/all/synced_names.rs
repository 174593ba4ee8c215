//! A name survives a power cut only once its folder is synced. No test cuts the power of a real disk, and a killed process leaves its page
//! cache: so this one reads the system calls of a node and of an export, and keeps the names that are not safe yet.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{Cluster, traces_or_skips};

/// One call that has succeeded, as `strace -f -y` writes it: `7 fsync(3</a>) = 0`, `7 rename("/a/b", "/a/c") = 0`.
struct Call<'a> {
    thread: &'a str,
    text: &'a str,
}

impl Call<'_> {
    fn is(&self, name: &str) -> bool {
        self.text.starts_with(name)
    }

    /// The paths that it was given.
    fn paths(&self) -> Vec<PathBuf> {
        self.text.split('"').skip(1).step_by(2).map(PathBuf::from).collect()
    }

    /// What its descriptor stands for.
    fn file(&self) -> &Path {
        Path::new(self.text.split(['<', '>']).nth(1).expect("descriptors are named"))
    }
}

/// The arguments of `strace` for the calls that give names, and sync them.
fn tracing_into(file: &Path) -> [&str; 9] {
    let calls = "trace=fsync,openat,/^(rename|mkdir)";
    ["-f", "-qq", "-y", "-e", calls, "-e", "status=successful", "-o", file.to_str().expect("it is text")]
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "segment")
}

/// Names whose folder was not synced since they were given, with the threads that gave them; and how many there were of two kinds.
#[derive(Default)]
struct Names<'a> {
    unsynced: BTreeMap<PathBuf, &'a str>,
    segments_named: usize,
    files_of_values: usize,
}

impl<'a> Names<'a> {
    /// Those that a trace leaves within a folder.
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
                    self.switch(to.parent().expect("it is in a table"), call.thread);
                }
                self.unsynced.insert(to.clone(), call.thread);
            }
            [made] if call.is("mkdir") || call.text.contains("O_CREAT") => {
                self.files_of_values += usize::from(made.parent().is_some_and(|folder| folder.ends_with("blobs")));
                self.unsynced.insert(made.clone(), call.thread);
            }
            [opened] if is_segment(opened) => {
                assert!(!self.unsynced.contains_key(opened), "{} is used before its name is safe", opened.display());
            }
            _ => {}
        }
    }

    /// A table switches to a version that names what this thread has written into it.
    fn switch(&self, table: &Path, thread: &str) {
        let is_named = |(name, by): &(&PathBuf, &&str)| **by == thread && name.starts_with(table) && *name != table;
        let lost: Vec<_> = self.unsynced.iter().filter(is_named).collect();
        assert!(lost.is_empty(), "a version names files that a power cut may take: {lost:?}");
    }
}

#[test]
fn no_segment_is_written_and_no_version_of_a_table_begins_before_the_names_of_its_files_are_synced() {
    if !traces_or_skips() {
        return;
    }
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path().canonicalize().expect("it is there").join("cluster");
    let mut cluster = Cluster::at_rest(&dir, &Cluster::lay_out(&dir, &["--nodes", "1"]), 1);
    // It is born anew, so that the making of everything is traced.
    std::fs::remove_dir_all(dir.join("node-1")).expect("it has a data directory");
    let trace = dir.join("trace");
    // The tracer stands aside, so that it is the node that is stopped.
    cluster.start_node_under(1, &[&["strace", "-D"][..], &tracing_into(&trace)].concat());
    cluster.ready();
    // So large that it is kept apart from its key, by the flush of the stop.
    cluster.run(&["journal", "append", "account", &"x".repeat(2_000)]).ok();
    assert_eq!(cluster.stop_node(1), Some(0));

    let trace = std::fs::read_to_string(&trace).expect("it was traced");
    let mut names = Names::within(&dir, &trace);
    assert!(names.segments_named > 0 && names.files_of_values > 0, "nothing was seen in:\n{trace}");
    // The next segment may be in the making, which nothing relies on.
    names.unsynced.retain(|name, _| name.extension().is_none_or(|extension| extension != "preparing"));
    assert!(names.unsynced.is_empty(), "a node that has stopped leaves names that are not safe: {:?}", names.unsynced);
}

#[test]
fn an_export_ends_when_its_name_is_synced() {
    if !traces_or_skips() {
        return;
    }
    let (cluster, temporary) = (Cluster::start(), tempfile::tempdir().expect("a temporary directory"));
    let dir = temporary.path().canonicalize().expect("it is there");
    let (trace, file) = (dir.join("trace"), dir.join("events.jsonl"));
    let mut export = Command::new("strace");
    export.args(tracing_into(&trace)).args([env!("CARGO_BIN_EXE_cairn"), "journal", "export", "--endpoints", &cluster.endpoints]);
    assert!(export.arg(&file).output().expect("it runs").status.success());
    let trace = std::fs::read_to_string(&trace).expect("it was traced");
    assert!(trace.contains("events.jsonl") && Names::within(&dir, &trace).unsynced.is_empty(), "{trace}");
}
