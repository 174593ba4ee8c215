//! Records: small values beside the journals, replaced by compare-and-swap.

use super::unchanged;
use crate::change::{Change, Decision, ShardState};
use crate::command::{PutRecord, record_digest};
use crate::limits::RECORDS_MAX;
use crate::reply::{RecordReply, Reply};

pub(super) fn decide(shard: &ShardState, put: &PutRecord) -> Decision {
    let stored = shard.records.get(&put.key);
    // A retry, or a change that has the same effect.
    if put.kept.is_none() && stored == put.value.as_ref() {
        return unchanged(Reply::Record(RecordReply::Stored));
    }
    if stored.map(record_digest) != put.replaces {
        return unchanged(Reply::Record(RecordReply::Changed));
    }
    if stored.is_none() && shard.records.len() >= RECORDS_MAX {
        return unchanged(Reply::Record(RecordReply::Full));
    }
    let change = Change::PutRecord { key: put.key.clone(), value: put.applied_to(stored.map_or(&[], |stored| stored)) };
    Decision { reply: Reply::Record(RecordReply::Stored), changes: vec![change] }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::PersistenceId;

    fn put(shard: &mut ShardState, key: &str, old: Option<&'static str>, new: Option<&'static str>) -> RecordReply {
        let put = PutRecord::new(PersistenceId::new(key).expect("is valid"), old.map(Bytes::from).as_ref(), new.map(Bytes::from));
        let Decision { reply: Reply::Record(reply), changes } = decide(shard, &put) else { panic!("another reply") };
        changes.iter().for_each(|change| shard.apply(change));
        reply
    }

    #[test]
    fn record_changes_only_from_the_value_that_was_read() {
        let mut shard = ShardState::default();
        for (old, new, reply, stored) in [
            (None, Some("a"), RecordReply::Stored, Some("a")),
            (None, Some("a"), RecordReply::Stored, Some("a")),
            (None, Some("b"), RecordReply::Changed, Some("a")),
            (Some("a"), Some("b"), RecordReply::Stored, Some("b")),
            (Some("a"), Some("c"), RecordReply::Changed, Some("b")),
            (Some("a"), None, RecordReply::Changed, Some("b")),
            (Some("b"), None, RecordReply::Stored, None),
            (Some("b"), Some("c"), RecordReply::Changed, None),
        ] {
            assert_eq!(put(&mut shard, "key", old, new), reply, "{old:?} to {new:?}");
            assert_eq!(shard.records.values().next(), stored.map(Bytes::from).as_ref());
        }
        assert_eq!(shard, ShardState::default(), "no position or journal is used");
    }

    #[test]
    fn difference_gives_the_new_value_once() {
        let (key, values) =
            (PersistenceId::new("key").expect("is valid"), ["a", "aa", "aba", "abba", "b", "abc", ""].map(Bytes::from));
        for (old, new) in values.iter().flat_map(|old| values.iter().map(move |new| (old, new))).filter(|(old, new)| old != new) {
            let mut shard = ShardState { records: [(key.clone(), old.clone())].into(), ..ShardState::default() };
            let put = PutRecord::of_difference(key.clone(), old, new);
            decide(&shard, &put).changes.iter().for_each(|change| shard.apply(change));
            assert_eq!(shard.records[&key], new, "from {old:?}");
            assert_eq!(decide(&shard, &put), unchanged(Reply::Record(RecordReply::Changed)));
        }
        assert_eq!(PutRecord::of_difference(key, &"a1bc".into(), &"a22bc".into()).value, Some("22".into()));
    }

    #[test]
    fn full_shard_still_replaces_and_deletes_records() {
        let mut shard = ShardState::default();
        (0..RECORDS_MAX).for_each(|key| assert_eq!(put(&mut shard, &key.to_string(), None, Some("a")), RecordReply::Stored));
        assert_eq!(put(&mut shard, "new", None, Some("a")), RecordReply::Full);
        assert_eq!(put(&mut shard, "0", Some("a"), Some("b")), RecordReply::Stored);
        assert_eq!(put(&mut shard, "1", Some("a"), None), RecordReply::Stored);
        assert_eq!(put(&mut shard, "new", None, Some("a")), RecordReply::Stored);
    }
}
