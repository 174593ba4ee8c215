//! What `cairn cluster status` says about access control.

use std::collections::BTreeMap;

use super::NodeView;

/// The ids of the nodes that responded, by the hash of their file.
fn by_file(nodes: &[NodeView]) -> BTreeMap<&str, Vec<String>> {
    let mut ids = BTreeMap::<_, Vec<_>>::new();
    for node in nodes {
        if let Some(hash) = &node.policy_hash {
            ids.entry(hash.as_str()).or_default().push(node.node_id.to_string());
        }
    }
    ids
}

/// One line for each version of the file. Empty if no node has one.
pub(super) fn summary(nodes: &[NodeView]) -> Vec<String> {
    let files = by_file(nodes);
    let line = |(hash, ids): (&&str, &Vec<String>)| {
        format!("access file of node {}: {}", ids.join(","), if hash.is_empty() { "none" } else { hash })
    };
    if files.keys().all(|hash| hash.is_empty()) { Vec::new() } else { files.iter().map(line).collect() }
}

/// What fails `--check`: a revocation or a renewal that a node has not applied.
pub(super) fn problems(nodes: &[NodeView]) -> impl Iterator<Item = String> {
    let problem = |node_id, files: &str| {
        let what = match files {
            "auth" => "auth.file is invalid, so its previous rules still apply",
            "cluster_secret" => "auth.cluster_secret_file is invalid, so its previous secrets still apply",
            "tls" => "its TLS files are unusable, or its certificate has expired",
            _ => "a reloaded file is invalid",
        };
        format!("node {node_id}: {what}; see its log, or run `cairn config check` there")
    };
    nodes.iter().flat_map(move |node| node.invalid_files.iter().map(move |files| problem(node.node_id, files)))
}

pub(super) fn warnings(nodes: &[NodeView]) -> Vec<String> {
    let mut warnings = Vec::from_iter(problems(nodes));
    for (has_file, risk) in
        [(false, "can read and delete everything: set auth.file"), (true, "has the grants of [anonymous] in auth.file")]
    {
        let is_open =
            |node: &&NodeView| node.open_to_anyone && node.policy_hash.as_ref().is_some_and(|hash| !hash.is_empty()) == has_file;
        let open: Vec<_> = nodes.iter().filter(is_open).map(|node| node.node_id.to_string()).collect();
        if !open.is_empty() {
            warnings.push(format!("anyone who can reach the client port of node {} {risk}", open.join(",")));
        }
    }
    if by_file(nodes).len() > 1 {
        warnings.push("the nodes' access files differ, so what a client may do depends on the node that it reaches".to_owned());
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(hashes: [Option<&str>; 3]) -> Vec<NodeView> {
        let node = |(hash, node_id): (Option<&str>, u64)| NodeView {
            node_id,
            policy_hash: hash.map(str::to_owned),
            ..NodeView::default()
        };
        hashes.into_iter().zip(1..).map(node).collect()
    }

    #[test]
    fn different_files_and_open_ports_are_reported_but_unreachable_nodes_are_not() {
        let same = nodes([Some("aa"), None, Some("aa")]);
        assert_eq!((summary(&same), warnings(&same)), (vec!["access file of node 1,3: aa".to_owned()], vec![]));
        let without = nodes([Some(""); 3]);
        assert!(summary(&without).is_empty() && warnings(&without).is_empty());

        let mut mixed = nodes([Some("aa"), Some(""), Some("bb")]);
        mixed[1].open_to_anyone = true;
        assert_eq!(summary(&mixed), ["access file of node 2: none", "access file of node 1: aa", "access file of node 3: bb"]);
        let found = warnings(&mixed);
        assert!(
            matches!(&found[..], [open, differ] if open.contains("port of node 2 ") && differ.contains("differ")),
            "{found:?}"
        );
        mixed[2].open_to_anyone = true;
        assert!(warnings(&mixed)[1].contains("node 3 has the grants of [anonymous]"));
    }
}
