//! Statistics and pruning, on whole nodes and through the client.

use cairn_api::v1::stats_request::By;
use cairn_api::v1::{self, GroupSettings};
use cairn_client::{Cairn, Error};
use cairn_testkit::{Cluster, client_of, event, eventually};
use futures::StreamExt;

use crate::consumers::{self, Member};
use crate::read::{delete, write};

fn tagged(number: i64, bytes: usize, tags: &[&str]) -> v1::Event {
    let payload = Some(v1::Payload { manifest: "m".to_owned(), data: vec![0; bytes].into(), ..Default::default() });
    v1::Event { payload, tags: tags.iter().copied().map(str::to_owned).collect(), ..event(number, b"") }
}

async fn stats(cairn: &Cairn, prefix: &str, by: By, separator: &str) -> v1::Stats {
    let request = v1::StatsRequest { persistence_id_prefix: prefix.into(), by: by.into(), separator: separator.into() };
    cairn.maintenance().stats(request, drop).await.expect("counts")
}

/// The name, journals, events, logically deleted events and bytes of each row.
fn rows(rows: &[v1::Usage]) -> Vec<(&str, u64, u64, u64, u64)> {
    rows.iter().map(|row| (row.name.as_str(), row.journals, row.events, row.deleted_events, row.bytes)).collect()
}

fn of_orders() -> v1::PruneRequest {
    v1::PruneRequest { persistence_id_prefix: "order|".into(), older_than_millis: Some(0), ..Default::default() }
}

/// The events that were deleted, and the journals that keep some for snapshots and for consumers.
async fn prune(cairn: &Cairn, request: v1::PruneRequest) -> (u64, u64, u64) {
    let pruned = cairn.maintenance().prune(request, drop).await.expect("prunes");
    (pruned.deleted.expect("is set").events, pruned.journals_kept_for_snapshots, pruned.journals_kept_for_consumers)
}

async fn removed_to(cairn: &Cairn, id: &str) -> u64 {
    cairn.journal(id).expect("is valid").highest().await.expect("reads").removed_to.0
}

#[tokio::test]
async fn stats_count_what_is_stored_in_all_shards() {
    let cluster = Cluster::bootstrap_stable(1, 2).await;
    let cairn = client_of(cluster.node(1)).await;
    // More than a page, with one tag on each.
    write(&cluster, "order|1", (1..=5_000).map(|number| tagged(number, 8, &["r"]))).await;
    write(&cluster, "order|2", [tagged(1, 99, &[]), tagged(2, 97, &["r", "b"]), tagged(3, 99, &[])]).await;
    write(&cluster, "cart-1", [tagged(1, 9, &[])]).await;
    write(&cluster, "gone|1", [tagged(1, 9, &[])]).await;
    delete(&cluster, "gone|1", 1, true).await;
    delete(&cluster, "order|2", 1, true).await;
    delete(&cluster, "order|2", 2, false).await;

    let by_type = stats(&cairn, "", By::EntityType, "").await;
    assert_eq!(rows(&by_type.groups), [("order", 2, 5_002, 1, 50_200), ("", 1, 1, 0, 10)]);
    assert_eq!(
        rows(&by_type.largest_journals),
        [("order|1", 1, 5_000, 0, 50_000), ("order|2", 1, 2, 1, 200), ("cart-1", 1, 1, 0, 10)]
    );
    let (total, largest) = (by_type.total.expect("is set"), &by_type.largest_journals);
    assert_eq!((total.journals, total.bytes), (3, 50_210));
    assert_eq!((total.oldest_micros, total.newest_micros), (largest[0].oldest_micros, largest[2].newest_micros));
    assert_eq!(rows(&stats(&cairn, "c", By::EntityType, "-").await.groups), [("cart", 1, 1, 0, 10)]);
    assert_eq!(
        rows(&stats(&cairn, "", By::Tag, "").await.groups),
        [("r", 2, 5_001, 1, 50_100), ("", 2, 2, 0, 110), ("b", 1, 1, 1, 100)]
    );
    assert_eq!(rows(&stats(&cairn, "", By::Manifest, "").await.groups), [("m", 3, 5_003, 1, 50_210)]);
}

#[tokio::test]
async fn scans_cover_every_page_of_journals_from_a_follower() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let writes = futures::stream::iter(0..1_100).for_each_concurrent(64, async |number| {
        write(&cluster, &format!("order|{number}"), [tagged(1, 1, &[&number.to_string()])]).await;
    });
    writes.await;
    let mut follower = v1::maintenance_client::MaintenanceClient::new(cluster.channel(cluster.follower(0).await));
    let cairn = client_of(cluster.node(1)).await;
    let by_tag = stats(&cairn, "", By::Tag, "").await;
    assert_eq!((by_tag.groups.len(), by_tag.has_more_groups, by_tag.largest_journals.len()), (1_000, true, 20));
    assert_eq!(by_tag.total.expect("is set").journals, 1_100);

    let responses = follower.prune(v1::PruneRequest { ignore_snapshots: true, ..of_orders() }).await.expect("opens").into_inner();
    let last = responses.collect::<Vec<_>>().await.pop().expect("has a message").expect("succeeds");
    assert_eq!(last.result.and_then(|pruned| pruned.deleted).map(|deleted| deleted.journals), Some(1_100));
    assert_eq!(stats(&cairn, "", By::Tag, "").await.groups, []);
}

