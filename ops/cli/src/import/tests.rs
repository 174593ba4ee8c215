//! Imports into the in-memory cluster, with lost responses, other histories and concurrent writers.

use std::cell::Cell;
use std::ops::RangeInclusive;

use cairn_api::v1::{Failure, Reason};
use cairn_client::Deletion;
use cairn_client::memory::{Fault, MemoryCairn};
use cairn_machine::{AtomicWrite, Command, Slice, TimeRange};

use super::*;
use crate::client::source::Source;
use crate::jsonl::export::{Order, Selection, export};
use crate::jsonl::format::Line;
use crate::jsonl::input::Inputs;

const SHARDS: u16 = 4;
const SAMPLE: &str = include_str!("../../data/sample.jsonl");

/// Records why journals are incomplete.
#[derive(Default)]
struct Reasons(RefCell<Vec<String>>);

impl Observer for Reasons {
    fn incomplete(&self, persistence_id: &PersistenceId, why: &str) {
        self.0.borrow_mut().push(format!("{}: {why}", persistence_id.as_str()));
    }
}

fn settings() -> ImportSettings {
    ImportSettings { window_inputs_max: 100, writes_per_request_max: 16, ..ImportSettings::new() }
}

async fn run_with(cairn: &Cairn, text: &str, settings: ImportSettings) -> anyhow::Result<(Imported, Vec<String>)> {
    let (reasons, contents) = (Reasons::default(), Inputs::new(text.as_bytes()).check(None).await?);
    let settings = ImportSettings { stores_origins: contents.has_origins, deleted_later: contents.deleted_later, ..settings };
    Ok((import(Inputs::new(text.as_bytes()).into_stream(), cairn, &settings, &reasons).await?, reasons.0.take()))
}

async fn run(cairn: &Cairn, text: &str) -> Imported {
    run_with(cairn, text, settings()).await.expect("the import ends").0
}

async fn exported(cairn: &Cairn) -> String {
    let (mut out, all) =
        (Vec::new(), Selection { prefix: "", times: TimeRange::ALL, order: Order::Position, includes_skipped: true });
    export(&Source::cluster(cairn.clone()), all, &mut out, |_| {}).await.expect("is exported");
    String::from_utf8(out).expect("lines are text")
}

/// The events of a file, without times and writers.
fn events(text: &str) -> Vec<(PersistenceId, Event)> {
    let event = |line| match Line::parse(line).expect("a valid line") {
        Line::Event(line) => Some((line.persistence_id, line.event)),
        Line::Deletion(_) => None,
    };
    text.lines().filter_map(event).collect()
}

fn shard_of(id: &PersistenceId) -> usize {
    Slice::of(id).shard(SHARDS).0.into()
}

async fn assert_holds(cairn: &Cairn, text: &str) {
    let [found, expected] = [&exported(cairn).await, text].map(|text| {
        let mut events = events(text);
        events.sort_by_key(|(id, _)| shard_of(id));
        events
    });
    assert!(found == expected, "the events or their order within a shard differ");
}

