//! `Journal::read`: directions and counts, and resuming within one state.

use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Deletion, Error, Journal, Read, SequenceNumber};

use crate::common::numbered;

/// A journal of `count` events.
async fn journal(cairn: &Cairn, count: usize) -> Journal {
    let mut writer = cairn.journal("a").unwrap().claim().await.unwrap();
    writer.append_all(numbered(count)).await.unwrap();
    cairn.journal("a").unwrap()
}

async fn numbers(read: &mut Read) -> Result<Vec<u64>, Error> {
    let mut numbers = Vec::new();
    while let Some(stored) = read.next().await? {
        numbers.push(stored.event.sequence_number.0);
    }
    Ok(numbers)
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_read_is_complete_however_often_its_stream_breaks() {
    let cluster = MemoryCairn::with_nodes(3);
    let journal = journal(&cluster.client(), 1_000).await;
    journal.delete_to(SequenceNumber(100), Deletion::Logical).await.unwrap();
    for breaks_after in [None, Some(1), Some(2)] {
        cluster.break_streams_after(breaks_after);
        for (request, expected) in [
            (journal.read(..), Vec::from_iter(101..=1_000)),
            (journal.read(..).backward(), Vec::from_iter((101..=1_000).rev())),
            (journal.read(..).limit(600), Vec::from_iter(101..=700)),
            (journal.read(..).last(600), Vec::from_iter(401..=1_000)),
            (journal.read(..900).last(600).backward(), Vec::from_iter((300..900).rev())),
            (journal.read(50..).last(u64::MAX).include_deleted(), Vec::from_iter(50..=1_000)),
            (journal.read(..).limit(0), Vec::new()),
            (journal.read(1_001..).backward(), Vec::new()),
            (journal.read(..0), Vec::new()),
        ] {
            let mut read = request.clone().start();
            assert_eq!(numbers(&mut read).await.unwrap(), expected, "{request:?}");
            assert_eq!(read.end().map(|end| (end.highest.0, end.deleted_to.0)), Some((1_000, 100)));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn resumed_read_keeps_its_state_or_fails() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.client();
    let journal = journal(&cairn, 1_000).await;
    cluster.break_streams_after(Some(1));
    let mut reads = [
        journal.read(..).last(600),
        journal.read(..).backward().limit(600),
        journal.read(..).include_deleted(),
        journal.read(..),
        journal.read(..).backward(),
    ]
    .map(|request| request.start());
    for read in &mut reads {
        read.next().await.unwrap().unwrap();
    }
    journal.claim().await.unwrap().append("later").await.unwrap();
    journal.delete_to(SequenceNumber(300), Deletion::Logical).await.unwrap();
    cluster.lead(1);
    cluster.stop(0);
    let [mut last, mut limited, with_deleted, mut forward, mut backward] = reads;
    assert_eq!(numbers(&mut last).await.unwrap(), Vec::from_iter(402..=1_000));
    assert_eq!(numbers(&mut limited).await.unwrap(), Vec::from_iter((401..1_000).rev()));
    let with_deleted = with_deleted.collect_all().await.unwrap();
    assert!(with_deleted.len() == 999 && with_deleted.iter().all(|stored| !stored.deleted));
    for read in [&mut forward, &mut backward] {
        assert!(matches!(numbers(read).await, Err(Error::Gone { .. })));
        assert_eq!(read.end(), None);
    }
}
