//! The archive fixture: it restores as it is, and is refused once corrupt.
//!
//! Every later release must read the fixture, so it is never regenerated. `ops/backup/testdata/README.md` lists its contents.

use std::path::{Path, PathBuf};

use crate::ClusterDir;
use crate::backup::{Archive, refused, text};
use crate::one_address::texts;
use crate::support::{Cluster, run};

fn fixture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../backup/testdata/archive-v1")
}

/// A restore records itself in its archive, so no test restores the fixture itself.
pub fn copy_of_fixture(root: &ClusterDir) -> PathBuf {
    let copy = root.cluster().with_file_name("fixture");
    assert!(std::process::Command::new("cp").arg("-r").args([&fixture(), &copy]).status().expect("cp runs").success());
    copy
}

/// The names of the fixture's objects.
fn objects() -> Vec<String> {
    let mut names = vec!["cairn-archive".to_owned()];
    for folder in ["bases", "increments"] {
        let files = fixture().join(folder).read_dir().expect("lists");
        names.extend(files.map(|file| format!("{folder}/{}", file.expect("lists").file_name().display())));
    }
    names.sort();
    names
}

#[test]
fn archive_of_version_1_restores() {
    let root = ClusterDir::new();
    let dir = root.cluster();
    let cluster = Cluster::not_started(&dir, &Cluster::create(&dir, &["--nodes", "1"]), 1);
    let archive = Archive::in_directory(&copy_of_fixture(&root));
    let listed = archive.run(&["-o", "json", "backup", "ls", "--from"]).json();
    assert_eq!((&listed["shards"], listed["points"].as_array().map(Vec::len)), (&2.into(), Some(2)), "{listed}");
    let read = |id| texts(&cluster.run(&["-o", "json", "journal", "read", id]).ok());

    let oldest = archive.restore(&cluster, "oldest", &["--at", listed["oldest"]["time"].as_str().expect("a time")]);
    assert_eq!([read("account-1"), read("account-2")].concat(), ["opened", "deposited", "opened"]);
    drop(oldest);
    let _newest = archive.restore(&cluster, "newest", &[]);
    assert_eq!([read("account-1"), read("account-2")].concat(), ["deposited", "withdrew", "opened", "closed"]);
    assert_eq!(
        [cluster.run(&["snapshot", "load", "account-1"]).ok(), cluster.run(&["snapshot", "load", "account-2"]).ok()],
        ["one", "two"]
    );
}

#[test]
fn flipped_bit_or_truncation_in_any_object_fails_verify_and_restore() {
    let root = ClusterDir::new();
    let (dir, objects) = (root.cluster(), objects());
    Cluster::create(&dir, &["--nodes", "1"]);
    let (copy, config) = (dir.join("archive"), dir.join("node-1.toml"));
    for name in &objects {
        std::fs::create_dir_all(copy.join(name).parent().expect("a folder")).expect("the directory is writable");
        std::fs::copy(fixture().join(name), copy.join(name)).expect("the directory is writable");
    }
    assert_eq!(objects.len(), 5, "the header, a base of each shard and two increments");
    let archive = Archive::in_directory(&copy);
    let target = dir.join("restored");
    for name in &objects {
        let intact = std::fs::read(copy.join(name)).expect("reads");
        let flipped = |at: usize| [&intact[..at], &[intact[at] ^ 4], &intact[at + 1..]].concat();
        for corrupt in [flipped(20), flipped(intact.len() - 9), intact[..intact.len() - 1].to_vec(), Vec::new()] {
            std::fs::write(copy.join(name), corrupt).expect("the directory is writable");
            refused(archive.run(&["backup", "verify", "--from"]), 8, name);
            refused(archive.run(&["restore", "--data-dir", text(&target), "--from"]), 8, name);
            if target.exists() {
                refused(run(&["node", "--config", text(&config), "--data-dir", text(&target)]), 3, "run `cairn restore` again");
                std::fs::remove_dir_all(&target).expect("it exists");
            }
        }
        std::fs::write(copy.join(name), intact).expect("the directory is writable");
    }
    archive.run(&["backup", "verify", "--deep", "--from"]).ok();
    refused(archive.run(&["restore", "--data-dir", text(&dir), "--from"]), 3, "is not empty");
    refused(Archive::in_directory(&dir).run(&["backup", "ls", "--from"]), 7, "no archive");
}
