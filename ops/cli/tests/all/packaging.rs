//! What goes into packages: the crates' files, shell completions and man pages. `ops/deploy/check-packages` builds the packages.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::support::{RunResult, run};

fn cargo(arguments: &[&str]) -> RunResult {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(arguments).arg("--offline").current_dir(env!("CARGO_MANIFEST_DIR")).output().expect("cargo runs").into()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("it is text")
}

/// The metadata of the crates that may go to a registry.
fn published_crates() -> Vec<Value> {
    let metadata = cargo(&["metadata", "--format-version", "1", "--no-deps"]).json();
    let mut crates = metadata["packages"].as_array().expect("packages is a list").clone();
    crates.retain(|package| package["publish"].is_null());
    assert!(crates.iter().any(|package| package["name"] == "cairn"));
    crates
}

/// The literal paths that a source file includes.
fn included_paths(source: &str) -> impl Iterator<Item = &str> {
    let starts = ["include!(", "include_str!(", "include_bytes!(", "#[path ="].into_iter();
    let after = starts.flat_map(|start| source.split(start).skip(1));
    after.filter_map(|rest| rest.trim_start().strip_prefix('"')?.split('"').next())
}

/// Resolves `..` without following links, as in an unpacked crate. `None` if the path leaves the crate.
fn within_crate(path: &Path) -> Option<PathBuf> {
    path.components().try_fold(PathBuf::new(), |mut resolved, part| match part {
        Component::ParentDir => resolved.pop().then_some(resolved),
        _ => Some(resolved.join(part)),
    })
}

#[test]
fn dependencies_between_crates_name_the_current_version() {
    for package in published_crates() {
        let dependencies = package["dependencies"].as_array().expect("dependencies is a list");
        // `cargo package` drops a dev-dependency without a version, such as the unpublished test kit.
        let is_dropped = |dependency: &Value| dependency["kind"] == "dev" && dependency["name"] == "cairn-testkit";
        for dependency in dependencies.iter().filter(|dependency| dependency["path"].is_string() && !is_dropped(dependency)) {
            let expected = concat!("^", env!("CARGO_PKG_VERSION"));
            assert_eq!(dependency["req"], expected, "{} depends on {}", package["name"], dependency["name"]);
        }
    }
}

#[test]
fn each_crate_packages_its_license_and_every_file_that_it_includes() {
    let mut checked = 0;
    for package in published_crates() {
        let name = text(&package["name"]);
        let root = Path::new(text(&package["manifest_path"])).parent().expect("a manifest is in a directory");
        let listed = cargo(&["package", "--list", "--allow-dirty", "--exclude-lockfile", "--package", name]).ok();
        let files: BTreeSet<_> = listed.lines().map(Path::new).collect();
        assert!(files.contains(Path::new("LICENSE")), "{name} has no LICENSE");
        for file in files.iter().filter(|file| file.extension().is_some_and(|extension| extension == "rs")) {
            let source = std::fs::read_to_string(root.join(file)).expect("a source file");
            for included in included_paths(&source) {
                let is_packaged = within_crate(&file.with_file_name(included)).is_some_and(|path| files.contains(&*path));
                assert!(is_packaged, "{name}: {file:?} includes {included}, which is not packaged; link to it from the crate");
                checked += 1;
            }
        }
    }
    assert!(checked >= 10, "only {checked} included files were found");
}

/// Whether a pattern of `.dockerignore` matches a path or one of its parents.
fn matches(pattern: &[&str], path: &[&str]) -> bool {
    match (pattern, path) {
        ([], _) => true,
        (["**", rest @ ..], _) => (0..=path.len()).any(|skipped| matches(rest, &path[skipped..])),
        ([first, rest @ ..], [name, below @ ..]) => {
            assert!(*first == "*" || !first.contains(['*', '?', '[']), "this test cannot evaluate {first}");
            (*first == "*" || first == name) && matches(rest, below)
        }
        (_, []) => false,
    }
}

/// The last line that matches decides.
fn is_in_build_context(ignore_file: &str, path: &Path) -> bool {
    let path: Vec<_> = path.iter().map(|name| name.to_str().expect("a name is text")).collect();
    let mut lines = ignore_file.lines().rev().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let deciding = lines.find(|line| matches(&Vec::from_iter(line.trim_start_matches('!').split('/')), &path));
    deciding.is_none_or(|line| line.starts_with('!'))
}

