//! A node runs on, changes and poses as only its own data, and one cluster id names one history.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cairn_client::Cairn;
use serde_json::Value;

use crate::support::{Cluster, run, wait_for};
use crate::{ClusterDir, create_cluster, one_thread};

const EXIT_INPUT: i32 = 3;

/// Rewrites the member list of `cairn dev` for `--peers`.
fn use_peers(cluster: &Cluster, name: &str) {
    let nodes = cluster.layout()["nodes"].as_array().expect("a list").clone();
    let peers = Value::from_iter(nodes.iter().map(|node| node["peer_address"].clone()));
    for (id, node) in (1..).zip(&nodes) {
        let [client, peer, http] = ["client_address", "peer_address", "http_address"].map(|key| &node[key]);
        let text = format!(
            "data_dir = {:?}\nlisten = {{ client = {client}, peer = {peer}, http = {http} }}\n\
             discovery = {{ cluster_name = {name:?}, peers = {peers} }}\n",
            cluster.data_dir(id)
        );
        std::fs::write(cluster.settings_file(id), text).expect("is writable");
    }
}

fn start_all(cluster: &mut Cluster) -> Value {
    (1..=3).for_each(|node| cluster.start_node(node));
    wait_for("the cluster is healthy", || (cluster.run(&["cluster", "status", "--check"]).code == 0).then_some(()));
    cluster.ready()["cluster_id"].clone()
}

/// Every file below a directory.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = dir.read_dir().expect("is a directory").map(|entry| entry.expect("is listed").path());
    let of_path = |path: PathBuf| match std::fs::read(&path) {
        Ok(bytes) => BTreeMap::from([(path, bytes)]),
        Err(_) => files(&path),
    };
    paths.flat_map(of_path).collect()
}

fn swap(one: &Path, other: &Path) {
    let between = one.with_extension("swapping");
    for (from, to) in [(one, &*between), (other, one), (&between, other)] {
        std::fs::rename(from, to).expect("is renamed");
    }
}

/// Starts a node, which must exit without changing a file. Returns its error.
fn refusal(cluster: &mut Cluster, node: usize) -> String {
    let before = files(&cluster.data_dir(node));
    cluster.start_node(node);
    assert_eq!(wait_for("the node exits", || cluster.ended(node)), Some(EXIT_INPUT));
    assert!(files(&cluster.data_dir(node)) == before, "its files were changed");
    cluster.log(node).lines().last().expect("it says why").to_owned()
}

fn check_swapped_disks(has_peers: bool) {
    let dirs = [ClusterDir::new(), ClusterDir::new()];
    let [(mut ours, our_id), (mut theirs, their_id)] = [(&dirs[0], "ours"), (&dirs[1], "theirs")].map(|(dir, name)| {
        let mut cluster = create_cluster(&dir.cluster());
        if has_peers {
            use_peers(&cluster, name);
        }
        let id = start_all(&mut cluster).as_str().expect("an id").to_owned();
        cluster.run(&["journal", "append", "a", name]).ok();
        (cluster, id)
    });
    theirs.kill_all();
    ours.kill_node(1);
    ours.kill_node(2);
    for volume in ["log", "tables"] {
        for (owner, node, id) in [(theirs.data_dir(1), 1, &their_id), (ours.data_dir(2), 2, &our_id)] {
            let (here, there) = (ours.data_dir(1).join(volume), owner.join(volume));
            swap(&here, &there);
            let error = refusal(&mut ours, 1);
            assert!(error.contains(&format!("{volume} belongs to node {node} of cluster {id}")), "{error}");
            swap(&here, &there);
        }
    }
    // With a quorum that would admit a replacement.
    ours.start_node(2);
    for volume in ["log", ""] {
        let [here, there] = [&ours, &theirs].map(|cluster| cluster.data_dir(1).join(volume).components().collect::<PathBuf>());
        swap(&here, &there);
        let error = refusal(&mut ours, 1);
        assert!(error.contains(&their_id) || error.contains("\"theirs\""), "{error}");
        swap(&here, &there);
    }
    ours.kill_all();
    for (mut cluster, name) in [(ours, "ours"), (theirs, "theirs")] {
        start_all(&mut cluster);
        assert!(cluster.run(&["journal", "read", "a"]).ok().contains(name));
    }
}

