use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::engine::Engine;
use crate::memory_engine::{MemoryDisk, MemoryEngine};
use crate::store::read::changed::first_changed;
use crate::store::tests::harness::id;

fn state(hash_seed: u64) -> State {
    let keyspace = MemoryEngine::open(MemoryDisk::new()).open("t").expect("opens");
    State::new(keyspace, 1, Meta::default(), &StoreSettings { hash_seed, cached_heads_max: 1, ..StoreSettings::default() })
}

/// The highest sequence number in each saved head, by journal.
fn saved(memtable: &Memtable) -> BTreeMap<u64, u64> {
    let decoded = memtable.parts.iter().map(|part| {
        let (name, encoded) = memtable.saved_heads.get(part.saved_at);
        let head = Head::decode(&Bytes::copy_from_slice(encoded)).expect("decodes");
        assert_eq!((name, part.writes.journal), (head.journal.to_string().as_bytes(), head.journal));
        (head.journal.0, head.highest.0)
    });
    decoded.collect()
}

proptest! {
    /// A step changes a head, freezes, or advances the flush.
    #[test]
    fn frozen_memtable_gets_its_heads_as_they_were_at_the_freeze(steps in vec(1..12u64, 0..200)) {
        let (mut state, mut changed) = (state(7), VecDeque::from([BTreeMap::new()]));
        for (step, highest) in steps.into_iter().zip(1..) {
            match step {
                9 if state.may_freeze() => {
                    state.freeze();
                    changed.push_back(BTreeMap::new());
                }
                9.. if state.frozen.is_empty() => {}
                9.. => if let Some(frozen) = state.save_heads(2) {
                    prop_assert_eq!(Some(saved(&frozen.memtable)), changed.pop_front());
                    drop(frozen);
                    let flushed = state.pop_flushed().and_then(Arc::into_inner).expect("is not shared");
                    state.keep_spare(flushed.memtable.recycled());
                },
                journal => {
                    let head = Head { journal: JournalId(journal), highest: SequenceNumber(highest), ..Head::default() };
                    state.put_head(id(&journal.to_string()), Guess::default(), head, false);
                    changed.back_mut().expect("there is an active memtable").insert(journal, highest);
                }
            }
            state.evict_heads(usize::MAX);
            let heads = first_changed(&state, |_| false, |_| true, usize::MAX).into_values();
            let mut dirty = Vec::from_iter(heads.map(|head| (head.journal.0, head.highest.0)));
            dirty.sort_unstable();
            prop_assert_eq!(dirty, Vec::from_iter(BTreeMap::from_iter(changed.iter().flat_map(BTreeMap::clone))));
        }
    }
}

#[test]
fn replicas_rarely_flush_at_the_same_entry() {
    const BYTES_MAX: usize = 1_000;
    let full_at = |seed| {
        let mut state = state(seed);
        let is_full = move |_: &usize| {
            state.active.bytes += 1;
            if state.has_capacity(BYTES_MAX) {
                return false;
            }
            assert!((BYTES_MAX * 3 / 4..=BYTES_MAX).contains(&state.active.bytes), "{}", state.active.bytes);
            state.freeze();
            true
        };
        (0..100 * BYTES_MAX).filter(is_full).collect::<Vec<_>>()
    };
    let (one, other) = (full_at(1), full_at(2));
    assert!(one.iter().filter(|entry| other.contains(entry)).count() < 5, "{one:?} and {other:?}");
}