#[test]
fn build_context_of_the_image_has_every_file_of_the_build_and_no_local_data() {
    let metadata = cargo(&["metadata", "--format-version", "1", "--no-deps"]).json();
    let root = Path::new(text(&metadata["workspace_root"])).canonicalize().expect("it exists");
    let mut needed =
        Vec::from(["Cargo.toml", "Cargo.lock", ".cargo/config.toml", ".cargo/rustc-wrapper"].map(|name| root.join(name)));
    for package in metadata["packages"].as_array().expect("packages is a list") {
        // Cargo loads every member of the workspace, also those that it does not build.
        let manifest = Path::new(text(&package["manifest_path"])).canonicalize().expect("it exists");
        let targets = package["targets"].as_array().expect("targets is a list");
        needed.extend(targets.iter().map(|target| Path::new(text(&target["src_path"])).canonicalize().expect("it exists")));
        if package["publish"].is_null() {
            let listed =
                cargo(&["package", "--list", "--allow-dirty", "--exclude-lockfile", "--package", text(&package["name"])]);
            needed.extend(listed.ok().lines().map(|file| manifest.with_file_name(file)).filter(|file| file.exists()));
        }
        needed.push(manifest);
    }
    let ignore_file = std::fs::read_to_string(root.join(".dockerignore")).expect("it exists");
    assert!(needed.contains(&root.join("ops/backup/src/target/directory.rs")));
    // A link needs its target too.
    for file in needed.iter().flat_map(|file| [file.clone(), file.canonicalize().expect("it exists")]) {
        let file = file.strip_prefix(&root).expect("it is in the workspace");
        assert!(is_in_build_context(&ignore_file, file), ".dockerignore drops {}", file.display());
    }
    assert!(!is_in_build_context("**/target", Path::new("ops/backup/src/target/directory.rs")));
    for local in ["target/debug/cairn", "ops/bench/peers/target/x", "ops/deploy/.env", "certs/ca.key"] {
        assert!(!is_in_build_context(&ignore_file, Path::new(local)), "{local}");
    }
}

#[test]
fn bash_completes_commands_and_flags() {
    let script = run(&["completions", "bash"]).ok();
    let dir = tempfile::tempdir().expect("a temporary directory");
    std::fs::write(dir.path().join("script"), script).expect("the directory is writable");
    let complete = |line: &str| {
        let call = r#"source ./script; COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1))
            _cairn cairn "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"; echo "${COMPREPLY[@]}""#;
        let output = Command::new("bash").args(["-c", call, "bash"]).args(line.split(' ')).current_dir(&dir).output();
        RunResult::from(output.expect("bash runs")).ok().trim().to_owned()
    };
    assert_eq!(complete("cairn jour"), "journal");
    assert_eq!(complete("cairn cluster status --che"), "--check");
    assert_eq!(complete("cairn man"), "", "hidden commands are not offered");
}

#[test]
fn completions_are_printed_for_known_shells_only() {
    for shell in ["zsh", "fish", "elvish", "powershell"] {
        assert!(run(&["completions", shell]).ok().contains("transfer-leader"), "{shell}");
    }
    let unknown = run(&["completions", "csh"]);
    assert!(unknown.code == 2 && unknown.err.contains("bash"), "{unknown:?}");
}

#[test]
fn every_command_that_a_man_page_refers_to_has_a_page() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    run(&["man-pages", dir.path().to_str().expect("a temporary path is text")]).ok();
    let page = |name: &str| {
        let roff = std::fs::read_to_string(dir.path().join(format!("{name}.1")));
        roff.unwrap_or_else(|error| panic!("{name}: {error}")).replace("\\-", "-")
    };
    let mut pending = vec!["cairn".to_owned()];
    while let Some(name) = pending.pop() {
        pending.extend(page(&name).lines().filter_map(|line| line.strip_suffix("(1)")).map(str::to_owned));
    }
    for expected in ["cairn-journal(1)", "--token-file", "Exit codes"] {
        assert!(page("cairn").contains(expected), "{expected}");
    }
    assert!(page("cairn-cluster-status").contains("--check"));
}
