//! Test vectors for the replay filter, and property tests of the repaired output.

use std::num::NonZeroUsize;

use cairn_client::{Error, Event, PersistenceId, Position, SequenceNumber, StoredEvent, Timestamp, WriterId};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use proptest::collection::vec;
use proptest::prelude::*;

use super::{AnomalyKind, FilteredEvents, ReplayFilter, ReplayFilterMode, ReplayFilterSettings};
use crate::store::Events;

use AnomalyKind::{OldWriter, OutOfSequence, Overwritten};
use ReplayFilterMode::{Fail, Off, RepairByDiscardOld, Warn};

fn event(number: u64, writer: &str, position: usize) -> StoredEvent {
    StoredEvent {
        event: Event { sequence_number: SequenceNumber(number), ..Event::default() },
        position: Position(position as u64),
        timestamp: Timestamp(0),
        writer: WriterId::new(writer).unwrap(),
        write_first: SequenceNumber(number),
        deleted: false,
        repair: cairn_machine::RepairMarks::default(),
    }
}

/// `1A` is event 1 of writer A, and `2` is event 2 without a writer.
fn parse(events: &str) -> Vec<StoredEvent> {
    let digits = |text: &str| text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let parse = |(position, text): (usize, &str)| {
        let (number, writer) = text.split_at(digits(text));
        event(number.parse().unwrap(), writer, position)
    };
    events.split_whitespace().enumerate().map(parse).collect()
}

fn print(events: &[StoredEvent]) -> String {
    let texts: Vec<_> =
        events.iter().map(|event| format!("{}{}", event.event.sequence_number.0, event.writer.as_str())).collect();
    texts.join(" ")
}

fn settings(mode: ReplayFilterMode, window: usize, old_writers_max: usize) -> ReplayFilterSettings {
    let [window, old_writers_max] = [window, old_writers_max].map(|bound| NonZeroUsize::new(bound).unwrap());
    ReplayFilterSettings { mode, window, old_writers_max }
}

/// Returns the delivered events, the anomalies, and whether the replay failed.
fn run(settings: ReplayFilterSettings, events: Vec<StoredEvent>) -> (Vec<StoredEvent>, Vec<AnomalyKind>, bool) {
    let mut filter = ReplayFilter::new(settings);
    let mut delivered = Vec::new();
    let mut found = Vec::new();
    for event in events {
        let step = filter.offer(event);
        delivered.extend(step.released);
        found.extend(step.anomalies.iter().map(|anomaly| anomaly.kind));
    }
    let failed = filter.failed;
    delivered.extend(filter.finish());
    (delivered, found, failed)
}

/// Checks a test vector in all modes, given its repaired output and its anomalies.
fn check_in(window: usize, old_writers_max: usize, input: &str, repaired: &str, anomalies: &[AnomalyKind]) {
    let all = parse(input);
    let run = |mode| run(settings(mode, window, old_writers_max), all.clone());

    let (delivered, found, failed) = run(RepairByDiscardOld);
    assert_eq!((print(&delivered).as_str(), found.as_slice(), failed), (repaired, anomalies, false), "repair {input}");
    let (delivered, found, failed) = run(Warn);
    assert_eq!((delivered, found.as_slice(), failed), (all.clone(), anomalies, false), "warn {input}");
    let (delivered, found, failed) = run(Fail);
    assert_eq!(found.first(), anomalies.first(), "fail {input}");
    assert_eq!(failed, !anomalies.is_empty(), "fail {input}");
    assert!(failed || delivered == all, "fail {input}");
    assert_eq!(run(Off), (all.clone(), vec![], false), "off {input}");
}

fn check(input: &str, repaired: &str, anomalies: &[AnomalyKind]) {
    check_in(100, 10, input, repaired, anomalies);
}

#[test]
fn single_writer_has_no_anomalies() {
    check_in(2, 10, "1A 2A 3A", "1A 2A 3A", &[]);
    check("1A 2A 3A", "1A 2A 3A", &[]);
    check("", "", &[]);
}

#[test]
fn events_without_writer_may_precede_a_writer() {
    check("1 2 3A", "1 2 3A", &[]);
}

#[test]
fn new_writer_continuing_the_sequence_is_not_an_anomaly() {
    check("1A 2A 3B", "1A 2A 3B", &[]);
}

