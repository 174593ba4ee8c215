//! Misconfigured and changed addresses: which nodes may join, and where clients are directed.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1;
use cairn_api::v1::addresses_client::AddressesClient;
use cairn_machine::NodeId;
use cairn_node::internals::GroupStatus;
use cairn_node::{AdvertiseSettings, Components, FounderSettings, Network, Node, TcpNetwork};
use cairn_testkit::{
    Cluster, Disk, WAIT_MAX, client_address, client_of, eventually, joining_settings, member_settings, payloads, peer_address,
};

use crate::candidates::start_probed;

/// The membership would store that address.
#[tokio::test]
async fn node_unreachable_at_its_advertised_address_is_not_added() {
    let mut cluster = Cluster::bootstrap(1, 1).await;
    let mut settings = joining_settings(2, 1);
    settings.advertise.peer = Some("nobody:2".to_owned());
    cluster.add(settings, Disk::memory());
    cluster.start(2).await;
    let mut admin = cluster.admin(1);
    let added = tokio::time::timeout(WAIT_MAX, admin.add(v1::AddRequest { peer_address: peer_address(2) })).await;
    let refused = added.expect("in time").expect_err("the address is unreachable");
    assert!(refused.message().contains("nobody:2"), "{refused}");
    assert_eq!(cluster.status(1).await.nodes.len(), 1);
}

/// The joining node would dial its own machine.
#[tokio::test]
async fn remote_node_cannot_join_a_loopback_member_but_can_replace_it() {
    let mut cluster = Cluster::empty();
    let mut settings = member_settings(1, 1, 1);
    settings.listen.peer = "127.0.0.1:7201".to_owned();
    settings.cluster.founders[0].peer_address.clone_from(&settings.listen.peer);
    cluster.add(settings, Disk::memory());
    cluster.add(joining_settings(2, 1), Disk::memory());
    cluster.start(1).await;
    cluster.all_ready().await;
    cluster.start(2).await;
    let mut admin = cluster.admin(1);
    let refused = admin.add(v1::AddRequest { peer_address: peer_address(2) }).await.expect_err("it does not reach node 1");
    assert!(refused.message().contains("127.0.0.1:7201"), "{refused}");
    // The replaced node may never see the result.
    tokio::spawn(async move { admin.replace(v1::ReplaceRequest { node_id: 1, peer_address: peer_address(2) }).await });
    eventually("node 2 leads", async || (cluster.node(2).leads().len() == 1).then_some(())).await;
}

/// The members would dial their own machines.
#[tokio::test]
async fn loopback_node_cannot_join_remote_members() {
    let mut cluster = Cluster::bootstrap(1, 1).await;
    let mut settings = joining_settings(2, 1);
    let peer_address = "127.0.0.1:7202".to_owned();
    settings.listen.peer.clone_from(&peer_address);
    cluster.add(settings, Disk::memory());
    cluster.start(2).await;
    let refused = cluster.admin(1).add(v1::AddRequest { peer_address }).await.expect_err("it is on loopback");
    assert!(refused.message().contains("is on loopback"), "{refused}");
}

#[tokio::test]
async fn interrupted_replacement_of_a_sole_member_resumes() {
    check_replacement_resumes(1).await;
}

/// A single entry swaps one of two voters, and the departing follower never receives it.
#[tokio::test]
async fn interrupted_replacement_of_one_of_two_members_resumes_at_that_member() {
    check_replacement_resumes(2).await;
}

