//! Reads under faults, against the in-memory cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_client::memory::MemoryCairn;
use cairn_client::{
    Cairn, Deletion, Error, Freshness, JournalWriter, NewEvent, NewSnapshot, Position, ReplayEnd, SequenceNumber, ShardId,
    StoredEvent, Write, WriterId,
};
use cairn_machine::{Command, Event};

use crate::common::retry_after_other_command;

pub async fn written(cairn: &Cairn, name: &str, events: usize) -> JournalWriter {
    let mut writer = cairn.journal(name).unwrap().claim().await.unwrap();
    for first in (0..events).step_by(100) {
        let texts = (first..events.min(first + 100)).map(|number| (number + 1).to_string());
        writer.append_all(texts).await.unwrap();
    }
    writer
}

pub fn numbers(events: &[StoredEvent]) -> Vec<u64> {
    events.iter().map(|stored| stored.event.sequence_number.0).collect()
}

#[tokio::test(start_paused = true)]
async fn replay_honors_range_and_count_and_reports_the_true_highest() {
    let cairn = MemoryCairn::new().client();
    let journal = written(&cairn, "account", 5).await.journal().clone();
    let cases: [(std::ops::RangeInclusive<u64>, u64, &[u64]); 8] = [
        (1..=u64::MAX, u64::MAX, &[1, 2, 3, 4, 5]),
        (0..=3, u64::MAX, &[1, 2, 3]),
        (3..=9, u64::MAX, &[3, 4, 5]),
        (2..=5, 2, &[2, 3]),
        (2..=2, u64::MAX, &[2]),
        (2..=4, 0, &[]),
        (u64::MAX..=u64::MAX, 1, &[]),
        (6..=9, 1, &[]),
    ];
    for (range, max, expected) in cases {
        let mut replay = journal.replay(range.clone()).max(max).start();
        let mut events = Vec::new();
        while let Some(stored) = replay.next().await.unwrap() {
            events.push(stored);
        }
        assert_eq!(numbers(&events), expected, "{range:?} at most {max}");
        let end = ReplayEnd { highest: SequenceNumber(5), deleted_to: SequenceNumber(0) };
        assert_eq!(replay.end(), Some(end), "{range:?} at most {max}");
    }
    assert_eq!(numbers(&journal.replay(2..4).start().collect_all().await.unwrap()), [2, 3]);
    let unknown = cairn.journal("unknown").unwrap();
    assert!(unknown.replay(..).start().collect_all().await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn nothing_is_returned_after_the_maximum_sequence_number() {
    let (cluster, last) = (MemoryCairn::new(), SequenceNumber::MAX);
    let (cairn, writer) = (cluster.client(), WriterId::new("importer").unwrap());
    let journal = cairn.journal("account").unwrap();
    let atomic_writes = vec![vec![Event { sequence_number: last, ..Event::default() }]];
    let persistence_id = journal.persistence_id().clone();
    cairn.write(&Write { persistence_id, writer, epoch: None, after: None, atomic_writes }).await.unwrap().all_stored().unwrap();
    assert_eq!(journal.replay(last.0 + 1..).start().collect_all().await.unwrap(), []);
    let mut follow = journal.follow(last.0);
    assert_eq!(follow.next().await.unwrap().unwrap().event.sequence_number, last);
    cluster.break_connections();
    for mut follow in [follow, journal.follow(u64::MAX)] {
        tokio::time::timeout(Duration::from_secs(60), follow.next()).await.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn nonexistent_shard_fails_immediately() {
    let cairn = MemoryCairn::new().client();
    let started = tokio::time::Instant::now();
    let error = cairn.follow_shard(ShardId(500), Position(0)).start().next().await.unwrap_err();
    assert!(matches!(error, Error::NotFound { .. }), "{error}");
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn replay_resumes_after_each_failure_without_gaps_or_duplicates() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.client();
    let journal = written(&cairn, "account", 3_000).await.journal().clone();
    cluster.break_streams_after(Some(2));
    let events = journal.replay(..).start().collect_all().await.unwrap();
    assert_eq!(numbers(&events), (1..=3_000).collect::<Vec<_>>());
    let events = journal.replay(..).max(1_234).start().collect_all().await.unwrap();
    assert_eq!(numbers(&events), (1..=1_234).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn replay_resumes_on_another_node_when_its_node_stops() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.client();
    let journal = written(&cairn, "account", 20_000).await.journal().clone();
    let mut replay = journal.replay(..).start();
    let mut events = Vec::new();
    while let Some(stored) = replay.next().await.unwrap() {
        events.push(stored);
        if events.len() == 5_000 {
            cluster.stop(0);
            cluster.lead(1);
        }
    }
    assert_eq!(numbers(&events), (1..=20_000).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn replay_fails_with_an_error_when_no_node_can_serve_it() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().deadline(Duration::from_secs(3)).build().unwrap();
    let journal = written(&cairn, "account", 2_000).await.journal().clone();
    cluster.break_streams_after(Some(1));
    let mut replay = journal.replay(..).start();
    replay.next().await.unwrap().unwrap();
    cluster.stop(0);
    let error = loop {
        match replay.next().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the replay ended without an error"),
            Err(error) => break error,
        }
    };
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    assert_eq!(replay.end(), None);
}

#[tokio::test(start_paused = true)]
async fn permanent_deletion_during_a_replay_yields_gone() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    let journal = written(&cairn, "account", 20_000).await.journal().clone();
    let mut replay = journal.replay(..).start();
    replay.next().await.unwrap().unwrap();
    journal.delete_to(SequenceNumber(19_000), Deletion::Permanent).await.unwrap();
    let error = loop {
        match replay.next().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the replay ended without an error"),
            Err(error) => break error,
        }
    };
    assert!(matches!(error, Error::Gone { .. }), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn replay_that_reconnects_after_a_deletion_yields_gone() {
    for deletion in [Deletion::Logical, Deletion::Permanent] {
        let cluster = MemoryCairn::new();
        let cairn = cluster.client();
        let journal = written(&cairn, "account", 2_000).await.journal().clone();
        cluster.break_streams_after(Some(1));
        let mut whole = journal.replay(..).start();
        let mut broken = journal.replay(..).start();
        // The first replay reads past the deletion bound, and the second does not.
        for _ in 0..1_000 {
            whole.next().await.unwrap().unwrap();
        }
        broken.next().await.unwrap().unwrap();
        journal.delete_to(SequenceNumber(900), deletion).await.unwrap();
        assert_eq!(whole.collect_all().await.unwrap().len(), 1_000, "the deleted events were already delivered");
        let error = broken.collect_all().await.unwrap_err();
        assert!(matches!(error, Error::Gone { .. }), "{error:?}");
        let with_deleted = journal.replay(..).include_deleted().start().collect_all().await.unwrap();
        assert_eq!(with_deleted.len(), if deletion == Deletion::Logical { 2_000 } else { 1_100 });
    }
}

#[tokio::test(start_paused = true)]
async fn large_events_are_split_into_messages_within_the_size_limit() {
    let cairn = MemoryCairn::new().client();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    for _ in 0..100 {
        writer.append(vec![7; 100 * 1024]).await.unwrap();
    }
    let journal = writer.journal();
    assert_eq!(journal.replay(..).start().collect_all().await.unwrap().len(), 100);
    assert_eq!(journal.replay(..).max(50).start().collect_all().await.unwrap().len(), 50);
    let shard = journal.slice().shard(cairn.shards().await.unwrap());
    let (mut follow, mut all) = (journal.follow(1), cairn.follow_shard(shard, Position(0)).start());
    for number in 1..=100 {
        assert_eq!(follow.next().await.unwrap().unwrap().event.sequence_number.0, number);
        assert_eq!(all.next().await.unwrap().unwrap().stored.position.0, number);
    }
}

#[tokio::test(start_paused = true)]
async fn resumed_replay_reflects_its_original_state() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    let mut writer = written(&cairn, "account", 2_000).await;
    let journal = writer.journal().clone();
    cluster.break_streams_after(Some(1));
    let mut replay = journal.replay(..).start();
    let mut events = Vec::new();
    for _ in 0..600 {
        events.push(replay.next().await.unwrap().unwrap());
    }
    // Delete events that were already delivered, and append a new one.
    journal.delete_to(SequenceNumber(300), Deletion::Permanent).await.unwrap();
    writer.append("later").await.unwrap();
    while let Some(event) = replay.next().await.unwrap() {
        events.push(event);
    }
    assert_eq!(numbers(&events), (1..=2_000).collect::<Vec<_>>());
    let end = replay.end().unwrap();
    assert_eq!((end.highest, end.deleted_to), (SequenceNumber(2_000), SequenceNumber(0)));
}

#[tokio::test(start_paused = true)]
async fn resumed_replay_with_deleted_events_reflects_its_original_state() {
    for deletion in [Deletion::Logical, Deletion::Permanent] {
        let cluster = MemoryCairn::new();
        let cairn = cluster.client();
        let journal = written(&cairn, "account", 2_000).await.journal().clone();
        journal.delete_to(SequenceNumber(100), Deletion::Logical).await.unwrap();
        cluster.break_streams_after(Some(1));
        let mut replay = journal.replay(..).include_deleted().start();
        let mut events = vec![replay.next().await.unwrap().unwrap()];
        journal.delete_to(SequenceNumber(900), deletion).await.unwrap();
        let rest = replay.collect_all().await;
        if deletion == Deletion::Permanent {
            let error = rest.unwrap_err();
            assert!(matches!(error, Error::Gone { .. }), "{error:?}");
            continue;
        }
        events.extend(rest.unwrap());
        assert_eq!(numbers(&events), (1..=2_000).collect::<Vec<_>>());
        assert!(events.iter().all(|stored| stored.deleted == (stored.event.sequence_number.0 <= 100)));
    }
}

#[tokio::test(start_paused = true)]
async fn fully_delivered_replay_completes_despite_a_connection_failure() {
    for (to, max) in [(u64::MAX, 256), (256, u64::MAX)] {
        let cluster = MemoryCairn::new();
        let journal = written(&cluster.client(), "account", 2_000).await.journal().clone();
        cluster.break_streams_after(Some(1));
        let mut replay = journal.replay(..=to).max(max).start();
        replay.next().await.unwrap().unwrap();
        journal.delete_to(SequenceNumber(300), Deletion::Logical).await.unwrap();
        assert_eq!(replay.collect_all().await.unwrap().len(), 255);
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_that_reconnects_after_a_deletion_yields_gone() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    let journal = written(&cairn, "account", 2_000).await.journal().clone();
    let snapshot = NewSnapshot { sequence_number: SequenceNumber(500), ..NewSnapshot::default() };
    journal.save_snapshot(snapshot).await.unwrap();
    cluster.break_streams_after(Some(3));
    let recovered = cairn.journal("account").unwrap().recover().without_claim().start().await.unwrap();
    assert_eq!(recovered.snapshot.unwrap().info.sequence_number, SequenceNumber(500));
    journal.delete_to(SequenceNumber(1_900), Deletion::Logical).await.unwrap();
    let error = recovered.events.collect_all().await.unwrap_err();
    assert!(matches!(error, Error::Gone { .. }), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn recovery_resumes_on_the_leader_despite_read_at() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.builder().deadline(Duration::from_secs(3)).build().unwrap();
    written(&cairn, "account", 2_000).await;
    let elsewhere = cluster.addresses()[2].clone();
    let journal = cairn.journal("account").unwrap().with_freshness(Freshness::Local).read_at(elsewhere);
    cluster.stop(2);
    cluster.break_streams_after(Some(3));
    let recovered = journal.recover().start().await.unwrap();
    assert_eq!(recovered.events.collect_all().await.unwrap().len(), 2_000);
}

#[tokio::test(start_paused = true)]
async fn subscription_survives_connection_failures_and_leader_changes() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.client();
    let mut writer = written(&cairn, "account", 10).await;
    let mut follow = writer.journal().follow(4);
    for number in 4..=10 {
        assert_eq!(follow.next().await.unwrap().unwrap().event.sequence_number.0, number);
    }
    for number in 11..=60 {
        match number % 10 {
            0 => cluster.break_connections(),
            5 => cluster.lead(u16::try_from(number / 10 % 3).unwrap()),
            _ => {}
        }
        writer.append(number.to_string()).await.unwrap();
        assert_eq!(follow.next().await.unwrap().unwrap().event.sequence_number.0, number);
    }
    assert_eq!(follow.followed_to(), SequenceNumber(60));
}

#[tokio::test(start_paused = true)]
async fn followed_to_tracks_the_delivered_items() {
    let cairn = MemoryCairn::new().client();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    let tagged = |number: u64| if number < 4 { NewEvent::from("x").tagged("low") } else { NewEvent::from("x") };
    writer.append_all((1..=5).map(tagged)).await.unwrap();
    let shard = writer.journal().slice().shard(cairn.shards().await.unwrap());
    let mut journal = writer.journal().follow(1);
    let mut all = cairn.follow_shard(shard, Position(0)).start();
    let mut low = cairn.follow_shard(shard, Position(0)).tag("low").start();
    for number in 1..=5 {
        journal.next().await.unwrap().unwrap();
        all.next().await.unwrap().unwrap();
        assert_eq!((journal.followed_to(), all.followed_to()), (SequenceNumber(number), Position(number)));
    }
    for followed_to in [1, 2, 5] {
        low.next().await.unwrap().unwrap();
        assert_eq!(low.followed_to(), Position(followed_to), "progress skips the filtered events after the last match");
    }
    writer.append("of no interest").await.unwrap();
    assert!(tokio::time::timeout(Duration::from_secs(20), low.next()).await.is_err());
    assert_eq!(low.followed_to(), Position(6), "a progress message advances the position");
}

#[tokio::test(start_paused = true)]
async fn stalled_subscriptions_block_neither_replays_nor_other_subscriptions() {
    let cairn = MemoryCairn::new().client();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    for _ in 0..7 {
        writer.append_all((0..100).map(|_| vec![0; 4 * 1024])).await.unwrap();
    }
    // Each has more to read than its stream window holds, and together more than a connection holds.
    let mut stalled = Vec::new();
    for _ in 0..200 {
        let mut follow = writer.journal().follow(1);
        follow.next().await.unwrap().unwrap();
        stalled.push(follow);
    }
    let reading = async {
        assert_eq!(writer.journal().replay(..).start().collect_all().await.unwrap().len(), 700);
        let mut follow = writer.journal().follow(1);
        for _ in 0..700 {
            follow.next().await.unwrap().unwrap();
        }
    };
    tokio::time::timeout(Duration::from_secs(10), reading).await.expect("stalled readers do not block others");
}

#[tokio::test(start_paused = true)]
async fn stalled_replays_do_not_block_other_reads() {
    let cairn = MemoryCairn::new().client();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    for _ in 0..4 {
        writer.append(vec![0; 600 * 1024]).await.unwrap();
    }
    // Each has more to read than its stream window holds.
    let mut stalled = Vec::new();
    for _ in 0..140 {
        let mut replay = writer.journal().replay(..).start();
        replay.next().await.unwrap().unwrap();
        stalled.push(replay);
    }
    let reading = writer.journal().recover().without_claim().start();
    let recovered =
        tokio::time::timeout(Duration::from_secs(10), reading).await.expect("stalled readers do not block others").unwrap();
    assert_eq!(recovered.events.collect_all().await.unwrap().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn slice_filter_can_select_only_slice_zero() {
    let cairn = MemoryCairn::new().client();
    let is_first = |name: &String| cairn.journal(name.clone()).unwrap().slice().number() == 0;
    let first = (0..).map(|number| format!("journal-{number}")).find(is_first).unwrap();
    for name in ["other", first.as_str()] {
        written(&cairn, name, 2).await;
    }
    let shard = cairn.journal(first.clone()).unwrap().slice().shard(cairn.shards().await.unwrap());
    let mut follow = cairn.follow_shard(shard, Position(0)).slices(0, 0).current().start();
    let mut count = 0;
    while let Some(event) = follow.next().await.unwrap() {
        assert_eq!(event.persistence_id.as_str(), first);
        count += 1;
    }
    assert_eq!(count, 2);
}

#[tokio::test(start_paused = true)]
async fn idle_subscription_does_not_time_out() {
    let cairn = MemoryCairn::new().client();
    let mut writer = written(&cairn, "account", 1).await;
    let mut follow = writer.journal().follow(1);
    follow.next().await.unwrap().unwrap();
    // Much longer than both the attempt timeout and the call deadline.
    assert!(tokio::time::timeout(Duration::from_secs(600), follow.next()).await.is_err());
    writer.append("2").await.unwrap();
    assert_eq!(follow.next().await.unwrap().unwrap().event.sequence_number.0, 2);
}

#[tokio::test(start_paused = true)]
async fn shard_subscription_keeps_commit_order_across_failures() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.client();
    let shards = cairn.shards().await.unwrap();
    let names: Vec<String> = (0..8).map(|number| format!("journal-{number}")).collect();
    for name in &names {
        written(&cairn, name, 250).await;
    }
    cluster.break_streams_after(Some(1));
    let mut count = 0;
    for shard in (0..shards).map(ShardId) {
        let mut follow = cairn.follow_shard(shard, Position(0)).current().start();
        let mut position = 0;
        while let Some(event) = follow.next().await.unwrap() {
            position += 1;
            count += 1;
            assert_eq!(event.stored.position, Position(position), "no gap, no duplicate");
            assert_eq!(cairn.journal_of(event.persistence_id).slice().shard(shards), shard);
        }
        assert_eq!(follow.followed_to(), Position(position));
    }
    assert_eq!(count, 8 * 250);
}

#[tokio::test(start_paused = true)]
async fn current_shard_query_keeps_its_end_position_across_failures() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    let mut writer = written(&cairn, "account", 1_000).await;
    let shard = writer.journal().slice().shard(cairn.shards().await.unwrap());
    for messages in [None, Some(1), Some(2)] {
        cluster.break_streams_after(messages);
        let newest = writer.journal().highest().await.unwrap().highest.0;
        let mut follow = cairn.follow_shard(shard, Position(0)).current().start();
        let mut count = 0;
        while let Some(event) = follow.next().await.unwrap() {
            count += 1;
            assert_eq!(event.stored.position, Position(count), "no gap, no duplicate");
            if count % 100 == 1 {
                writer.append("later").await.unwrap();
            }
        }
        assert_eq!((count, follow.followed_to()), (newest, Position(newest)), "broken after {messages:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_subscription_survives_reconnects_with_a_short_deadline() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().deadline(Duration::from_secs(1)).build().unwrap();
    let mut writer = written(&cairn, "account", 1).await;
    let shard = writer.journal().slice().shard(cairn.shards().await.unwrap());
    let mut journal = writer.journal().follow(2);
    let mut all = cairn.follow_shard(shard, Position(1)).start();
    let following = tokio::spawn(async move { tokio::join!(journal.next(), all.next()) });
    for _ in 0..3 {
        // Longer than the deadline, and shorter than the progress interval.
        tokio::time::sleep(Duration::from_secs(3)).await;
        cluster.break_connections();
    }
    writer.append("2").await.unwrap();
    let (of_journal, of_shard) = following.await.unwrap();
    assert_eq!(of_journal.unwrap().unwrap().event.sequence_number.0, 2);
    assert_eq!(of_shard.unwrap().unwrap().stored.position, Position(2));
}

#[tokio::test(start_paused = true)]
async fn idle_subscription_stays_open_while_another_shard_is_busy() {
    let cairn = MemoryCairn::new().client();
    let shards = cairn.shards().await.unwrap();
    let quiet = written(&cairn, "account", 1).await.journal().clone();
    let shard = quiet.slice().shard(shards);
    let is_elsewhere = |name: &String| cairn.journal(name.clone()).unwrap().slice().shard(shards) != shard;
    let busy = (0..).map(|number| format!("journal-{number}")).find(is_elsewhere).unwrap();
    let mut busy = written(&cairn, &busy, 1).await;
    let (mut journal, mut all) = (quiet.follow(2), cairn.follow_shard(shard, Position(1)).start());
    let writing = async {
        for _ in 0..120 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            busy.append("x").await.unwrap();
        }
    };
    tokio::select! {
        biased;
        event = journal.next() => panic!("{event:?}"),
        event = all.next() => panic!("{event:?}"),
        () = writing => {}
    }
}

#[tokio::test(start_paused = true)]
async fn shard_subscription_filters_by_tag() {
    let cairn = MemoryCairn::new().client();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    for number in 0..10 {
        let event = NewEvent::from(number.to_string());
        writer.append(if number % 3 == 0 { event.tagged("third") } else { event }).await.unwrap();
    }
    let shard = writer.journal().slice().shard(cairn.shards().await.unwrap());
    let mut follow = cairn.follow_shard(shard, Position(1)).tag("third").start();
    for expected in [4, 7, 10] {
        assert_eq!(follow.next().await.unwrap().unwrap().stored.position, Position(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn empty_tag_is_rejected_instead_of_matching_everything() {
    let cairn = MemoryCairn::new().client();
    let shard = written(&cairn, "account", 1).await.journal().slice().shard(cairn.shards().await.unwrap());
    let error = cairn.follow_shard(shard, Position(0)).tag("").start().next().await.unwrap_err();
    assert!(matches!(&error, Error::Invalid { message } if message.contains("tag")), "{error}");
}

#[tokio::test(start_paused = true)]
async fn delete_to_max_spares_a_concurrent_write() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    let journal = written(&cairn, "account", 5).await.journal().clone();
    let foreign = cairn.journal("account").unwrap();
    let is_written = Arc::new(AtomicBool::new(false));
    cluster.inject(retry_after_other_command(is_written.clone(), |command| matches!(command, Command::DeleteTo(_))));
    let deleting = tokio::spawn(async move { foreign.delete_to(SequenceNumber::MAX, Deletion::Logical).await });
    // Store another event between the attempts. The retry must not delete it.
    while journal.highest().await.unwrap().deleted_to < SequenceNumber(5) {
        tokio::task::yield_now().await;
    }
    let mut writer = journal.writer(WriterId::new("late").unwrap(), None, SequenceNumber(5));
    writer.append("6").await.unwrap();
    is_written.store(true, Ordering::Relaxed);
    let deleted = deleting.await.unwrap().unwrap();
    assert_eq!((deleted.deleted_to, deleted.highest), (SequenceNumber(5), SequenceNumber(6)));
    assert_eq!(numbers(&journal.replay(..).start().collect_all().await.unwrap()), [6]);
    let with_deleted = journal.replay(..).include_deleted().start().collect_all().await.unwrap();
    assert_eq!(numbers(&with_deleted), [1, 2, 3, 4, 5, 6]);
    assert_eq!(with_deleted.iter().filter(|stored| stored.deleted).count(), 5);
}

#[tokio::test(start_paused = true)]
async fn fenced_writer_cannot_delete_but_an_operator_can() {
    let cairn = MemoryCairn::new().client();
    let old = written(&cairn, "account", 5).await;
    let new = cairn.journal("account").unwrap().claim().await.unwrap();
    let deleted = old.journal().delete_to(SequenceNumber(2), Deletion::Logical).await;
    assert!(matches!(deleted, Err(Error::Fenced { .. })), "{deleted:?}");
    assert!(matches!(old.journal().save_snapshot(NewSnapshot::default()).await, Err(Error::Fenced { .. })));
    new.journal().delete_to(SequenceNumber(2), Deletion::Logical).await.unwrap();
    cairn.journal("account").unwrap().delete_to(SequenceNumber(3), Deletion::Permanent).await.unwrap();
    let known = cairn.journal("account").unwrap().highest().await.unwrap();
    assert_eq!((known.deleted_to.0, known.removed_to.0, known.highest.0), (3, 3, 5));
}

#[tokio::test(start_paused = true)]
async fn journals_are_listed_page_by_page_in_order() {
    let cairn = MemoryCairn::with_nodes(2).client();
    let mut waiting = Vec::new();
    for number in 0..2_500 {
        let journal = cairn.journal(format!("listed-{number:04}")).unwrap();
        let mut writer = journal.writer(WriterId::new("w").unwrap(), None, SequenceNumber(0));
        waiting.push(writer.submit("x").await.unwrap());
    }
    for submitted in waiting {
        submitted.await.unwrap();
    }
    cairn.journal("other").unwrap().claim().await.unwrap();
    let listed = cairn.journals("listed-").collect_all().await.unwrap();
    let expected: Vec<String> = (0..2_500).map(|number| format!("listed-{number:04}")).collect();
    assert_eq!(listed.iter().map(|listing| listing.persistence_id.as_str()).collect::<Vec<_>>(), expected);
    assert!(listed.iter().all(|listing| listing.known.highest == SequenceNumber(1)));
    let rest = cairn.journals("").after("listed-2498").collect_all().await.unwrap();
    assert_eq!(rest.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn read_at_uses_only_the_given_node() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.builder().deadline(Duration::from_secs(2)).build().unwrap();
    let journal = written(&cairn, "account", 3).await.journal().clone();
    let addresses = cluster.addresses();
    let there = journal.clone().read_at(addresses[2].clone()).with_freshness(Freshness::Local);
    assert_eq!(there.highest().await.unwrap().highest, SequenceNumber(3));
    assert_eq!(numbers(&there.replay(..).start().collect_all().await.unwrap()), [1, 2, 3]);
    cluster.stop(2);
    assert!(matches!(there.highest().await, Err(Error::Unavailable { .. })));
    assert!(matches!(there.replay(..).start().collect_all().await, Err(Error::Unavailable { .. })));
    assert_eq!(journal.highest().await.unwrap().highest, SequenceNumber(3));
}

#[tokio::test(start_paused = true)]
async fn shard_subscription_advances_past_trailing_deleted_events() {
    let cairn = MemoryCairn::new().client();
    let journal = cairn.journal("account").unwrap();
    let last = journal.claim().await.unwrap().append("0").await.unwrap();
    journal.delete_to(last.last, Deletion::Permanent).await.unwrap();
    let shard = cairn.journals("").collect_all().await.unwrap()[0].shard;
    let mut following = cairn.follow_shard(shard, Position(0)).current().start();
    assert!(following.next().await.unwrap().is_none());
    assert_eq!(following.followed_to(), last.position);
}

#[tokio::test(start_paused = true)]
async fn listing_rejects_at_least_freshness() {
    let listed = MemoryCairn::new().client().journals("").with_freshness(Freshness::AtLeast(1)).collect_all().await;
    assert!(matches!(listed, Err(Error::Invalid { .. })), "{listed:?}");
}