#[test]
fn newer_writer_wins_a_sequence_number() {
    check("1A 2A 3A 3B", "1A 2A 3B", &[Overwritten]);
}

#[test]
fn old_writer_that_continues_is_dropped() {
    check("1A 2A 3B 3A 4A", "1A 2A 3B", &[OldWriter, OldWriter]);
}

#[test]
fn three_overlapping_writers_leave_newest_event_per_number() {
    check("1A 2B 3C 2A 3A 3B 4C", "1A 2B 3C 4C", &[OldWriter, OldWriter, OldWriter]);
}

#[test]
fn newer_writer_discards_buffered_events_from_its_number() {
    check("1A 2A 3A 4A 2B 3B", "1A 2B 3B", &[Overwritten, Overwritten, Overwritten]);
}

#[test]
fn out_of_sequence_event_of_same_writer_is_dropped() {
    check("1A 3A 2A 4A", "1A 3A 4A", &[OutOfSequence]);
}

#[test]
fn repeated_number_from_same_writer_is_allowed() {
    check("1A 1A 2A 2A", "1A 1A 2A 2A", &[]);
}

#[test]
fn gaps_are_not_anomalies() {
    check("1A 5A 9B", "1A 5A 9B", &[]);
}

#[test]
fn events_outside_window_are_not_repaired() {
    check_in(2, 10, "1A 2A 3A 1B", "1A 2A 1B", &[Overwritten]);
    check_in(3, 10, "1A 2A 3A 1B", "1A 1B", &[Overwritten, Overwritten]);
    check_in(4, 10, "1A 2A 3A 1B", "1B", &[Overwritten, Overwritten, Overwritten]);
}

#[test]
fn forgotten_old_writer_counts_as_new() {
    check_in(100, 2, "1A 2B 3C 4A", "1A 2B 3C", &[OldWriter]);
    check_in(100, 1, "1A 2B 3C 4A", "1A 2B 3C 4A", &[]);
}

#[test]
fn empty_writer_id_after_a_writer_counts_as_new() {
    check("1 2A 3 4A", "1 2A 3", &[OldWriter]);
    check("1 2A 2", "1 2", &[Overwritten]);
}

#[test]
fn first_event_is_released_when_window_overflows() {
    let mut filter = ReplayFilter::new(settings(RepairByDiscardOld, 2, 10));
    let released: Vec<_> = parse("1A 2A 3A 4A").into_iter().map(|event| filter.offer(event).released).collect();
    let numbers: Vec<_> = released.into_iter().map(|event| event.map(|event| event.event.sequence_number.0)).collect();
    assert_eq!(numbers, [None, None, Some(1), Some(2)]);
}

#[test]
fn failed_filter_drops_all_later_events() {
    let (delivered, found, failed) = run(settings(Fail, 1, 10), parse("1A 2A 1A 3A 4B 1A"));
    assert_eq!((print(&delivered).as_str(), found.as_slice(), failed), ("1A 2A", &[OutOfSequence][..], true));
}

#[test]
fn anomaly_message_names_both_writers() {
    let mut filter = ReplayFilter::new(ReplayFilterSettings::default());
    let anomalies: Vec<_> = parse("7A 7B").into_iter().flat_map(|event| filter.offer(event).anomalies).collect();
    let text = anomalies[0].to_string();
    for part in ["event 7", "\"A\"", "\"B\"", "a newer writer wrote"] {
        assert!(text.contains(part), "{part} in {text}");
    }
}

#[test]
fn mode_names_parse_case_insensitively() {
    for mode in [RepairByDiscardOld, Fail, Warn, Off] {
        assert_eq!(mode.to_string().parse(), Ok(mode));
        assert_eq!(mode.to_string().to_uppercase().parse(), Ok(mode));
    }
    assert!("repair".parse::<ReplayFilterMode>().is_err());
    assert_eq!(ReplayFilterMode::default(), RepairByDiscardOld);
}

fn events(items: Vec<Result<StoredEvent, Error>>) -> Events {
    stream::iter(items).boxed()
}

fn filtered(mode: ReplayFilterMode, items: Vec<Result<StoredEvent, Error>>) -> (String, Option<Error>, u64) {
    let mut filtered = FilteredEvents::new(PersistenceId::new("id").unwrap(), events(items), settings(mode, 2, 10));
    let mut delivered = Vec::new();
    let mut ended = None;
    while let Some(next) = filtered.next().now_or_never().expect("the source is ready") {
        match next {
            Ok(event) => delivered.push(event),
            Err(error) => assert!(ended.replace(error).is_none(), "a stream ends after its first error"),
        }
    }
    (print(&delivered), ended, filtered.anomalies)
}