#[tokio::test]
async fn prune_deletes_whole_old_writes_that_a_snapshot_covers() {
    let cluster = Cluster::bootstrap_stable(1, 2).await;
    let cairn = client_of(cluster.node(1)).await;
    for id in ["order|covered", "order|inside", "order|none", "other|1"] {
        // The second write spans two pages.
        for numbers in [1..=2, 3..=40, 41..=41] {
            write(&cluster, id, numbers.map(|number| event(number, b"x"))).await;
        }
    }
    for (id, number) in [("order|covered", 40), ("order|inside", 39), ("other|1", 41)] {
        let (save_id, data) = (vec![number as u8; 16].into(), Some(v1::save_request::Data::Inline("state".into())));
        let save =
            v1::SaveRequest { persistence_id: id.to_owned(), sequence_number: number, save_id, data, ..Default::default() };
        v1::snapshots_client::SnapshotsClient::new(cluster.channel(1)).save(save).await.expect("is saved");
    }
    assert_eq!(prune(&cairn, v1::PruneRequest { older_than_millis: Some(3_600_000), ..of_orders() }).await, (0, 0, 0));
    assert_eq!(prune(&cairn, v1::PruneRequest { dry_run: true, ..of_orders() }).await, (42, 3, 0));
    assert_eq!(removed_to(&cairn, "order|covered").await, 0);
    assert_eq!([prune(&cairn, of_orders()).await, prune(&cairn, of_orders()).await], [(42, 3, 0), (0, 3, 0)]);
    for (id, expected) in [("order|covered", 40), ("order|inside", 2), ("order|none", 0), ("other|1", 0)] {
        assert_eq!(removed_to(&cairn, id).await, expected, "{id}");
    }
    assert_eq!(prune(&cairn, v1::PruneRequest { ignore_snapshots: true, ..of_orders() }).await, (81, 0, 0));
    // The writer is not fenced.
    write(&cluster, "order|none", [event(42, b"x")]).await;

    for request in [
        v1::PruneRequest { persistence_id_prefix: String::new(), ..of_orders() },
        v1::PruneRequest { all_journals: true, ..of_orders() },
        v1::PruneRequest { older_than_millis: None, ..of_orders() },
    ] {
        assert!(matches!(cairn.maintenance().prune(request, drop).await, Err(Error::Invalid { .. })));
    }
}

#[tokio::test]
async fn prune_keeps_what_a_group_has_not_acknowledged_or_has_parked() {
    let cluster = Cluster::bootstrap_stable(1, 2).await;
    let cairn = client_of(cluster.node(1)).await;
    let request = v1::PruneRequest { ignore_snapshots: true, ..of_orders() };
    consumers::create(&cluster, GroupSettings { tag: "r".into(), attempts_max: 1, ..GroupSettings::default() }).await;
    for id in ["order|good", "order|bad"] {
        for (number, tags) in [(1, &[][..]), (2, &["r"]), (3, &["r"]), (4, &[])] {
            write(&cluster, id, [tagged(number, 1, tags)]).await;
        }
    }
    assert_eq!(prune(&cairn, request.clone()).await, (2, 0, 2), "the first events do not match the group");

    let mut member = Member::join(&cluster, 1, 0).await;
    let is_pruned = eventually("the progress is stored", async || {
        prune(&cairn, request.clone()).await;
        let is_parked = !cairn.groups().await.ok()?[0].parked.is_empty();
        (is_parked && [removed_to(&cairn, "order|good").await, removed_to(&cairn, "order|bad").await] == [4, 2]).then_some(())
    });
    tokio::select! {
        seen = member.take_except(usize::MAX, ("order|bad", 3)) => unreachable!("{seen:?}"),
        () = is_pruned => {}
    }
    assert_eq!(prune(&cairn, request.clone()).await, (0, 0, 1));
    assert_eq!(consumers::until_finished(&cluster).await.deleted_events, 0);
    assert_eq!(prune(&cairn, v1::PruneRequest { ignore_consumers: true, ..request }).await, (2, 0, 0));
}

#[tokio::test]
async fn event_without_a_time_lags_only_since_the_group_read_it() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    cluster.journal(1).import(crate::import::import_request("a", 1, 0)).await.expect("is stored");
    consumers::create(&cluster, GroupSettings::default()).await;
    let (cairn, _member) = (client_of(cluster.node(1)).await, Member::join(&cluster, 1, 0).await);
    let lag = eventually("the event lags", async || Some(cairn.groups().await.ok()?[0].lag_millis).filter(|lag| *lag > 0)).await;
    assert!(lag < 86_400_000, "{lag}");
}
