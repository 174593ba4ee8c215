//! Repairs, undeletes and the audit trail, on whole nodes.

use cairn_api::v1::repair_request::Change;
use cairn_api::v1::replacement::NewMetadata;
use cairn_api::v1::{self, Reason};
use cairn_client::{Cairn, Error, NodeId, StoredEvent};
use cairn_machine::limits::ATOMIC_WRITE_BYTES_MAX;
use cairn_testkit::{Cluster, client_of, event, eventually, reason, stored, stored_event, write_request};
use futures::{StreamExt, TryStreamExt};

use crate::read::{delete, write};

/// Of `two`.
const SHA256: &str = "3fc4ccfe745870e2c0d99f71f30ff0656c8dedd41cc1d7d3d376b0dbe685e2f3";

pub fn request(id: &str, sequence_number: i64, change: Change) -> v1::RepairRequest {
    v1::RepairRequest { persistence_id: id.to_owned(), sequence_number, change: Some(change), ..Default::default() }
}

pub fn payload(data: impl Into<bytes::Bytes>) -> Change {
    Change::Replace(v1::Replacement { data: Some(data.into()), ..Default::default() })
}

pub async fn revise(cairn: &Cairn, id: &str, number: i64, change: Change) -> v1::RepairResponse {
    cairn.maintenance().repair(request(id, number, change)).await.expect("repairs")
}

fn inspection(sequence_number: i64, original: bool) -> v1::InspectRequest {
    v1::InspectRequest { persistence_id: "a".to_owned(), sequence_number, original }
}

pub async fn replay(cairn: &Cairn) -> Vec<StoredEvent> {
    cairn.journal("a").expect("is valid").replay(..).start().collect_all().await.expect("replays")
}

pub async fn trail(cairn: &Cairn) -> Vec<String> {
    let (mut entries, mut request) = (Vec::new(), v1::ListAuditRequest { limit: 2, ..Default::default() });
    loop {
        let page = cairn.maintenance().audit_trail(request.clone()).await.expect("lists");
        entries.extend(page.entries.iter().map(|entry| format!("{} {}: {}", entry.action, entry.persistence_id, entry.detail)));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return entries;
        }
    }
}

#[tokio::test]
async fn every_kind_of_read_sees_a_revision_and_nothing_else_changes() {
    let cluster = Cluster::bootstrap_stable(1, 2).await;
    let cairn = client_of(cluster.node(1)).await;
    // The write spans pages, and the skipped events surround a page boundary.
    let tagged = |number| v1::Event { tags: vec!["red".to_owned()], ..event(number, &[7; 400]) };
    write(&cluster, "a", (1..=1_500).map(tagged)).await;
    let mut expected = replay(&cairn).await;
    let metadata = v1::Payload { serializer_id: 3, manifest: "meta".to_owned(), data: "data".into() };
    let new = v1::Replacement {
        data: Some("new".into()),
        manifest: Some("v2".to_owned()),
        new_metadata: Some(NewMetadata::Metadata(metadata.clone())),
        ..Default::default()
    };
    revise(&cairn, "a", 2, Change::Replace(new)).await;
    let replaced = &mut expected[1].event;
    (replaced.payload.bytes, replaced.payload.manifest, replaced.metadata) =
        ("new".into(), "v2".to_owned(), Some(metadata.into()));
    for number in (270..300).chain([1, 1_500]) {
        revise(&cairn, "a", number, Change::Skip(true)).await;
        expected.retain(|stored| stored.event.sequence_number.to_wire() != number);
    }

    let journal = cairn.journal("a").expect("is valid");
    assert!(replay(&cairn).await == expected);
    let followed: Vec<_> = journal.follow(1).take(expected.len()).try_collect().await.expect("follows");
    let backward: Vec<_> = journal.read(..).backward().start().try_collect().await.expect("reads");
    let last: Vec<_> = journal.read(..).last(1).start().try_collect().await.expect("reads");
    let queried = cairn.subscribe().tag("red").current().start().map_ok(|event| event.stored);
    let queried: Vec<_> = queried.try_collect().await.expect("queries");
    assert!(followed == expected && queried == expected && backward.iter().rev().eq(&expected));
    assert_eq!(last, expected[expected.len() - 1..]);
    assert_eq!(journal.replay(270..).max(1).start().collect_all().await.expect("replays")[0].event.sequence_number.0, 300);
    let replayed = journal.replay(..).include_skipped().start().collect_all().await.expect("replays");
    let backward = journal.read(..).include_skipped().backward().start().collect_all().await.expect("reads");
    let queried = cairn.subscribe().tag("red").include_skipped().current().start().map_ok(|event| event.stored);
    let queried: Vec<_> = queried.try_collect().await.expect("queries");
    assert!(replayed.len() == 1_500 && queried == replayed && backward.iter().rev().eq(&replayed));
    for StoredEvent { event, repair, .. } in replayed {
        let number = event.sequence_number.0;
        assert_eq!((repair.skipped, repair.replaced), (matches!(number, 1 | 270..300 | 1_500), number == 2), "{number}");
        assert_eq!(event.payload.bytes.len(), if number == 2 { 3 } else { 400 });
    }
    // The writer is not fenced, and the number of the skipped last event stays used.
    assert_eq!(journal.highest().await.expect("reads").highest.0, 1_500);
    write(&cluster, "a", [event(1_501, b"x")]).await;
}