/// Asks the first initial member to replace itself, and kills it after it has left two shards.
async fn check_replacement_resumes(initial_members: u64) {
    const MANY: u16 = 16;
    let (mut cluster, new) = (Cluster::bootstrap(initial_members, MANY).await, initial_members + 1);
    cluster.add(joining_settings(new, MANY), Disk::memory());
    cluster.start(new).await;
    let to_the_last = || v1::TransferLeaderRequest { shard: Some(1), node_id: initial_members };
    eventually("the last one leads", async || cluster.admin(1).transfer_leader(to_the_last()).await.ok()).await;
    let request = move || v1::ReplaceRequest { node_id: 1, peer_address: peer_address(new) };
    let mut admin = cluster.admin(1);
    tokio::spawn(async move { admin.replace(request()).await });
    let has_left_one = async {
        while cluster.node(initial_members).status()[1].members.get(NodeId(1)).is_some() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(WAIT_MAX, has_left_one).await.expect("it begins");
    cluster.kill(1);
    cluster.start(1).await;
    eventually("the replacement completes", async || cluster.admin(1).replace(request()).await.ok()).await;
    let led_by_the_others = || (2..=new).map(|id| cluster.node(id).leads().len()).sum::<usize>();
    eventually("the others lead all", async || (led_by_the_others() == usize::from(MANY)).then_some(())).await;
    let has_replaced = || {
        cluster
            .node(new)
            .status()
            .iter()
            .all(|shard| shard.members.is_voter(NodeId(new)) && shard.members.get(NodeId(1)).is_none())
    };
    eventually("the new node has replaced node 1", async || has_replaced().then_some(())).await;
}

/// A single-node cluster that was restarted with a different advertised address, and node 2 waiting to join.
async fn moved(advertise: impl FnOnce(&mut AdvertiseSettings)) -> Cluster {
    let mut cluster = Cluster::bootstrap(1, 1).await;
    cluster.stop(1).await;
    advertise(&mut cluster.member(1).settings.advertise);
    cluster.start(1).await;
    cluster.all_ready().await;
    cluster.add(joining_settings(2, 1), Disk::memory());
    start_probed(&mut cluster, 2).await;
    cluster
}

/// The joining node would dial the old address.
#[tokio::test]
async fn node_cannot_join_a_sole_member_that_moved() {
    let mut cluster = moved(|advertise| advertise.peer = Some("elsewhere:1".to_owned())).await;
    cluster.stop(1).await;
    cluster.member(1).settings.listen.peer = "elsewhere:1".to_owned();
    cluster.start(1).await;
    cluster.node(1).ready().await;
    let refused =
        cluster.admin(1).add(v1::AddRequest { peer_address: peer_address(2) }).await.expect_err("it does not reach node 1");
    assert!(refused.message().contains(&peer_address(1)), "{refused}");
}

#[tokio::test]
async fn moved_sole_member_advertises_its_new_address_while_its_successor_catches_up() {
    let cluster = moved(|advertise| advertise.client = Some("elsewhere:1".to_owned())).await;
    cluster.hold_syncs(&[2]);
    let mut admin = cluster.admin(1);
    tokio::spawn(async move { admin.replace(v1::ReplaceRequest { node_id: 1, peer_address: peer_address(2) }).await });
    let nodes =
        eventually("node 2 is a learner", async || Some(cluster.status(1).await.nodes).filter(|nodes| nodes.len() == 2)).await;
    assert_eq!(nodes[0].client_address, "elsewhere:1");
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!cluster.node(1).not_ready().iter().any(|reason| reason.contains("elsewhere:1")), "the node stays ready for probes");
    cluster.hold_syncs(&[]);
}

/// Other members direct clients to the old address. A sole member has no such peers.
#[tokio::test]
async fn member_reports_an_address_that_differs_from_the_membership() {
    let cluster = moved(|advertise| advertise.client = Some("elsewhere:1".to_owned())).await;
    cluster.admin(1).add(v1::AddRequest { peer_address: peer_address(2) }).await.expect("is added");
    let names_both = |reason: &String| reason.contains("elsewhere:1") && reason.contains(&client_address(1));
    eventually("it reports both addresses", async || cluster.node(1).not_ready().iter().any(names_both).then_some(())).await;
}

/// As when a backup is tested on another machine: its clients must not reach the original cluster.
#[tokio::test]
async fn copy_of_a_member_does_not_redirect_clients_to_the_original() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    cluster.write("account-1", 1, b"one").await;
    cluster.kill(3);
    let settings = &mut cluster.member(3).settings;
    (settings.listen.client, settings.advertise.client) = (client_address(9), Some(client_address(9)));
    (settings.listen.peer, settings.advertise.peer) = (peer_address(9), Some(peer_address(9)));
    cluster.start(3).await;
    let status = async || cluster.admin(9).status(v1::StatusRequest::default()).await.ok().map(tonic::Response::into_inner);
    eventually("it reports that it may be a copy", async || status().await.filter(|status| status.may_be_a_copy)).await;
    let network = cluster.network.clone();
    let connector = move |address: String| {
        let network = network.clone();
        async move { network.connect(&address).await }
    };
    let client = cairn_client::Cairn::builder().endpoints([client_address(9)]).connector(connector);
    let refused = client.deadline(Duration::from_secs(1)).connect().await.expect_err("the client rejects the copy");
    assert!(refused.to_string().contains("may be running on a copied data directory"), "{refused}");

    cluster.admin(1).remove(v1::RemoveRequest { node_id: 3 }).await.expect("the others are a quorum");
    let is_removed = |status: &v1::StatusResponse| status.not_ready.iter().any(|reason| reason == "removed");
    let removed = eventually("it detects the removal", async || status().await.filter(is_removed)).await;
    assert!(removed.may_be_a_copy, "still a copy after the original was removed: {:?}", removed.not_ready);
}

/// The membership keeps the ports of the first start.
#[tokio::test]
async fn single_node_cluster_works_with_new_ports_at_each_start() {
    let mut settings = member_settings(1, 1, 1);
    let any_port = || "127.0.0.1:0".to_owned();
    (settings.listen.client, settings.listen.peer, settings.listen.http) = (any_port(), any_port(), String::new());
    settings.cluster.founders = vec![FounderSettings { node_id: 1, peer_address: any_port(), client_address: any_port() }];
    let components = Components { network: Arc::new(TcpNetwork), ..Components::memory().expect("randomness") };
    for number in 1..=2 {
        let node = Node::start(settings.clone(), components.clone()).await.expect("starts");
        tokio::time::timeout(WAIT_MAX, node.ready()).await.expect("a sole member may move");
        let cairn = client_of(&node).await;
        let mut writer = cairn.journal("account-1").expect("a name").claim().await.expect("is claimed");
        writer.append("opened again").await.expect("is stored");
        assert_eq!(payloads(&cairn, "account-1").await.len(), number);
        node.shutdown().await;
    }
}

