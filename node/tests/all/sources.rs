//! The conversion of source offsets.

use cairn_api::Offset;
use cairn_api::v1;
use cairn_client::{
    Cairn, Conversion, DeleteMarks, Deletion, Error, Event, ImportedWrite, Origin, PersistenceId, Position, SequenceNumber,
    Source, SourceKind, SourceOffsets, SubscriptionOffset, Unconvertible, Write, WriterId,
};
use cairn_testkit::{Cluster, client_of};
use futures::TryStreamExt;

pub fn source(name: &str) -> Source {
    Source { name: WriterId::new(name).unwrap(), kind: SourceKind::EventNumbers }
}

pub fn import_request(id: &str) -> v1::SourcedImportRequest {
    let import = Some(crate::import::import_request(id, 3, 1));
    v1::SourcedImportRequest { import, source: Some((&source("old")).into()), offsets: vec![1] }
}

/// Imports one event, whose journal and sequence number are named after its offset.
pub async fn import(cairn: &Cairn, source: &Source, offsets: impl IntoIterator<Item = i64>) {
    for offset in offsets {
        let write = Write {
            persistence_id: PersistenceId::new(format!("{}|{}", source.name.as_str(), offset * 7_919)).unwrap(),
            writer: source.name.clone(),
            epoch: None,
            after: None,
            atomic_writes: vec![vec![Event { sequence_number: SequenceNumber(offset.unsigned_abs()), ..Event::default() }]],
        };
        let source = Some(SourceOffsets { source: source.clone(), offsets: vec![offset] });
        let write = ImportedWrite { write, origins: vec![Origin::default()], marks: DeleteMarks::default(), source };
        cairn.import_batch(&[write]).await.unwrap().remove(0).all_stored().unwrap();
    }
}

async fn convert(cairn: &Cairn, name: Option<&str>, offset: i64) -> Result<SubscriptionOffset, Unconvertible> {
    let name = name.map(|name| source(name).name);
    match cairn.convert_offset(name.as_ref(), SourceKind::EventNumbers, offset).await.unwrap() {
        Conversion::Exact { offset, .. } => Ok(offset),
        Conversion::Refused { reason, .. } => Err(reason),
    }
}

/// The offsets of the events that a projection gets which continues from `offset`.
pub async fn continued(cairn: &Cairn, name: Option<&str>, offset: i64) -> Result<Vec<i64>, Unconvertible> {
    let events = cairn.subscribe().after(convert(cairn, name, offset).await?).current().start().into_stream();
    let mut offsets: Vec<_> = events.map_ok(|event| event.stored.event.sequence_number.to_wire()).try_collect().await.unwrap();
    offsets.sort_unstable();
    Ok(offsets)
}

async fn offset_of(cairn: &Cairn, position: u64) -> SubscriptionOffset {
    SubscriptionOffset::from_bytes(&Offset::new(cairn.cluster_id().await.unwrap(), vec![Position(position)]).to_bytes()).unwrap()
}

