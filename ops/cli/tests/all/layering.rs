//! Checks the order of crates and modules in ARCHITECTURE.md against the code, and the pinned versions against the lock file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

const ARCHITECTURE: &str = include_str!("../../../../ARCHITECTURE.md");

/// Libraries that only one workspace crate may depend on.
const ONE_IMPORTER: &[(&str, &str)] = &[
    ("openraft", "cairn-raft"),
    ("openraft-rt-tokio", "cairn-raft"),
    ("fjall", "cairn-storage"),
    ("lsm-tree", "cairn-storage"),
    ("turmoil", "cairn-simulation"),
    ("kameo", "cairn-kameo"),
    ("ractor", "cairn-ractor"),
];

/// The state machine must not depend on anything that provides async, randomness or I/O.
const NEVER_IN_MACHINE: &[&str] = &["tokio", "futures", "rand", "tonic", "async-trait"];

/// The workspace crates that the table allows as normal dependencies of each crate.
fn may_import() -> BTreeMap<&'static str, BTreeSet<String>> {
    let rows = ARCHITECTURE.lines().filter_map(|line| line.split_once(" imports: "));
    let row = |(row, imported): (&'static str, &'static str)| {
        let name = row.split_whitespace().next().expect("a row begins with its crate");
        let ours = imported.split(", ").filter(|name| *name != "none of ours");
        (name, ours.map(|name| format!("cairn-{name}")).collect())
    };
    rows.map(row).collect()
}

/// The dependencies of each workspace member, by name.
fn dependencies() -> BTreeMap<String, Vec<serde_json::Value>> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo runs: it runs this test");
    assert!(output.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&output.stderr));
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).expect("cargo metadata prints JSON");
    let packages = metadata["packages"].as_array().expect("packages is a list");
    let of = |package: &serde_json::Value| package["dependencies"].as_array().expect("dependencies is a list").clone();
    packages.iter().map(|package| (text(&package["name"]), of(package))).collect()
}

/// The names of each workspace member's normal dependencies, by its name.
fn normal_dependencies() -> BTreeMap<String, BTreeSet<String>> {
    let names = |dependencies: Vec<serde_json::Value>| {
        dependencies
            .iter()
            .filter(|dependency| dependency["kind"].is_null())
            .map(|dependency| text(&dependency["name"]))
            .collect()
    };
    dependencies().into_iter().map(|(name, dependencies)| (name, names(dependencies))).collect()
}

fn text(value: &serde_json::Value) -> String {
    value.as_str().expect("a name is text").to_owned()
}

#[test]
fn every_crate_imports_only_what_the_table_allows() {
    let (may_import, found) = (may_import(), normal_dependencies());
    let members: BTreeSet<&str> = found.keys().map(String::as_str).collect();
    assert!(may_import.keys().copied().eq(members.iter().copied()), "the table has a row for each of {members:?}, and no other");
    for (name, allowed) in &may_import {
        let ours = found[*name].iter().filter(|dependency| members.contains(dependency.as_str()));
        let excess: Vec<_> = ours.filter(|dependency| !allowed.contains(*dependency)).collect();
        assert!(excess.is_empty(), "{name} may not import {excess:?}");
    }
}

/// The code of a module, without comments and unit tests.
fn product_code(path: &Path) -> String {
    if path.file_stem().is_some_and(|name| name == "tests") {
        String::new()
    } else if let Ok(entries) = path.read_dir() {
        entries.map(|entry| product_code(&entry.expect("an entry").path())).collect()
    } else if let (Some("rs"), Ok(text)) = (path.extension().and_then(|text| text.to_str()), std::fs::read_to_string(path)) {
        let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
        lines.flat_map(|line| [line.split("//").next().unwrap_or_default(), "\n"]).collect()
    } else {
        String::new()
    }
}

#[test]
fn modules_import_only_from_lower_layers() {
    for source in ["node/src", "client/src"] {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(source);
        let rows =
            ARCHITECTURE.lines().filter_map(|line| line.strip_prefix("    ")?.strip_prefix(source)?.trim().split_once("  "));
        let mut lower = BTreeSet::new();
        for (layer, _) in rows {
            for module in layer.split(", ") {
                let root = product_code(&dir.join(module).with_extension("rs"));
                let code = root.replace("super::", "crate::") + &product_code(&dir.join(module));
                assert!(!code.contains("super::super::"), "{source}/{module} hides an import from this test: use `crate::`");
                for path in code.split("crate::").skip(1) {
                    let imported =
                        path.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next().unwrap_or_default();
                    assert!(
                        imported == module || lower.contains(imported),
                        "{source}/{module} may not import `crate::{imported}`"
                    );
                }
            }
            lower.extend(layer.split(", ").map(str::to_owned));
        }
        let entries = dir.read_dir().expect("the sources exist").map(|entry| entry.expect("an entry").path());
        let found = entries.filter_map(|path| Some(path.file_stem()?.to_str()?.to_owned())).filter(|name| name != "lib");
        assert_eq!(found.collect::<BTreeSet<_>>(), lower, "ARCHITECTURE.md lists every module of {source}");
    }
}

#[test]
fn each_engine_is_imported_by_one_crate() {
    for (name, dependencies) in normal_dependencies() {
        for (library, owner) in ONE_IMPORTER {
            assert!(
                name == *owner || !dependencies.contains(*library),
                "{name} imports {library}, which only {owner} may import"
            );
        }
    }
}

#[test]
fn state_machine_imports_nothing_asynchronous() {
    let found = normal_dependencies();
    let excess: Vec<_> = NEVER_IN_MACHINE.iter().filter(|name| found["cairn-machine"].contains(**name)).collect();
    assert!(excess.is_empty(), "cairn-machine may not import {excess:?}");
}

#[test]
fn raft_and_storage_engine_crates_are_pinned_to_exact_versions() {
    let (dependencies, lock) = (dependencies(), include_str!("../../../../Cargo.lock"));
    let lock: toml::Table = toml::from_str(lock).expect("a lock file is TOML");
    let packages = lock["package"].as_array().expect("package is a list");
    let resolved = packages.iter().map(|package| ["name", "version"].map(|key| package[key].as_str().expect("it is text")));
    for (importer, prefix) in [("cairn-raft", "openraft"), ("cairn-storage", "fjall"), ("cairn-storage", "lsm-tree")] {
        let required: BTreeSet<(String, String)> =
            dependencies[importer].iter().map(|dependency| (text(&dependency["name"]), text(&dependency["req"]))).collect();
        let parts: Vec<_> = resolved.clone().filter(|[name, _]| name.starts_with(prefix)).collect();
        assert!(!parts.is_empty(), "{prefix} is in the lock file");
        for [name, version] in parts {
            assert!(required.contains(&(name.to_owned(), format!("={version}"))), "{importer} requires {name} with ={version}");
        }
    }
}