async fn set_address(cluster: &Cluster, through: u64, node_id: u64, peer_address: String) -> Result<(), v1::Failure> {
    let set = AddressesClient::new(cluster.channel(through)).set_address(v1::SetAddressRequest { node_id, peer_address }).await;
    set.map(drop).map_err(|status| v1::Failure::from_status(&status).expect("it has a reason"))
}

/// Restarts a node with its peer port at the address of `host`.
async fn move_peer_port(cluster: &mut Cluster, id: u64, host: u64) {
    cluster.stop(id).await;
    let settings = &mut cluster.member(id).settings;
    (settings.listen.peer, settings.advertise.peer) = (peer_address(host), Some(peer_address(host)));
    cluster.start(id).await;
}

#[tokio::test]
async fn sole_member_records_its_new_address_and_can_then_be_joined() {
    let mut cluster = Cluster::bootstrap(1, 2).await;
    move_peer_port(&mut cluster, 1, 9).await;
    set_address(&cluster, 1, 1, peer_address(9)).await.expect("is recorded");
    cluster.add(joining_settings(2, 2), Disk::memory());
    cluster.start(2).await;
    let refused = set_address(&cluster, 1, 2, peer_address(2)).await.expect_err("it is not a member yet");
    assert_eq!(refused.reason(), v1::Reason::NotFound, "{refused:?}");
    cluster.admin(1).add(v1::AddRequest { peer_address: peer_address(2) }).await.expect("is added");
    cluster.all_ready().await;
}

#[tokio::test]
async fn address_is_not_recorded_if_it_is_unreachable_or_belongs_to_another_member() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    for (peer, client, message) in [
        ("nobody:2".to_owned(), client_address(3), "does not find it there"),
        (peer_address(2), client_address(3), "found node 2"),
        (peer_address(3), client_address(2), "give each its own"),
        ("127.0.0.1:7203".to_owned(), client_address(3), "is on loopback"),
    ] {
        cluster.stop(3).await;
        let advertise = &mut cluster.member(3).settings.advertise;
        (advertise.peer, advertise.client) = (Some(peer), Some(client));
        cluster.start(3).await;
        let refused = set_address(&cluster, 1, 3, peer_address(3)).await.expect_err(message);
        assert!(refused.reason() == v1::Reason::Unsafe && refused.message.contains(message), "{refused:?}");
    }
    let recorded = cluster.status(1).await.nodes.remove(2);
    assert_eq!((recorded.peer_address, recorded.client_address), (peer_address(3), client_address(3)));
}

/// The old address still leads to the node, which is no copy of itself.
#[tokio::test]
async fn member_changes_only_its_client_address() {
    let mut cluster = Cluster::bootstrap(3, 2).await;
    cluster.stop(3).await;
    cluster.member(3).settings.advertise.client = Some("elsewhere:1".to_owned());
    cluster.start(3).await;
    set_address(&cluster, 1, 3, peer_address(3)).await.expect("is recorded");
    eventually("it is recorded", async || (cluster.status(2).await.nodes[2].client_address == "elsewhere:1").then_some(())).await;
    cluster.all_ready().await;
}

#[tokio::test]
async fn interrupted_address_change_resumes_at_another_node() {
    const MANY: u16 = 8;
    let mut cluster = Cluster::bootstrap(3, MANY).await;
    move_peer_port(&mut cluster, 3, 9).await;

    for shard in 0..MANY {
        cluster.leader(shard).await;
    }
    // So that the change reaches a log, but does not commit before its coordinator dies.
    cluster.hold_syncs(&[1, 3]);
    let mut addresses = AddressesClient::new(cluster.channel(1));
    tokio::spawn(async move { addresses.set_address(v1::SetAddressRequest { node_id: 3, peer_address: peer_address(9) }).await });
    let has_it = |shard: &GroupStatus| shard.members.get(NodeId(3)).is_some_and(|node| node.peer_address == peer_address(9));
    eventually("it begins", async || [1, 2].iter().any(|id| cluster.node(*id).status().iter().any(has_it)).then_some(())).await;
    cluster.kill(1);
    cluster.hold_syncs(&[]);
    cluster.start(1).await;
    eventually("it completes", async || set_address(&cluster, 2, 3, peer_address(9)).await.ok()).await;
    eventually("all have it", async || (1..=3).all(|id| cluster.node(id).status().iter().all(has_it)).then_some(())).await;
    cluster.all_ready().await;
}