fn line(journal: &str, number: u64, event: &str, tags: usize) -> String {
    let tags = Vec::from_iter((0..tags).map(|tag| format!("t{tag:02}")));
    format!(r#"{{"persistence_id":"{journal}","sequence_number":{number},"timestamp_ms":1,"event":"{event}","tags":{tags:?}}}"#)
        + "\n"
}

fn lines(journal: &str, numbers: RangeInclusive<u64>, event: &str) -> String {
    numbers.map(|number| line(journal, number, event, 0)).collect()
}

/// Takes turns between 50 journals. Some writes are large, and some have many tags.
fn interleaved(numbers: RangeInclusive<u64>) -> String {
    let write = |number: u64, journal: u64| {
        let (bytes, tags) = match (number * 50 + journal) % 97 {
            0 => (300_000, 0),
            1 | 50 => (20_000, 0),
            2..10 => (5_000, 64),
            10..40 => (12_000, 0),
            _ => (10, 1),
        };
        line(&format!("journal-{journal}"), number, &"x".repeat(bytes), tags)
    };
    numbers.flat_map(|number| (0..50).map(move |journal| write(number, journal))).collect()
}

#[tokio::test]
async fn second_export_is_identical_with_times_writers_atomic_writes_and_deletions() {
    let (from, to) = (MemoryCairn::new().client(), MemoryCairn::new().client());
    let more = ["hidden", "trimmed", "emptied", "both"].map(|name| lines(name, 1..=4, "x")).concat();
    run(&from, &(more + SAMPLE)).await;
    let (logical, permanent) = (Deletion::Logical, Deletion::Permanent);
    for (name, to, how) in [
        ("hidden", 4, logical),
        ("trimmed", 2, permanent),
        ("emptied", 4, permanent),
        ("both", 1, permanent),
        ("both", 3, logical),
    ] {
        from.journal(name).unwrap().delete_to(SequenceNumber(to), how).await.unwrap();
    }
    let first = exported(&from).await;
    let count = events(&first).len() as u64;
    assert_eq!(run(&to, &first).await, Imported { stored: count, ..Imported::default() });
    assert_eq!(run(&to, &first).await, Imported { already_present: count, ..Imported::default() });
    assert!(exported(&to).await == first, "the exports differ");
    assert_eq!(to.journal("emptied").unwrap().highest().await.unwrap().highest.0, 4);
}

/// Checks that a node would apply the requests of a batch in order. Their replies come before the shard's next batch is sent.
#[derive(Default)]
struct Costs([RefCell<Vec<usize>>; SHARDS as usize]);

impl Observer for Costs {
    fn sent(&self, write: &Write) {
        let atomic_writes = write.atomic_writes.iter().map(|events| AtomicWrite::new(events).expect("is valid")).collect();
        let Write { persistence_id, writer, epoch, after, .. } = write.clone();
        let command = Command::Write(cairn_machine::Write { persistence_id, writer, epoch, after, atomic_writes, marks: None });
        let of_events: usize = write.atomic_writes.iter().flatten().map(|event| 16 + 192 * event.tags.len()).sum();
        self.0[shard_of(&write.persistence_id)]
            .borrow_mut()
            .push(command.encoded_len() + 240 * write.atomic_writes.len() + of_events);
    }

    fn acknowledged(&self, write: &Write, _: &WriteReply) {
        let costs = self.0[shard_of(&write.persistence_id)].take();
        let is_cheap = costs.iter().all(|cost| *cost <= 16 * 1024) && costs.iter().sum::<usize>() <= 256 * 1024;
        assert!(costs.len() == 1 || is_cheap, "{costs:?}");
    }
}

#[tokio::test]
async fn small_and_large_writes_keep_their_order() {
    for (text, requests_in_flight_max) in [(SAMPLE, 1_024), (&interleaved(1..=10), 1_024), (&interleaved(1..=3), 1)] {
        let (cairn, settings) = (MemoryCairn::new().client(), ImportSettings { requests_in_flight_max, ..settings() });
        let imported = import(Inputs::new(text.as_bytes()).into_stream(), &cairn, &settings, &Costs::default()).await;
        assert_eq!(imported.unwrap(), Imported { stored: text.lines().count() as u64, ..Imported::default() });
        assert_holds(&cairn, text).await;
    }
}

#[tokio::test(start_paused = true)]
async fn lost_requests_and_responses_change_nothing() {
    let (cluster, mut commands) = (MemoryCairn::new(), 0);
    cluster.inject(move |_| {
        commands += 1;
        match commands % 1_000 {
            300 => Fault::LoseAnswer,
            600 => Fault::LoseRequest,
            900 => Fault::Answer(Box::new(Failure::new(Reason::Unknown, "leadership was lost"))),
            _ => Fault::None,
        }
    });
    let cairn = cluster.client();
    assert_eq!(run(&cairn, SAMPLE).await, Imported { stored: SAMPLE.lines().count() as u64, ..Imported::default() });
    assert_holds(&cairn, SAMPLE).await;
}

#[tokio::test(start_paused = true)]
async fn interrupted_runs_store_each_event_once_and_in_order() {
    let (cluster, text) = (MemoryCairn::new(), interleaved(1..=10));
    let cairn = cluster.client();
    for mut commands in [0, 1, 7, 130] {
        cluster.inject(move |_| {
            commands -= 1;
            match commands {
                0.. => Fault::None,
                -1 => Fault::LoseAnswer,
                _ => Fault::LoseRequest,
            }
        });
        run_with(&cairn, &text, settings()).await.expect_err("the cluster stops responding");
    }
    cluster.inject(|_| Fault::None);
    let imported = run(&cairn, &text).await;
    assert!(imported.already_present > 130 && imported.stored + imported.already_present == 500, "{imported:?}");
    assert_eq!(imported.out_of_order, 0);
    assert_holds(&cairn, &text).await;
}

#[tokio::test]
async fn longer_file_continues_journals_that_actors_have_claimed() {
    let cairn = MemoryCairn::new().client();
    for end in 1..=4 {
        let imported = run(&cairn, &interleaved(1..=end)).await;
        assert_eq!(imported, Imported { stored: 50, already_present: 50 * (end - 1), ..Imported::default() });
        for journal in (0..50).step_by(end as usize) {
            cairn.journal(format!("journal-{journal}")).unwrap().claim().await.unwrap();
        }
    }
    assert_holds(&cairn, &interleaved(1..=4)).await;
}

#[tokio::test]
async fn journal_with_another_history_is_left_alone_and_named() {
    let deletion = r#"{"persistence_id":"a","deleted_to":4,"removed_to":4}"#;
    let cases = [
        (lines("a", 3..=4, "other"), "a: the cluster has events up to 2 that are not in the input"),
        (lines("a", 1..=4, "other"), "a: the cluster has a different event at sequence number 1"),
        (lines("a", 1..=1, "own") + &lines("a", 2..=4, "other"), "a: the cluster has a different event at sequence number 2"),
        (lines("a", 1..=4, "other") + deletion + "\n", "a: the cluster has a different event"),
        (format!("{deletion}\n"), "a: the cluster has events up to 2 that are not in the input"),
    ];
    for (text, reason) in cases {
        let cairn = MemoryCairn::new().client();
        run(&cairn, &lines("a", 1..=2, "own")).await;
        let (imported, reasons) = run_with(&cairn, &(text.clone() + &lines("b", 1..=3, "x")), settings()).await.unwrap();
        assert!(reasons.len() == 1 && reasons[0].starts_with(reason), "{reasons:?}");
        let accounted = imported.already_present + imported.skipped_for_different_event + imported.skipped_for_other_history;
        assert_eq!((imported.stored, accounted, imported.incomplete_journals), (3, events(&text).len() as u64, 1), "{text}");
        assert_eq!(imported.check_complete().unwrap_err().exit, Exit::Rejected);
        assert_holds(&cairn, &(lines("a", 1..=2, "own") + &lines("b", 1..=3, "x"))).await;
    }
}

#[tokio::test]
async fn append_continues_a_journal_whose_events_are_not_in_the_file() {
    let cairn = MemoryCairn::new().client();
    run(&cairn, &lines("a", 1..=2, "x")).await;
    let (imported, _) = run_with(&cairn, &lines("a", 3..=4, "x"), ImportSettings { appends: true, ..settings() }).await.unwrap();
    assert_eq!(imported, Imported { stored: 2, ..Imported::default() });
    assert_holds(&cairn, &lines("a", 1..=4, "x")).await;
}

#[tokio::test]
async fn deleted_events_are_counted_as_skipped() {
    let (cairn, text) = (MemoryCairn::new().client(), lines("a", 1..=10, "x"));
    run(&cairn, &text).await;
    let journal = cairn.journal("a").unwrap();
    journal.delete_to(SequenceNumber(5), Deletion::Logical).await.unwrap();
    assert_eq!(run(&cairn, &text).await, Imported { skipped_as_deleted: 5, already_present: 5, ..Imported::default() });
    journal.delete_to(SequenceNumber(2), Deletion::Permanent).await.unwrap();
    let expected =
        Imported { skipped_as_permanently_deleted: 2, skipped_as_deleted: 3, already_present: 5, ..Imported::default() };
    assert_eq!(run(&cairn, &text).await, Imported { incomplete_journals: 1, ..expected });
}

/// Each way in which a file deletes or skips. Only the events named "live" may ever be visible.
fn with_deletions() -> String {
    let marks = |id: &str, to: u64, removed: u64| {
        format!(r#"{{"persistence_id":"{id}","deleted_to":{to},"removed_to":{removed}}}"#) + "\n"
    };
    let flagged = |text: String| text.replace(r#""tags""#, r#""deleted":true,"tags""#);
    let of_one_write = |text: String| text.replace(r#""tags""#, r#""write":1,"tags""#);
    let skipped =
        |number| format!(r#"{{"persistence_id":"skips","skipped":{}}}"#, line("skips", number, "x", 0).trim_end()) + "\n";
    [
        of_one_write(skipped(1) + &lines("skips", 2..=2, "live") + &skipped(3)),
        skipped(4),
        skipped(5),
        flagged(lines("flagged", 1..=3, "x")),
        lines("marked-later", 1..=3, "x"),
        of_one_write(flagged(lines("half", 1..=1, "x")) + &lines("half", 2..=2, "live")),
        marks("emptied", 7, 7),
        marks("continued", 5, 5),
        lines("continued", 6..=6, "live"),
        lines("overtaken", 1..=2, "x"),
        marks("overtaken", 9, 0),
        lines("flagged", 4..=4, "live"),
        lines("marked-later", 4..=4, "live"),
        marks("flagged", 3, 1),
        marks("marked-later", 3, 2),
    ]
    .concat()
}

async fn assert_only_live_events_are_visible(cairn: &Cairn) -> usize {
    let visible: Vec<_> = cairn.subscribe().current().start().into_stream().try_collect().await.unwrap();
    for event in &visible {
        assert!(String::from_utf8_lossy(&event.stored.event.payload.bytes).contains("live"), "{event:?}");
    }
    visible.len()
}

#[tokio::test(start_paused = true)]
async fn deleted_events_and_placeholders_are_invisible_after_every_command() {
    for (window_inputs_max, writes_per_request_max) in [(1, 1), (100, 1), (100, 16)] {
        for last_command in 0.. {
            let (cluster, mut commands) = (MemoryCairn::new(), 0..);
            cluster.inject(move |_| if commands.next() <= Some(last_command) { Fault::None } else { Fault::LoseRequest });
            let settings = ImportSettings { window_inputs_max, writes_per_request_max, ..settings() };
            let (cairn, text) = (cluster.client(), with_deletions());
            let is_complete = run_with(&cairn, &text, settings).await.is_ok();
            assert_only_live_events_are_visible(&cairn).await;

            cluster.inject(|_| Fault::None);
            run(&cairn, &text).await;
            assert_eq!(assert_only_live_events_are_visible(&cairn).await, 5);
            for (id, expected) in
                [("flagged", [4, 3, 1]), ("marked-later", [4, 3, 2]), ("emptied", [7; 3]), ("overtaken", [9, 9, 0])]
            {
                let head = cairn.journal(id).unwrap().highest().await.unwrap();
                assert_eq!([head.highest.0, head.deleted_to.0, head.removed_to.0], expected, "{id} after command {last_command}");
            }
            if is_complete {
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn resent_batch_with_placeholders_is_complete() {
    for lost in 0..20 {
        let (cluster, mut commands) = (MemoryCairn::new(), 0..);
        cluster.inject(move |_| if commands.next() == Some(lost) { Fault::LoseAnswer } else { Fault::None });
        assert_eq!(run(&cluster.client(), &with_deletions()).await, Imported { stored: 18, ..Imported::default() }, "{lost}");
    }
}

#[tokio::test]
async fn dry_run_counts_each_event_once_and_changes_nothing() {
    let cairn = MemoryCairn::new().client();
    let own = lines("a", 11..=15, "x") + &lines("a", 21..=25, "x");
    run(&cairn, &own).await;
    let before = exported(&cairn).await;
    let text = (own + &lines("a", 26..=27, "x")).replace(r#""tags""#, r#""deleted":true,"tags""#)
        + r#"{"persistence_id":"a","deleted_to":27,"removed_to":13}"#;
    let settings = ImportSettings { audits_deletions: true, is_dry_run: true, window_inputs_max: 3, ..settings() };
    let expected = Imported { stored: 2, already_present: 10, deleted: 10, permanently_deleted: 3, ..Imported::default() };
    assert_eq!(run_with(&cairn, &text, settings).await.unwrap().0, expected);
    assert_eq!(exported(&cairn).await, before);
}

#[tokio::test]
async fn import_neither_skips_nor_shows_an_event_that_the_cluster_has() {
    let live = lines("a", 1..=1, "x");
    let skipped = format!(r#"{{"persistence_id":"a","skipped":{live}}}"#);
    for (first, second, expected) in [
        (&live, &skipped, Imported { skipped_for_different_event: 1, incomplete_journals: 1, ..Imported::default() }),
        (&skipped, &live, Imported { skipped_as_deleted: 1, ..Imported::default() }),
    ] {
        let cairn = MemoryCairn::new().client();
        run(&cairn, first).await;
        let before = exported(&cairn).await;
        assert_eq!((run(&cairn, second).await, exported(&cairn).await), (expected, before));
    }
}

#[tokio::test]
async fn events_that_were_stored_in_another_order_are_reported() {
    let cairn = MemoryCairn::new().client();
    run(&cairn, &(lines("a", 1..=3, "x") + &lines("b", 1..=3, "x"))).await;
    let alternating: String = (1..=3).flat_map(|number| ["a", "b"].map(|id| line(id, number, "x", 0))).collect();
    assert_eq!(run(&cairn, &alternating).await, Imported { already_present: 6, out_of_order: 2, ..Imported::default() });
}

#[tokio::test]
async fn nothing_is_stored_after_an_actor_writes_during_the_run() {
    /// Counts the windows that are stored.
    struct Windows(Cell<u32>);
    impl Observer for Windows {
        fn progressed(&self, _: &Imported) {
            self.0.update(|count| count + 1);
        }
    }
    let (cairn, windows) = (MemoryCairn::new().client(), Windows(Cell::new(0)));
    let (first, rest) = (lines("a", 1..=1, "x"), lines("a", 3..=300, "x") + &lines("b", 1..=1, "x"));
    let actor = async {
        while windows.0.get() == 0 {
            tokio::task::yield_now().await;
        }
        cairn.journal("a")?.claim().await?.append("of the actor").await?;
        anyhow::Ok(Inputs::new(rest.as_bytes()).into_stream())
    };
    let inputs =
        futures::StreamExt::chain(Inputs::new(first.as_bytes()).into_stream(), futures::stream::once(actor).try_flatten());
    let imported = import(inputs, &cairn, &settings(), &windows).await.unwrap();
    assert_eq!(imported, Imported { stored: 2, skipped_for_other_writer: 298, incomplete_journals: 1, ..Imported::default() });
    assert_eq!(cairn.journal("a").unwrap().highest().await.unwrap().highest.0, 2);
}
