//! Query benchmarks: catching up on stored events, and tailing live writers.
//!
//! Each atomic write has one event, and journals are written round-robin, as actors would. Adjacent events in a shard therefore
//! belong to different journals.

use std::time::Duration;

use bytes::{Buf, Bytes};
use cairn_actor::query::{Envelopes, Offset, ReadJournal};
use cairn_client::{Error, JournalWriter, NewEvent};
use futures::TryStreamExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::Run;
use crate::append::{claim, payload};
use crate::measure::{Measured, Meter, finish, measure};
use crate::plan::Readers;

/// Number of journals that are filled concurrently.
const JOURNALS_IN_FLIGHT: usize = 1024;
/// How long after the measurement window subscribers may take to receive all events.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The journals of a point, and how to query them.
#[derive(Clone)]
struct Source {
    read_journal: ReadJournal,
    /// The journals' entity type, and the tag of their events.
    name: String,
    readers: Readers,
    /// An offset after everything that the cluster already held.
    offset: Offset,
}

impl Source {
    /// Creates `journals` journals, each with one event before the offset.
    async fn begin(run: &Run<'_>, name: &str, journals: usize, readers: Readers) -> Result<(Self, Vec<JournalWriter>), Error> {
        let mut writers = claim(run.cairn, &format!("{name}|"), journals).await?;
        append_to_each(&mut writers, &NewEvent::from(Bytes::new()).tagged(name)).await?;
        let read_journal = ReadJournal::new(run.cairn.clone());
        // An offset is valid only for its own filter, or for a narrower slice range.
        let first = match readers {
            Readers::Tag => read_journal.current_events_by_tag(name, &Offset::START).await?,
            Readers::Slices(_) => {
                let all = ReadJournal::slice_ranges(1).remove(0);
                read_journal.current_events_by_slices(Some(name), all, &Offset::START).await?
            }
        };
        let offset = first.try_fold(Offset::START, async |_, envelope| Ok(envelope.offset)).await?;
        Ok((Self { read_journal, name: name.to_owned(), readers, offset }, writers))
    }

    fn event(&self, payload: Bytes) -> NewEvent {
        match self.readers {
            Readers::Tag => NewEvent::from(payload).tagged(&self.name),
            Readers::Slices(_) => payload.into(),
        }
    }

    /// Opens one stream per reader. Together they return each event once.
    async fn open(&self, is_live: bool) -> Result<Vec<Envelopes>, Error> {
        let Self { read_journal, name, offset, .. } = self;
        match self.readers {
            Readers::Tag if is_live => Ok(vec![read_journal.events_by_tag(name, offset).await?]),
            Readers::Tag => Ok(vec![read_journal.current_events_by_tag(name, offset).await?]),
            Readers::Slices(ranges) => {
                let opening = ReadJournal::slice_ranges(ranges).into_iter().map(async |slices| match is_live {
                    true => read_journal.events_by_slices(Some(name), slices, offset).await,
                    false => read_journal.current_events_by_slices(Some(name), slices, offset).await,
                });
                futures::future::try_join_all(opening).await
            }
        }
    }
}

async fn append_to_each(writers: &mut [JournalWriter], event: &NewEvent) -> Result<(), Error> {
    let writers = futures::stream::iter(writers.iter_mut().map(Ok));
    writers.try_for_each_concurrent(JOURNALS_IN_FLIGHT, |writer| async { writer.append(event.clone()).await.map(drop) }).await
}

/// Measures repeated queries over stored events. One operation is 1,000 events of one reader.
pub(crate) async fn measure_catch_up(
    run: &Run<'_>,
    prefix: &str,
    journals: usize,
    events_each: usize,
    payload_bytes: usize,
    readers: Readers,
) -> Result<Measured, Error> {
    let (source, mut writers) = Source::begin(run, prefix, journals, readers).await?;
    let event = source.event(payload(payload_bytes));
    for _ in 0..events_each {
        append_to_each(&mut writers, &event).await?;
    }
    let meter = Meter::start(run.warm_up, run.duration);
    measure(run, &meter, catch_up(&source, journals * events_each, &meter)).await
}

/// Repeatedly reads all `stored` events until the window ends.
async fn catch_up(source: &Source, stored: usize, meter: &Meter) -> Result<(), Error> {
    while !meter.is_over() {
        let started = Instant::now();
        let reading = source.open(false).await?.into_iter().map(|events| read_through(events, started, meter));
        let count: usize = futures::future::try_join_all(reading).await?.into_iter().sum();
        assert!(count == stored || meter.is_over(), "the readers must receive every event, but got {count}");
    }
    Ok(())
}

/// Counts events until the stream or the window ends. The first operation is timed from `started`, when the stream was requested.
async fn read_through(mut events: Envelopes, mut started: Instant, meter: &Meter) -> Result<usize, Error> {
    const OPERATION_EVENTS: usize = 1_000;
    let mut count = 0;
    while started < meter.end() {
        let mut taken = 0;
        while taken < OPERATION_EVENTS && events.try_next().await?.is_some() {
            taken += 1;
        }
        meter.done(started, taken as u64);
        count += taken;
        if taken < OPERATION_EVENTS {
            break;
        }
        started = Instant::now();
    }
    Ok(count)
}