#[tokio::test]
async fn guards_refuse_a_revision_and_only_changes_are_recorded() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    let (cairn, big) = (client_of(cluster.node(1)).await, vec![0; ATOMIC_WRITE_BYTES_MAX / 2]);
    write(&cluster, "a", [event(1, b"one"), event(2, b"two"), event(4, &big)]).await;
    delete(&cluster, "a", 1, true).await;
    let (maintenance, before) = (cairn.maintenance(), replay(&cairn).await);
    let guarded = |sha256: &str| v1::RepairRequest { expected_sha256: sha256.to_owned(), ..request("a", 2, payload("new")) };
    for (id, number) in [("b", 1), ("a", 1), ("a", 3), ("a", 5)] {
        let outcome = maintenance.repair(request(id, number, Change::Skip(true))).await;
        assert!(matches!(outcome, Err(Error::NotFound { .. })), "{id} {number}: {outcome:?}");
    }
    let empty = Change::Replace(v1::Replacement::default());
    for invalid in [request("a", 2, payload(big)), request("a", 0, payload("")), request("a", 2, empty), guarded("3fc4")] {
        assert!(matches!(maintenance.repair(invalid).await, Err(Error::Invalid { .. })));
    }
    // It would fit as it is stored, but not as an import sends it.
    write(&cluster, "many", (1..=1_000).map(|number| event(number, b""))).await;
    let manifests = 1_000 * event(1, b"").payload.map_or(0, |payload| payload.manifest.len());
    let unimportable = request("many", 1, payload(vec![0; ATOMIC_WRITE_BYTES_MAX - manifests - 6_000]));
    assert!(matches!(maintenance.repair(unimportable).await, Err(Error::Invalid { .. })));
    assert!(matches!(maintenance.repair(guarded(&"0".repeat(64))).await, Err(Error::Unsafe { .. })));
    let planned = maintenance.repair(v1::RepairRequest { dry_run: true, ..guarded(SHA256) }).await.expect("plans");
    assert!(planned.changed && planned.old_sha256 == SHA256 && replay(&cairn).await == before);
    assert_eq!(trail(&cairn).await, [""; 0]);

    for changed in [true, false] {
        assert_eq!(maintenance.repair(guarded(&SHA256.to_uppercase())).await.expect("repairs").changed, changed);
    }
    for skips in [true, false] {
        revise(&cairn, "a", 2, Change::Skip(skips)).await;
    }
    let late = v1::RepairRequest { revisions: Some(1), ..request("a", 2, Change::Skip(true)) };
    let mut service = v1::maintenance_client::MaintenanceClient::new(cluster.channel(1));
    assert_eq!(reason(service.repair(late).await), Reason::Unsafe, "a late duplicate does not skip it again");
    assert_eq!(replay(&cairn).await[0].event.payload.bytes, "new");
    assert_eq!(maintenance.inspect(inspection(2, true)).await.expect("is stored").sha256, SHA256);
    assert_eq!(
        trail(&cairn).await,
        ["journal skip --undo a: event 2", "journal skip a: event 2", "journal replace a: event 2: payload"]
    );
}