#[test]
fn node_with_peers_exits_on_disks_of_another_node_or_cluster() {
    check_swapped_disks(true);
}

#[test]
fn node_with_a_member_list_exits_on_disks_of_another_node_or_cluster() {
    check_swapped_disks(false);
}

/// Node 1 runs on the directory of a one-node cluster that has the same name and the same addresses.
fn check_directory_of_a_namesake(has_peers: bool) {
    let dir = ClusterDir::new();
    let mut cluster = create_cluster(&dir.cluster());
    if has_peers {
        use_peers(&cluster, "orders");
    }
    let (file, own, trial) = (cluster.settings_file(1), cluster.data_dir(1), cluster.dir.join("trial"));
    let settings = std::fs::read_to_string(&file).expect("it exists");
    let mut alone: toml::Table = settings.parse().expect("is TOML");
    let list = if has_peers { &mut alone["discovery"]["peers"] } else { &mut alone["cluster"]["founders"] };
    list.as_array_mut().expect("a list").truncate(1);
    std::fs::write(&file, alone.to_string()).expect("is writable");
    let first = cluster.endpoints.split(',').next().expect("an endpoint").to_owned();
    let at_first = |deadline, arguments: &[&str]| run(&[&["--endpoints", &first, "--deadline", deadline], arguments].concat());
    std::fs::create_dir(&trial).expect("is created");
    swap(&own, &trial);
    cluster.start_node(1);
    at_first("60s", &["journal", "append", "a", "trial"]).ok();
    cluster.kill_all();
    swap(&own, &trial);
    std::fs::write(&file, settings).expect("is writable");
    let id = start_all(&mut cluster).as_str().expect("an id").to_owned();
    cluster.kill_all();

    swap(&own, &trial);
    let wait_for_refusal = |cause: &str| {
        wait_for("the node names the cause", || {
            let refused = at_first("1s", &["journal", "append", "a", "misdirected"]);
            assert_ne!(refused.code, 0, "{refused:?}");
            (refused.err.contains("unconfirmed_directory") && refused.err.contains(cause)).then_some(())
        });
    };
    cluster.start_node(1);
    wait_for_refusal("are not the listed peers");
    (2..=3).for_each(|node| cluster.start_node(node));
    wait_for_refusal(&format!("belongs to cluster {id}"));
    cluster.run(&["journal", "append", "a", "production"]).ok();

    cluster.kill_node(1);
    cluster.kill_node(3);
    swap(&own, &trial);
    cluster.start_node(1);
    let events = at_first("60s", &["journal", "read", "a"]).ok();
    assert!(events.contains("production") && !events.contains("trial") && !events.contains("misdirected"), "{events}");
}

#[test]
fn node_with_peers_serves_nothing_from_the_directory_of_a_namesake() {
    check_directory_of_a_namesake(true);
}

#[test]
fn node_with_a_member_list_serves_nothing_from_the_directory_of_a_namesake() {
    check_directory_of_a_namesake(false);
}

