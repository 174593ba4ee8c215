use cairn_api::v1::Shard;

use super::*;

fn status(node_id: u64, term: u64, leader: u64) -> StatusResponse {
    let shard = Shard { leader, term, voters: vec![1, 2, 3], ..Shard::default() };
    StatusResponse { node_id, shards: 1, shard_states: vec![shard], ..StatusResponse::default() }
}

/// The view of a cluster that claims two shards, of which the nodes report one.
fn view(statuses: &[&StatusResponse]) -> ShardView {
    let responding =
        |status: &&StatusResponse| member(Node { node_id: status.node_id, ..Node::default() }, Ok((*status).clone()));
    let mut views = shard_views(&Survey { shard_count: 2, members: statuses.iter().map(responding).collect() });
    assert_eq!(views.len(), 1);
    views.remove(0)
}

#[test]
fn clock_is_ok_unknown_or_described() {
    let cell = |clock_skew_micros| NodeView { clock_skew_micros, ..NodeView::default() }.cells().remove(10);
    let cells = [None, Some(-1_999_999), Some(-4_999_000), Some(3_650 * 86_400_000_000)].map(cell);
    assert_eq!(cells, ["", "ok", "5s behind", "9years 11months ahead"]);
    assert!(cell(Some(i64::MIN)).ends_with("behind"));
}

#[test]
fn access_files_are_listed_for_the_nodes_that_respond() {
    let lines = |hashes: [Option<&str>; 3]| {
        let node = |(hash, node_id): (Option<&str>, u64)| NodeView {
            node_id,
            policy_hash: hash.map(str::to_owned),
            ..NodeView::default()
        };
        access_files(&Vec::from_iter(hashes.into_iter().zip(1..).map(node)))
    };
    assert_eq!(lines([Some("aa"), None, Some("aa")]), ["access file of node 1,3: aa"]);
    assert!(lines([Some(""); 3]).is_empty());
    let mixed = ["access file of node 2: none", "access file of node 1: aa", "access file of node 3: bb"];
    assert_eq!(lines([Some("aa"), Some(""), Some("bb")]), mixed);
}

#[test]
fn response_from_another_cluster_or_node_is_rejected() {
    let of = |cluster_id: &str| StatusResponse { cluster_id: cluster_id.to_owned(), ..status(1, 9, 1) };
    let node = |node_id, birth_id: &str| Node { node_id, birth_id: birth_id.to_owned(), ..Node::default() };
    let with_instance = |birth_id| StatusResponse { nodes: vec![node(1, birth_id)], ..of("ours") };
    assert!(verify_member("ours", &node(1, "first"), with_instance("first")).is_ok());
    let state = node_view(&member(Node::default(), verify_member("ours", &node(1, ""), of("theirs")))).state;
    assert_eq!(state, "unreachable: the address belongs to cluster theirs");
    assert_eq!(verify_member("ours", &node(2, ""), of("ours")), Err("the address belongs to node 1".to_owned()));
    assert!(
        verify_member("ours", &node(1, "first"), with_instance("second"))
            .is_err_and(|why| why.contains("another data directory"))
    );
    let foreign = StatusResponse { cluster_id: "theirs".to_owned(), ..with_instance("first") };
    assert_eq!(
        [with_instance("first"), with_instance("second"), foreign]
            .map(|other| has_conflicting_instance_id(&other, &with_instance("second"))),
        [true, false, false]
    );
}

#[test]
fn unready_copy_does_not_inherit_the_health_of_its_original() {
    let copy = StatusResponse { not_ready: vec!["no_leader (shard 0)".to_owned()], ..status(1, 1, 0) };
    let shown = [1, 2].map(|node_id| {
        let mut original = status(node_id, 1, 1);
        merge_not_ready(&copy, &mut original);
        node_view(&member(Node::default(), Ok(original))).state
    });
    assert_eq!(shown, ["no_leader (shard 0)", "ready"]);
}

#[test]
fn leader_with_the_highest_term_wins() {
    let (old, new, follower) = (status(1, 1, 1), status(2, 2, 2), status(3, 2, 0));
    let view = view(&[&old, &follower, &new]);
    assert_eq!((view.term, view.leader), (2, Some(2)));
}

#[test]
fn unreachable_follower_shows_no_lag() {
    let mut leader = status(1, 4, 1);
    leader.shard_states[0].lags = [2, 3, 4].map(|node_id| cairn_api::v1::shard::Lag { node_id, entries: 0 }).to_vec();
    leader.peers = vec![PeerStatus { node_id: 3, reachable: false, ..Default::default() }];
    let view = view(&[&leader, &status(2, 4, 1), &status(3, 4, 1)]);
    assert_eq!(view.cells()[9], "2:0 3:unreachable 4:unreachable");
}

#[test]
fn leader_that_is_dead_or_has_lost_its_quorum_is_marked() {
    let (gone, follower) = (status(1, 4, 1), status(2, 4, 1));
    let leader = |statuses: &[&StatusResponse]| view(statuses).cells()[1].clone();
    assert_eq!(leader(&[&gone, &follower]), "1");
    assert_eq!(leader(&[&follower]), "1 (no response)");
    let peers = [2, 3].map(|node_id| PeerStatus { node_id, reachable: false, ..Default::default() }).to_vec();
    assert_eq!(leader(&[&StatusResponse { peers, ..gone }]), "1 (no quorum)");
}