/// Measures live queries that tail closed-loop writers. One operation is one event, from its append until a reader receives it.
pub(crate) async fn measure_follow(
    run: &Run<'_>,
    prefix: &str,
    writers: usize,
    payload_bytes: usize,
    readers: Readers,
) -> Result<Measured, Error> {
    let (source, writers) = Source::begin(run, prefix, writers, readers).await?;
    let streams = source.open(true).await?;
    let (origin, meter) = (Instant::now(), Meter::start(run.warm_up, run.duration));
    let unread_journals = watch::Sender::new(writers.len());
    let load = async {
        let mut tasks = JoinSet::new();
        for writer in writers {
            tasks.spawn(write_times(writer, source.clone(), payload_bytes, origin, meter.clone()));
        }
        for events in streams {
            tasks.spawn(read_times(events, origin, meter.clone(), unread_journals.clone()));
        }
        finish(tasks).await
    };
    measure(run, &meter, load).await
}

/// Appends events that start with the seconds since `origin`, then an empty event as the end marker.
async fn write_times(
    mut writer: JournalWriter,
    source: Source,
    payload_bytes: usize,
    origin: Instant,
    meter: Meter,
) -> Result<(), Error> {
    let rest = payload(payload_bytes.saturating_sub(size_of::<f64>()));
    while !meter.is_over() {
        let payload = [&origin.elapsed().as_secs_f64().to_be_bytes(), &rest[..]].concat();
        writer.append(source.event(payload.into())).await?;
    }
    writer.append(source.event(Bytes::new())).await.map(drop)
}

/// Reads until every journal's end marker has been seen by some reader, so that a stall that outlasts the window is still
/// visible.
async fn read_times(
    mut events: Envelopes,
    origin: Instant,
    meter: Meter,
    unread_journals: watch::Sender<usize>,
) -> Result<(), Error> {
    let reading = async {
        while let Some(envelope) = events.try_next().await? {
            let mut payload = envelope.event.event.payload.bytes;
            if payload.is_empty() {
                unread_journals.send_modify(|journals| *journals -= 1);
            } else {
                meter.done(origin + Duration::from_secs_f64(payload.get_f64()), 1);
            }
        }
        Err(Error::Protocol { message: "a live query ended without an error".to_owned() })
    };
    let mut unread = unread_journals.subscribe();
    tokio::select! {
        biased;
        read = reading => read,
        _ = unread.wait_for(|journals| *journals == 0) => Ok(()),
        () = tokio::time::sleep_until(meter.end() + DRAIN_TIMEOUT) => {
            let message = format!("subscribers are still missing events {} s after the measurement", DRAIN_TIMEOUT.as_secs());
            Err(Error::Unavailable { message })
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_client::memory::{Fault, MemoryCairn};

    use super::*;
    use crate::tests::run_on;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn time_to_open_a_stream_counts_as_latency() {
        let cluster = MemoryCairn::new();
        let cairn = cluster.client();
        let (source, _writers) = Source::begin(&run_on(&cairn), "run", 1, Readers::Tag).await.expect("begins");
        let meter = Meter::start(Duration::ZERO, SECOND);
        cluster.depose();
        let elected = async {
            tokio::time::sleep(3 * SECOND).await;
            cluster.lead(0);
        };
        let (read, ()) = tokio::join!(catch_up(&source, 0, &meter), elected);
        read.expect("is read");
        assert!(Duration::from_micros(meter.counts().latency_micros.max()) > 2 * SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn event_delivered_after_the_window_counts_as_latency() {
        for readers in [Readers::Tag, Readers::Slices(4)] {
            let (cluster, mut commands) = (MemoryCairn::new(), 0);
            // Drop one of the timed appends. The client retries it after 5 s.
            cluster.inject(move |_| {
                commands += 1;
                if commands == 10 { Fault::Silence } else { Fault::None }
            });
            let cairn = cluster.client();
            let counts = measure_follow(&run_on(&cairn), "run", 1, 16, readers).await.expect("is measured").counts;
            assert_eq!(counts.latency_micros.len(), counts.events + 1);
            assert!(Duration::from_micros(counts.latency_micros.max()) > 4 * SECOND);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn undelivered_event_fails_the_point() {
        let meter = Meter::start(Duration::ZERO, SECOND);
        let read = read_times(Box::pin(futures::stream::pending()), Instant::now(), meter, watch::Sender::new(1)).await;
        assert!(matches!(read, Err(Error::Unavailable { .. })), "{read:?}");
        let meter = Meter::start(Duration::ZERO, SECOND);
        let over = read_times(Box::pin(futures::stream::empty()), Instant::now(), meter, watch::Sender::new(1)).await;
        assert!(matches!(over, Err(Error::Protocol { .. })), "{over:?}");
    }
}