#[tokio::test]
async fn undelete_restores_what_is_stored() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    let cairn = client_of(cluster.node(1)).await;
    write(&cluster, "a", (1..=5).map(|number| event(number, b"x"))).await;
    let all = replay(&cairn).await;
    delete(&cluster, "a", 1, true).await;
    delete(&cluster, "a", 4, false).await;
    for (from, dry_run, restored, visible) in
        [(0, true, (2, 4), 1), (4, false, (4, 4), 2), (0, false, (2, 3), 4), (0, false, (0, 0), 4)]
    {
        let request = v1::UndeleteRequest { persistence_id: "a".to_owned(), from, dry_run, revisions: None };
        let response = cairn.maintenance().undelete(request).await.expect("undeletes");
        assert_eq!(((response.from, response.to), response.removed_to), (restored, 1));
        assert_eq!(replay(&cairn).await, all[5 - visible..]);
    }
    assert_eq!(trail(&cairn).await, ["journal undelete a: events 2 to 3", "journal undelete a: events 4 to 4"]);
}

#[tokio::test]
async fn retry_of_the_original_gets_its_reply_from_every_leader_while_one_node_is_purged() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let cairn = client_of(cluster.node(1)).await;
    let original = stored(&cluster.write("a", 1, b"original").await);
    cluster.write("a", 2, b"later").await;
    revise(&cairn, "a", 1, payload("new")).await;
    let purge = v1::PurgeRequest { purge_id: 7, node_id: 2, cluster_id: cluster.status(1).await.cluster_id, dry_run: false };
    let original_on = async |node| {
        let response = v1::maintenance_client::MaintenanceClient::new(cluster.channel(node)).inspect(inspection(1, true)).await;
        response.map(|response| stored_event(&response.into_inner().event.expect("is set")).event.payload.bytes)
    };
    cairn.cluster().purge(purge).await.expect("starts");
    eventually("node 2 has erased it", async || {
        original_on(2).await.err().filter(|status| status.code() == tonic::Code::NotFound)
    })
    .await;

    for node in 1..=3 {
        eventually("it leads", async || {
            let _ = cairn.cluster().transfer_leader(None, Some(NodeId(node))).await;
            (cluster.leader(0).await == node).then_some(())
        })
        .await;
        assert_eq!(stored(&cluster.write("a", 1, b"original").await), original);
        let other = cluster.journal(node).write(write_request("a", 1, b"")).await.expect("responds").into_inner();
        assert!(matches!(other.outcomes[0].kind, Some(v1::write_outcome::Kind::Refused(_))), "{other:?}");
        assert_eq!(cluster.payloads(node, "a").await, [&b"new"[..], b"later"]);
    }
    assert_eq!(original_on(3).await.expect("is not purged"), "original");
    let digest = async |node| cluster.node(node).shard_digest(cairn_machine::ShardId(0)).await.ok();
    let [one, two] = eventually("two nodes rest at one entry", async || {
        Some([digest(1).await?, digest(2).await?]).filter(|[one, two]| one.applied == two.applied)
    })
    .await;
    assert_eq!(one.hash, two.hash);
    assert_eq!(trail(&cairn).await[0], "cluster purge : started purge 0000000000000007");
}
