use cairn_machine::limits::FORMER_WRITERS_MAX;
use cairn_machine::{FormerWriter, SequenceNumber, WriterEpoch};

use super::*;
use crate::store::tests::harness::id;

/// Sets the head of a journal that is named after its id, as changed in `memtable`.
fn put(table: &mut HeadTable, journal: u64, head: Head, memtable: u64) {
    let (name, head) = (id(&journal.to_string()), Head { journal: JournalId(journal), ..head });
    let slot = table.find(&name, Guess::default()).unwrap_or_else(|| table.insert(name, head.clone()));
    table.update(slot, head, PartId { memtable, index: 0 });
}

/// Also checks that both indexes agree.
fn get(table: &HeadTable, journal: u64) -> Option<&Head> {
    let head = table.find(&id(&journal.to_string()), Guess::default()).map(|slot| &table[slot].head);
    assert_eq!(head, table.of_journal(JournalId(journal)).map(|slot| &slot.head));
    head
}

/// Cycles through `journals` journals ten times, and returns the hits in the last round.
fn round_robin_hits(journals: u64, heads_max: usize) -> usize {
    let mut table = HeadTable::new(Seeded(7), heads_max);
    let round = |number| {
        let is_found = |journal: &u64| {
            let highest = get(&table, *journal).map(|head| head.highest.0);
            assert!(highest.is_none_or(|highest| highest == number - 1), "the table returned a stale head");
            put(&mut table, *journal, Head { highest: SequenceNumber(number), ..Head::default() }, 0);
            table.evict(1, usize::MAX);
            assert!(table.len() <= heads_max);
            highest.is_some()
        };
        (0..journals).filter(is_found).count()
    };
    (1..=10).map(round).fold(0, |_, found| found)
}

#[test]
fn hit_rate_degrades_gradually_beyond_capacity() {
    assert_eq!(round_robin_hits(3_000, 3_000), 3_000);
    assert!(round_robin_hits(1_100, 1_000) > 800, "{}", round_robin_hits(1_100, 1_000));
    assert_eq!(round_robin_hits(3, 0), 0);
}

#[test]
fn heads_that_grow_stay_within_the_size_limit() {
    let mut table = HeadTable::new(Seeded(7), usize::MAX);
    table.bytes_max = 300 * SLOT_BYTES;
    let former = FormerWriter { writer: WriterId::default(), epoch: WriterEpoch(1) };
    let counts = [0, FORMER_WRITERS_MAX, 0].map(|writers| {
        let head = Head { former_writers: std::iter::repeat_n(former.clone(), writers).collect(), ..Head::default() };
        for journal in (0..500).cycle().take(3_000) {
            put(&mut table, journal, head.clone(), 0);
            table.evict(1, usize::MAX);
            assert!(table.bytes <= table.bytes_max);
        }
        let slots = table.blocks.iter().flatten().flatten();
        assert_eq!((table.len, table.bytes), (slots.clone().count(), slots.map(Slot::bytes).sum()));
        table.len()
    });
    assert!(counts[0] == 300 && counts[2] == 300 && (30..150).contains(&counts[1]), "{counts:?}");
}

#[test]
fn dirty_heads_outlast_the_limit_until_they_are_clean() {
    let mut table = HeadTable::new(Seeded(7), 0);
    (0..30).for_each(|journal| put(&mut table, journal, Head::default(), journal / 10 + 1));
    for dirty_from in 1..=4 {
        while table.evict(dirty_from, 3) {}
        let left = Vec::from_iter((0..30).filter(|journal| get(&table, *journal).is_some()));
        assert_eq!(left, Vec::from_iter((dirty_from - 1) * 10..30));
        assert_eq!(table.excess_bytes(), left.len() * SLOT_BYTES);
    }
}

#[test]
fn guesses_are_right_and_a_wrong_one_is_harmless() {
    let mut table = HeadTable::new(Seeded(7), usize::MAX);
    (0..100).for_each(|journal| put(&mut table, journal, Head::default(), 0));
    let names = Vec::from_iter((0..=100).map(|journal| id(&journal.to_string())));
    let guesses = table.prefetch(&Seeded(7).hashes(names.iter()));
    for (name, own) in names.iter().zip(&guesses) {
        assert!(guesses.iter().all(|guess| table.find(name, *guess) == own.0), "{name}");
    }
    assert_eq!(guesses.iter().filter(|guess| guess.0.is_some()).count(), 100);
}