#[test]
fn wiped_initial_members_bootstrap_a_cluster_that_old_clients_and_offsets_reject() {
    let (dir, runtime) = (ClusterDir::new(), one_thread());
    let mut cluster = create_cluster(&dir.cluster());
    let first_id = start_all(&mut cluster);
    cluster.run(&["journal", "append", "a", "old"]).ok();
    let connect = |cluster: &Cluster| {
        let builder = Cairn::builder().endpoints(cluster.endpoints.split(','));
        runtime.block_on(builder.connect()).expect("connects").with_deadline(std::time::Duration::from_secs(2))
    };
    let running = connect(&cluster);
    let highest = |cairn: &Cairn| runtime.block_on(async { cairn.journal("a")?.highest().await });
    highest(&running).expect("is read");
    let offset = cairn_api::Offset::new(first_id.as_str().expect("an id").parse().expect("a UUID"), vec![Default::default(); 2]);
    cluster.kill_all();

    let volumes: Vec<_> = (1..=3).map(|node| (cluster.data_dir(node), cluster.dir.join(format!("volume-{node}")))).collect();
    for (mount_point, volume) in &volumes {
        std::fs::create_dir(volume).expect("is created");
        swap(mount_point, volume);
    }
    assert_ne!(start_all(&mut cluster), first_id);
    highest(&running).expect_err("a running client stays with its cluster");
    let subscribe = cairn_api::v1::SubscribeRequest { offset: offset.to_bytes(), ..Default::default() };
    let subscribed = runtime.block_on(async {
        let endpoint = format!("http://{}", cluster.endpoints.split(',').next().expect("three endpoints"));
        let mut streams = cairn_api::v1::streams_client::StreamsClient::connect(endpoint).await.expect("connects");
        streams.subscribe(subscribe).await?.into_inner().message().await
    });
    assert!(subscribed.as_ref().is_err_and(|status| status.message().contains("belongs to cluster")), "{subscribed:?}");

    cluster.kill_all();
    volumes.iter().for_each(|(mount_point, volume)| swap(mount_point, volume));
    assert_eq!(start_all(&mut cluster), first_id);
    wait_for("the running client is served again", || highest(&running).ok());
}

#[test]
fn restored_node_acknowledges_no_write_until_a_majority_of_its_peers_votes() {
    let dir = ClusterDir::new();
    let mut cluster = create_cluster(&dir.cluster());
    use_peers(&cluster, "orders");
    start_all(&mut cluster);
    cluster.run(&["journal", "append", "a", "kept"]).ok();
    let archive = cluster.dir.join("archive").display().to_string();
    cluster.run(&["backup", "create", "--to", &archive]).ok();
    cluster.kill_all();
    (1..=3).for_each(|node| std::fs::remove_dir_all(cluster.data_dir(node)).expect("is removed"));
    run(&["restore", "--from", &archive, "--config", &cluster.settings_file(1).display().to_string()]).ok();

    cluster.start_node(1);
    wait_for("it serves reads", || cluster.run(&["journal", "read", "a"]).out.contains("kept").then_some(()));
    let refused = cluster.run(&["--deadline", "2s", "journal", "append", "a", "alone"]);
    assert!(refused.code != 0 && refused.err.contains("start the other peers"), "{refused:?}");
    let check = cluster.run(&["cluster", "status", "--check"]);
    assert!(check.code != 0 && check.out.contains("too_few_voters"), "{check:?}");

    cluster.start_node(2);
    wait_for("two of three vote", || (cluster.run(&["cluster", "status", "--check"]).code == 0).then_some(()));
    cluster.run(&["journal", "append", "a", "on a quorum"]).ok();
    let events = cluster.run(&["journal", "read", "a"]).ok();
    assert!(events.contains("on a quorum") && !events.contains("alone"), "{events}");
}

#[test]
fn node_with_a_member_list_allows_no_anonymous_access_by_default() {
    let dir = ClusterDir::new();
    let cluster = create_cluster(&dir.cluster());
    let settings = cluster.settings_file(1).display().to_string();
    let open = ["--config", &settings, "--set", "listen.client=0.0.0.0:7101"];
    let refused = run(&[&["node"], &open[..]].concat());
    assert!(refused.code == EXIT_INPUT && refused.err.contains("set auth.file"), "{refused:?}");
    run(&[&["config", "check", "--allow-anonymous"], &open[..]].concat()).ok();
}
