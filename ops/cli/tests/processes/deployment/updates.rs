//! `kubernetes-update`, against a stand-in for `kubectl` that enforces the disruption budget.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::support::{RunResult, without_settings};

/// Each pod is a file with its revision and the number of pauses until it is ready.
const KUBECTL: &str = r#"#!/bin/bash
[[ "$1 $2" == "--namespace orders" ]] || exit 1
shift 2
ready() { grep -l ' 0$' cairn-? | grep -cv "^$1$"; }
case "$*" in
    *metadata.namespace*) echo orders ;;
    *eneration*) echo 2 ;;
    *updateRevision*) echo new ;;
    *spec.replicas*) echo 3 ;;
    *updatedReplicas*) echo "$(grep -l new cairn-? | wc -l) $(ready none)" ;;
    "get poddisruptionbudget cairn") ;;
    "get pods"*"controller-revision-hash!=new") grep -l old cairn-? | sed 's|^|pod/|'; true ;;
    "create --raw /api/v1/namespaces/orders/pods/"*"/eviction --filename -")
        pod=$(basename "${3%/eviction}")
        grep -q "\"kind\":\"Eviction\".*\"$pod\"" || exit 1
        if (($(ready "$pod") < 2)); then
            echo "Error from server (TooManyRequests): Cannot evict pod as it would violate the pod's disruption budget." >&2
            exit 1
        fi
        echo "new $START" >"$pod" ;;
    *) echo "unexpected: $*" >&2; exit 1 ;;
esac
"#;

const SLEEP: &str = r#"#!/bin/bash
for pod in cairn-?; do
    read -r revision pauses <"$pod"
    echo "$revision $((pauses > 0 ? pauses - 1 : 0))" >"$pod"
done
"#;

/// Returns the exit code and the evicted pods. A new pod is ready after `start` pauses.
fn update(pods: [&str; 3], start: u32) -> (i32, Vec<String>) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for (name, text) in [("kubectl", KUBECTL), ("sleep", SLEEP)] {
        fs::write(dir.path().join(name), text).expect("the directory is writable");
        fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(0o700)).expect("the file is ours");
    }
    for (ordinal, pod) in pods.iter().enumerate() {
        fs::write(dir.path().join(format!("cairn-{ordinal}")), format!("{pod}\n")).expect("the directory is writable");
    }
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").expect("it is set"));
    let mut script = without_settings(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/kubernetes-update"));
    script.args(["--namespace", "orders"]).current_dir(dir.path()).env("PATH", path).env("START", start.to_string());
    let ended = RunResult::from(script.output().expect("the script runs"));
    assert!(ended.err.is_empty() || ended.err.starts_with("gave up"), "{ended:?}");
    (ended.code, ended.out.lines().filter_map(|line| line.strip_prefix("evicted cairn-")).map(str::to_owned).collect())
}

#[test]
fn update_never_takes_a_second_pod() {
    let order = |ordinals: &[&str]| ordinals.iter().copied().map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(update(["old 0", "old 0", "old 0"], 3), (0, order(&["0", "1", "2"])));
    assert_eq!(update(["old 0", "old 999", "old 0"], 3), (0, order(&["1", "0", "2"])), "the pod that is down goes first");
    assert_eq!(update(["old 0", "old 0", "old 0"], 999), (1, order(&["0"])), "a broken revision stops the update");
}
