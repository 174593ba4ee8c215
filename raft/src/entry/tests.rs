//! Records round-trip, and decoding never panics.

use proptest::prelude::*;

use super::*;

fn node(id: u64) -> NodeInfo {
    NodeInfo {
        node_id: NodeId(id),
        peer_address: format!("10.0.0.{id}:7001"),
        client_address: String::new(),
        instance_id: Uuid::from_u128(u128::from(id) << 70 | 1),
    }
}

/// Voters in one or two configs, and learners.
fn members() -> impl Strategy<Value = Members> {
    let ids = || proptest::collection::btree_set(1_u64..20, 1..6);
    (proptest::collection::vec(ids(), 1..3), ids()).prop_map(|(configs, learners)| {
        let all = configs.iter().flatten().chain(&learners);
        let nodes: BTreeMap<u64, NodeInfo> = all.map(|id| (*id, node(*id))).collect();
        Membership::new(configs, nodes).expect("every voter has a node")
    })
}

proptest! {
    #[test]
    fn members_and_seen_ids_round_trip(members in members(), seen in proptest::collection::btree_set(any::<u64>(), 0..9)) {
        let record = MembersRecord { members: members.clone(), seen, ancestors: Vec::new() };
        let decoded = MembersRecord::decode(&record.encode_members(), &record.encode_seen());
        prop_assert_eq!(decoded, Ok(record));
        let payload = EntryPayload::Membership(members);
        prop_assert_eq!(decode_payload(&encode_payload(&payload)), Ok(payload));
    }

    #[test]
    fn votes_round_trip(term in any::<u64>(), node_id in any::<u64>(), committed in any::<bool>()) {
        let vote = if committed { Vote::new_committed(term, node_id) } else { Vote::new(term, node_id) };
        prop_assert_eq!(decode_vote(&encode_vote(&vote)), Ok(vote));
        let voted = crate::Voted { term, node_id: NodeId(node_id), is_elected: committed };
        prop_assert_eq!(crate::Voted::decode(&encode_vote(&vote)), Some(voted));
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), kind in 0_u8..4) {
        let raw = Bytes::from(bytes.clone());
        let _ = decode_payload(&raw);
        let _ = decode_vote(&raw);
        let _ = MembersRecord::decode(&raw, &raw);
        // Repeat after a valid header, to reach the rest of the decoder.
        let mut plausible = vec![VERSION, kind];
        plausible.extend(bytes);
        let _ = decode_payload(&Bytes::from(plausible));
    }

    #[test]
    fn truncated_or_corrupt_membership_never_panics(members in members(), at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let whole = encode_payload(&EntryPayload::Membership(members));
        let at = at.index(whole.len());
        prop_assert!(decode_payload(&whole.slice(..at)).is_err(), "a truncated record is rejected");
        let mut changed = whole.to_vec();
        changed[at] = byte;
        let _ = decode_payload(&Bytes::from(changed));
    }
}

#[test]
fn batch_bytes_are_stored_unchanged() {
    let batch = Batch { moment: cairn_machine::Timestamp(7), commands: Vec::new() };
    let payload = EntryPayload::Normal(Record::new(&batch));
    let encoded = encode_payload(&payload);
    assert_eq!(&encoded[HEADER_BYTES..], &batch.encode()[..]);
    let Ok(EntryPayload::Normal(decoded)) = decode_payload(&encoded) else { panic!("expected a batch") };
    assert_eq!(Batch::decode(&decoded.batch()), Ok(batch));
}

/// A committed entry that cannot be decoded would stop every node at every start.
#[test]
fn long_addresses_round_trip() {
    let node = NodeInfo { client_address: format!("{}:7001", "a".repeat(9_000)), ..node(1) };
    let members = Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, node)])).expect("the voter has a node");
    let payload = EntryPayload::Membership(members);
    assert_eq!(decode_payload(&encode_payload(&payload)), Ok(payload));
}

/// Pins the on-disk bytes of version 1. They must never change.
#[test]
fn version_one_format_is_stable() {
    assert_eq!(decode_payload(&Bytes::from_static(&[1, 0])), Ok(EntryPayload::Blank));
    let vote = [1, 5, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 1];
    assert_eq!(decode_vote(&Bytes::copy_from_slice(&vote)), Ok(Vote::new_committed(5, 2)));
    let mut members = vec![1, 2, 1, 0, 0, 0, 1, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0];
    members.extend([3, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, b'p', 1, 0, 0, 0, b'c', 9]);
    members.extend([0; 15]);
    let node = NodeInfo {
        node_id: NodeId(3),
        peer_address: "p".to_owned(),
        client_address: "c".to_owned(),
        instance_id: Uuid::from_u128(9),
    };
    let expected = Membership::new(vec![BTreeSet::from([3])], BTreeMap::from([(3, node)])).unwrap();
    let decoded = decode_payload(&Bytes::copy_from_slice(&members));
    assert_eq!(decoded, Ok(EntryPayload::Membership(expected.clone())));
    assert_eq!(encode_payload(&EntryPayload::Membership(expected)), members);
    assert_eq!(decode_payload(&Bytes::from_static(&[2, 0])), Err(RecordError::UnknownVersion { found: 2 }));
}

/// Pins the on-disk bytes of the record with ancestors. They must never change.
#[test]
fn ancestor_format_is_stable_and_survives_membership_changes() {
    let members = |id| Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, node(id))])).unwrap();
    let ancestor = |id, fork| Ancestor { cluster_id: Uuid::from_u128(id), fork: Position(fork) };
    let ancestors = vec![ancestor(0xCA1, 5), ancestor(0xCA2, 300)];
    let record = MembersRecord { ancestors: ancestors.clone(), ..MembersRecord::default() }.succeeded_by(members(3));
    let fixture = Bytes::from_static(include_bytes!("../../testdata/ancestors-2.bin"));
    assert_eq!(record.encode_seen(), fixture);
    let decode = |seen: &Bytes| MembersRecord::decode(&record.encode_members(), seen);
    assert_eq!(decode(&fixture).as_ref(), Ok(&record));
    assert!((1..fixture.len()).all(|len| decode(&fixture.slice(..len)).is_err()), "a truncated record is rejected");
    assert_eq!(record.succeeded_by(members(4)).ancestors, ancestors);

    let never_restored = MembersRecord::default().succeeded_by(members(3));
    assert_eq!(never_restored.encode_seen(), [1, 1, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0][..], "no ancestors, so version 1");
}
