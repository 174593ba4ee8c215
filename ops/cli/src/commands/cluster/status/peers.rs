//! What `cairn cluster status` says about the links between nodes, and about their clocks.

use std::time::Duration;

use cairn_api::CLOCK_SKEW_MAX;
use cairn_api::v1::PeerStatus;
use serde::Serialize;

use super::NodeView;

/// Another member, as one node sees it.
#[derive(Serialize)]
pub(super) struct PeerView {
    node_id: u64,
    reachable: bool,
    /// Its clock minus that of the reporting node, if known.
    clock_offset_micros: Option<i64>,
    unreachable_seconds: u64,
    error: String,
}

impl From<PeerStatus> for PeerView {
    fn from(peer: PeerStatus) -> Self {
        let PeerStatus { node_id, reachable, clock_offset_micros, unreachable_seconds, error } = peer;
        Self { node_id, reachable, clock_offset_micros, unreachable_seconds, error }
    }
}

/// The table cell for a node's clock skew.
pub(super) fn clock_cell(skew_micros: Option<i64>) -> String {
    match skew_micros {
        None => String::new(),
        Some(micros) => skew(micros).unwrap_or_else(|| "ok".to_owned()),
    }
}

/// Describes a skew that is too large, in its two largest units.
fn skew(micros: i64) -> Option<String> {
    let size = Duration::from_micros(micros.unsigned_abs());
    let text = humantime::format_duration(Duration::from_secs((size + Duration::from_millis(500)).as_secs())).to_string();
    let units: Vec<_> = text.split(' ').take(2).collect();
    (size >= CLOCK_SKEW_MAX).then(|| format!("{} {}", units.join(" "), if micros > 0 { "ahead" } else { "behind" }))
}

/// Skewed clocks, and broken links to nodes that look healthy otherwise.
pub(super) fn warnings(nodes: &[NodeView]) -> Vec<String> {
    let responded = |id| nodes.iter().any(|node| node.node_id == id && !node.version.is_empty());
    let mut warnings = Vec::new();
    for node in nodes {
        let id = node.node_id;
        if let Some(skew) = node.clock_skew_micros.and_then(skew) {
            warnings.push(format!(
                "the clock of node {id} is {skew}: synchronize it, because the cluster tolerates only one wrong clock"
            ));
        }
        for peer in node.peers.iter().filter(|peer| !peer.reachable && responded(peer.node_id)) {
            warnings.push(format!("node {id} cannot reach node {}: {}", peer.node_id, peer.error));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_is_ok_unknown_or_described() {
        let cells = [None, Some(-1_999_999), Some(-4_999_000), Some(3_650 * 86_400_000_000)].map(clock_cell);
        assert_eq!(cells, ["", "ok", "5s behind", "9years 11months ahead"]);
        assert!(clock_cell(Some(i64::MIN)).ends_with("behind"));
    }

    #[test]
    fn skewed_clock_and_broken_link_are_warnings_but_a_dead_node_is_not_repeated() {
        let running = |node_id| NodeView { node_id, version: "0.2.0".to_owned(), ..NodeView::default() };
        let lost = |node_id| PeerStatus { node_id, error: "refused".to_owned(), ..PeerStatus::default() }.into();
        let nodes = [
            NodeView { peers: vec![lost(2), lost(3)], clock_skew_micros: Some(40), ..running(1) },
            NodeView { clock_skew_micros: Some(60_000_000), ..running(2) },
            NodeView { node_id: 3, ..NodeView::default() },
        ];
        let found = warnings(&nodes);
        assert_eq!((found.len(), found[0].as_str()), (2, "node 1 cannot reach node 2: refused"));
        assert!(found[1].starts_with("the clock of node 2 is 1m ahead"), "{found:?}");
    }
}
