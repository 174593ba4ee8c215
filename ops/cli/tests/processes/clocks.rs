//! `restore --at` while one node's clock is wrong.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use cairn_node::internals::{Clock, SystemClock};
use cairn_node::{Components, Node, Settings};

use crate::backup::Archive;
use crate::monitoring::SkewedClock;
use crate::one_address::{make_leader, texts};
use crate::support::{Cluster, pause};
use crate::{ClusterDir, create_cluster};

#[test]
fn restore_to_just_before_a_deletion_is_not_misled_by_the_clock_of_one_node() {
    for error_seconds in [-3_600, 10 * 365 * 24 * 3_600] {
        let root = ClusterDir::new();
        let mut cluster = create_cluster(&root.cluster());
        (1..=2).for_each(|node| cluster.start_node(node));
        // Node 3 runs in this process, where its clock can be replaced.
        let settings: Settings =
            toml::from_str(&std::fs::read_to_string(cluster.settings_file(3)).expect("dev wrote it")).expect("valid");
        let clock = Arc::new(SkewedClock(AtomicI64::new(error_seconds)));
        let components = Components { clock, ..Components::production(&settings).expect("components") };
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
        let skewed = runtime.block_on(Node::start(settings, components)).expect("the node starts");
        cluster.ready();
        make_leader(&cluster, 3);

        let archive = Archive::in_directory(&cluster.dir.join("archive"));
        let agent = archive.start_agent(&Cluster::not_started(&cluster.dir, &skewed.addresses().client, 3), &[]);
        let started = SystemClock.now().0;
        cluster.run(&["journal", "append", "account", "a", "b", "c"]).ok();
        let stored = cluster.run(&["-o", "json", "journal", "read", "account", "--max", "1"]).json()["stored_micros"].as_i64();
        archive.wait_for_point();
        // Longer than the error of a corrected clock.
        pause(Duration::from_secs(1));
        let before = SystemClock.now().0;
        assert!((Some(started - 1_000_000)..Some(before)).contains(&stored), "{stored:?} is not near {started}");
        pause(Duration::from_millis(2));
        cluster.run(&["journal", "delete-to", "account", "all", "--permanent"]).ok();
        archive.wait_for_point();
        drop(agent);
        cluster.kill_all();
        runtime.block_on(skewed.shutdown());

        let before = jiff::Timestamp::from_microsecond(before).expect("a valid time").to_string();
        let _restored = archive.restore(&cluster, "restored", &["--at", &before]);
        assert_eq!(texts(&cluster.run(&["-o", "json", "journal", "read", "account"]).ok()), ["a", "b", "c"]);
    }
}