#[tokio::test]
async fn copied_offsets_continue_exactly_in_every_shard_and_others_are_refused() {
    let mut cluster = Cluster::bootstrap_stable(3, 4).await;
    let (cairn, old) = (client_of(cluster.node(1)).await, source("old"));
    assert_eq!(continued(&cairn, None, 1).await, Err(Unconvertible::UnknownSource));
    let offsets = [2, 3, 4, 7, 8, 10, 11, 12, 15, 16, 17, 18];
    import(&cairn, &old, offsets).await;
    assert_eq!(continued(&cairn, None, 4).await, Err(Unconvertible::BeyondLast), "another shard may lack earlier rows");
    cairn.record_copied(&old, 20).await.unwrap();
    for offset in 0..=20 {
        assert_eq!(continued(&cairn, None, offset).await, Ok(Vec::from_iter(offsets.into_iter().filter(|at| *at > offset))));
    }
    assert_eq!(continued(&cairn, None, 21).await, Err(Unconvertible::BeyondLast));
    let before = convert(&cairn, None, 16).await.unwrap();
    assert!(before.positions().unwrap().1.iter().filter(|position| position.0 > 0).count() > 1, "{before:?}");

    for offset in offsets {
        let journal = cairn.journal(format!("old|{}", offset * 7_919)).unwrap();
        journal.delete_to(SequenceNumber(99), Deletion::Permanent).await.unwrap();
    }
    import(&cairn, &old, [19]).await;
    cluster.kill(2);
    cluster.start(2).await;
    let cairn = client_of(cluster.node(2)).await;
    assert_eq!(convert(&cairn, None, 16).await, Ok(before));
    assert_eq!(convert(&cairn, None, 19).await, Err(Unconvertible::Disorder));
    cairn.record_disorder(&old, 9).await.unwrap();
    assert_eq!(convert(&cairn, None, 16).await, Err(Unconvertible::Disorder));
    let info = cairn.sources().await.unwrap().remove(0);
    assert_eq!((info.lowest, info.highest, info.copied_to, info.disorder_from), (Some(2), Some(19), Some(20), Some(9)));
}

#[tokio::test]
async fn offset_that_may_be_of_another_source_needs_a_name() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    let (cairn, first) = (client_of(cluster.node(1)).await, source("first"));
    for source in [first.clone(), Source { kind: SourceKind::StateNumbers, ..source("states") }] {
        import(&cairn, &source, [1, 2]).await;
        cairn.record_copied(&source, 2).await.unwrap();
    }
    assert_eq!(convert(&cairn, None, 2).await, Ok(offset_of(&cairn, 2).await));
    import(&cairn, &source("second"), [5, 6]).await;
    cairn.record_copied(&source("second"), 6).await.unwrap();
    assert_eq!(convert(&cairn, None, 5).await, Err(Unconvertible::Ambiguous));
    assert_eq!(continued(&cairn, Some("second"), 5).await, Ok(vec![6]));
    assert_eq!(convert(&cairn, Some("first"), 5).await, Err(Unconvertible::BeyondLast));
    assert_eq!(convert(&cairn, Some("third"), 5).await, Err(Unconvertible::UnknownSource));

    let cluster = Cluster::bootstrap_stable(1, 1).await;
    cluster.write("migrated without offsets", 1, b"").await;
    let cairn = client_of(cluster.node(1)).await;
    import(&cairn, &first, [1]).await;
    cairn.record_copied(&first, 1).await.unwrap();
    assert_eq!(convert(&cairn, None, 1).await, Err(Unconvertible::Ambiguous));
}

#[tokio::test]
async fn only_the_pinned_offset_converts_and_a_pin_is_checked_and_audited() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    for number in 1..=3 {
        cluster.write("a", number, b"").await;
    }
    let (cairn, old) = (client_of(cluster.node(1)).await, source("old"));
    let pin = async |position, replace| cairn.pin_offset(&old, 400, &offset_of(&cairn, position).await, replace).await;
    assert!(matches!(pin(4, false).await, Err(Error::Invalid { .. })));
    assert_eq!((pin(1, false).await, pin(1, false).await), (Ok(()), Ok(())));
    assert!(matches!(pin(2, false).await, Err(Error::Unsafe { .. })));
    assert_eq!(continued(&cairn, None, 400).await, Ok(vec![2, 3]));
    assert_eq!(continued(&cairn, None, 399).await, Err(Unconvertible::NotRecorded));
    pin(2, true).await.unwrap();
    assert_eq!(continued(&cairn, None, 400).await, Ok(vec![3]));
    assert_eq!(cairn.sources().await.unwrap()[0].pinned, [400]);
    let trail = cairn.maintenance().audit_trail(v1::ListAuditRequest::default()).await.unwrap();
    assert_eq!(trail.entries[0].detail, "offset 400 of \"old\" is position 2");
}
