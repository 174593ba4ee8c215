//! An operator's deletions with their audit entries, and deletions that arrive after an undelete.

use cairn_api::v1::delete_request::{Events, What};
use cairn_api::v1::maintenance_client::MaintenanceClient;
use cairn_api::v1::{self, Reason};
use cairn_client::{Cairn, Criteria, Deletion, NewSnapshot, PersistenceId, SequenceNumber};
use cairn_testkit::{Cluster, client_of, event, reason};

use crate::import::{deleted_request, import};
use crate::read::write;
use crate::revisions::{replay, trail};

pub async fn undelete(cairn: &Cairn) {
    let request = v1::UndeleteRequest { persistence_id: "a".to_owned(), ..Default::default() };
    assert!(cairn.maintenance().undelete(request).await.expect("undeletes").to > 0);
}

async fn five_events() -> (Cluster, Cairn, PersistenceId) {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    write(&cluster, "a", (1..=5).map(|number| event(number, b"x"))).await;
    let cairn = client_of(cluster.node(1)).await;
    (cluster, cairn, PersistenceId::new("a").expect("is valid"))
}

#[tokio::test]
async fn no_deletion_from_before_an_undelete_undoes_it() {
    let (mut cluster, cairn, id) = five_events().await;
    let deletion = |to, permanent, revisions| v1::DeleteToRequest {
        persistence_id: "a".into(),
        to,
        permanent,
        revisions,
        ..Default::default()
    };
    for _second_time_with_a_revision_count in 0..2 {
        cairn.journal_of(id.clone()).delete_to(SequenceNumber(3), Deletion::Logical).await.unwrap();
        undelete(&cairn).await;
    }
    cluster.stop(1).await;
    cluster.start_all().await;
    let cairn = client_of(cluster.node(1)).await;
    for (to, permanent, revisions) in [(3, false, None), (3, false, Some(1)), (5, true, None), (i64::MAX, false, None)] {
        assert_eq!(reason(cluster.journal(1).delete_to(deletion(to, permanent, revisions)).await), Reason::Unsafe, "{to}");
    }
    let what = Some(What::Events(Events { to: 3, permanent: false }));
    let of_operator = v1::DeleteRequest { persistence_id: "a".into(), what, revisions: 1, ..Default::default() };
    assert_eq!(reason(MaintenanceClient::new(cluster.channel(1)).delete(of_operator).await), Reason::Unsafe);
    let imported = import(&cluster, 1, deleted_request("a", 6, 0)).await.unwrap();
    assert!(matches!(imported.outcomes[0].kind, Some(v1::write_outcome::Kind::Refused(_))), "{imported:?}");
    assert_eq!(replay(&cairn).await.len(), 5);

    // The retention of an actor whose client sends no count resumes with its next event.
    write(&cluster, "a", [event(6, b"x")]).await;
    assert_eq!(cluster.journal(1).delete_to(deletion(6, false, None)).await.unwrap().into_inner().deleted_to, 6);
}

#[tokio::test]
async fn trail_has_exactly_what_each_deletion_took() {
    let (_cluster, cairn, id) = five_events().await;
    let (maintenance, journal) = (cairn.maintenance(), cairn.journal_of(id.clone()));
    for (to, deletion, dry_run, deleted, visible) in [
        (2, Deletion::Logical, true, (1, 2), 5),
        (2, Deletion::Logical, false, (1, 2), 3),
        (2, Deletion::Logical, false, (0, 0), 3),
        (3, Deletion::Permanent, false, (1, 3), 2),
        (99, Deletion::Logical, false, (4, 5), 0),
    ] {
        let response = maintenance.delete_events(&id, SequenceNumber(to), deletion, dry_run).await.unwrap();
        assert_eq!(((response.from, response.to), replay(&cairn).await.len()), (deleted, visible));
    }
    for number in [0, 2, 4, 5] {
        journal.save_snapshot(NewSnapshot { sequence_number: SequenceNumber(number), ..NewSnapshot::default() }).await.unwrap();
    }
    for (to, dry_run, deleted, left) in [(4, true, 3, 4), (0, false, 1, 3), (4, false, 2, 1), (4, false, 0, 1)] {
        let criteria = Criteria { sequence_number_max: SequenceNumber(to), ..Criteria::LATEST };
        let response = maintenance.delete_snapshots(&id, criteria, dry_run).await.unwrap();
        assert_eq!((response.snapshots, journal.snapshots(Criteria::LATEST).await.unwrap().len()), (deleted, left));
    }
    let expected = [
        "snapshot delete a: 2 snapshots, from 2 to 4",
        "snapshot delete a: snapshot 0",
        "journal delete-to a: events 4 to 5",
        "journal delete-to a: events 1 to 3, permanently",
        "journal delete-to a: events 1 to 2",
    ];
    assert_eq!(trail(&cairn).await, expected);
}

#[tokio::test]
async fn late_deletion_of_snapshots_keeps_a_later_save() {
    let (cluster, cairn, id) = five_events().await;
    let journal = cairn.journal_of(id);
    let what = Some(What::Snapshots(Criteria::LATEST.into()));
    let request = v1::DeleteRequest { persistence_id: "a".into(), what, saves: Some(1), ..Default::default() };
    for deleted in [1, 0] {
        journal.save_snapshot(NewSnapshot { sequence_number: SequenceNumber(5), ..NewSnapshot::default() }).await.unwrap();
        let response = MaintenanceClient::new(cluster.channel(1)).delete(request.clone()).await.unwrap();
        assert_eq!(response.into_inner().snapshots, deleted);
    }
    assert_eq!(journal.snapshots(Criteria::LATEST).await.unwrap().len(), 1);
}