#[test]
fn stream_flushes_buffer_before_end_or_error() {
    let items = || parse("1A 2A 3A 4A 4B").into_iter().map(Ok).collect::<Vec<_>>();
    assert_eq!(filtered(RepairByDiscardOld, items()), ("1A 2A 3A 4B".to_owned(), None, 1));
    assert_eq!(filtered(Off, items()), ("1A 2A 3A 4A 4B".to_owned(), None, 0));
    let gone = Error::Gone { message: "meanwhile".to_owned() };
    let broken = items().into_iter().chain([Err(gone.clone())]).collect();
    assert_eq!(filtered(Warn, broken), ("1A 2A 3A 4A 4B".to_owned(), Some(gone), 1));
}

#[test]
fn stream_in_fail_mode_ends_with_damaged_error() {
    let items = parse("1A 2A 3A 4A 4B 5B").into_iter().map(Ok).collect();
    let (delivered, ended, anomalies) = filtered(Fail, items);
    assert_eq!((delivered.as_str(), anomalies), ("1A 2A 3A", 1));
    assert!(matches!(ended, Some(Error::Damaged { message }) if message.contains(r#"replay of "id": event 4"#)));
}

#[test]
fn filtered_stream_can_be_collected() {
    let filtered = FilteredEvents::new(
        PersistenceId::new("id").unwrap(),
        events(parse("1A 2A").into_iter().map(Ok).collect()),
        ReplayFilterSettings::default(),
    );
    let delivered: Vec<_> = filtered.try_collect().now_or_never().unwrap().unwrap();
    assert_eq!(print(&delivered), "1A 2A");
}

proptest! {
    /// The window and the writer history are large enough for the whole input.
    #[test]
    fn repaired_output_could_come_from_sequential_writers(
        input in vec((1_u64..8, 0_usize..4), 0..40),
    ) {
        let all: Vec<_> = input.iter().enumerate().map(|(at, (number, writer))| event(*number, ["A", "B", "C", "D"][*writer], at)).collect();
        let (delivered, found, _) = run(settings(RepairByDiscardOld, 1000, 1000), all.clone());

        let is_part = |part: &[StoredEvent], whole: &[StoredEvent]| {
            let mut whole = whole.iter();
            part.iter().all(|event| whole.any(|other| other == event))
        };
        prop_assert!(is_part(&delivered, &all), "the filter only drops events");
        prop_assert_eq!(delivered.len() + found.len(), all.len(), "each anomaly is one dropped event");
        for pair in delivered.windows(2) {
            let numbers = (pair[0].event.sequence_number, pair[1].event.sequence_number);
            let rises = if pair[0].writer == pair[1].writer { numbers.0 <= numbers.1 } else { numbers.0 < numbers.1 };
            prop_assert!(rises, "{}", print(&delivered));
        }
        let mut writers: Vec<_> = delivered.iter().map(|event| event.writer.clone()).collect();
        writers.dedup();
        let count = writers.len();
        writers.sort();
        writers.dedup();
        prop_assert_eq!(writers.len(), count, "no writer reappears");
        let (again, found, _) = run(settings(RepairByDiscardOld, 1000, 1000), delivered.clone());
        prop_assert_eq!((again, found), (delivered, vec![]), "repaired output has no anomalies");
    }

    #[test]
    fn only_repair_and_fail_modes_drop_events(input in vec((1_u64..8, 0_usize..4), 0..40), window in 1_usize..5) {
        let all: Vec<_> = input.iter().enumerate().map(|(at, (number, writer))| event(*number, ["", "B", "C", "D"][*writer], at)).collect();
        prop_assert_eq!(&run(settings(Warn, window, 2), all.clone()).0, &all);
        let (delivered, _, failed) = run(settings(Fail, window, 2), all.clone());
        let as_expected = if failed { all.starts_with(&delivered) } else { delivered == all };
        prop_assert!(as_expected);
    }
}

#[test]
fn defaults_are_repair_window_100_and_10_old_writers() {
    assert_eq!(ReplayFilterSettings::default(), settings(RepairByDiscardOld, 100, 10));
}
