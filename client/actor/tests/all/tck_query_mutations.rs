//! Mutation tests for the TCK's query cases: read sides with one injected bug each, and the cases that must detect it.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_actor::query::{Envelope, Envelopes, Names, Offset, ReadJournal};
use cairn_actor::store::{Answer, Store};
use cairn_actor::tck::{self, Capability, Hook, Outcome, ReadSide, Subject};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Error, PersistenceId, SequenceNumber};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    None,
    /// The slice is computed from the id's UTF-8 bytes.
    HashesBytes,
    /// Each event has the offset of the previous event.
    InclusiveOffsets,
    /// A live query ignores its offset.
    LiveIgnoresOffsets,
    /// A resumed live query ends once it has caught up.
    ResumedEnds,
    /// The first event after a disruption is delivered this many times.
    RepeatsAfterDisruption(usize),
    /// The named current query does not start until it is first polled.
    StartsLate(&'static str),
}

#[derive(Clone)]
struct Buggy {
    cairn: Cairn,
    bug: Bug,
    is_disturbed: Arc<AtomicBool>,
}

type Items<T> = BoxStream<'static, Result<T, Error>>;

impl Buggy {
    fn read(&self) -> ReadJournal {
        ReadJournal::new(self.cairn.clone())
    }

    fn current<T: 'static>(
        &self,
        query: &'static str,
        begin: impl Future<Output = Result<Items<T>, Error>> + Send + 'static,
    ) -> Answer<'_, Items<T>> {
        if self.bug == Bug::StartsLate(query) { async { Ok(begin.try_flatten_stream().boxed()) }.boxed() } else { begin.boxed() }
    }
}

impl Subject for Buggy {
    fn store(&self) -> &dyn Store {
        &self.cairn
    }

    fn read_side(&self) -> Option<Box<dyn ReadSide + '_>> {
        Some(Box::new(self.clone()))
    }

    fn can(&self, _: Capability) -> bool {
        true
    }

    fn disturb(&self) -> Hook<'_> {
        Box::pin(async { self.is_disturbed.store(true, Ordering::Relaxed) })
    }
}

impl ReadSide for Buggy {
    fn events_by_tag<'a>(&'a self, tag: &'a str, offset: &'a Offset) -> Answer<'a, Envelopes> {
        if self.bug == Bug::ResumedEnds && *offset != Offset::Start {
            return self.current_events_by_tag(tag, offset);
        }
        let (this, mut before) = (self.clone(), offset.clone());
        let shown = move |mut envelope: Envelope<_>| {
            if this.bug == Bug::InclusiveOffsets {
                std::mem::swap(&mut envelope.offset, &mut before);
            }
            let times = match this.bug {
                Bug::RepeatsAfterDisruption(times) if this.is_disturbed.swap(false, Ordering::Relaxed) => times,
                _ => 1,
            };
            stream::repeat(Ok(envelope)).take(times)
        };
        let offset = if self.bug == Bug::LiveIgnoresOffsets { &Offset::Start } else { offset };
        Box::pin(async move { Ok(self.read().events_by_tag(tag, offset).await?.map_ok(shown).try_flatten().boxed()) })
    }

    fn current_events_by_tag<'a>(&'a self, tag: &'a str, offset: &'a Offset) -> Answer<'a, Envelopes> {
        let (read, tag, offset) = (self.read(), tag.to_owned(), offset.clone());
        self.current("tag", async move { read.current_events_by_tag(tag, &offset).await })
    }

    fn current_events_by_slices(&self, slices: RangeInclusive<u16>) -> Answer<'_, Envelopes> {
        let (read, slice_of) = (self.read(), if self.bug == Bug::HashesBytes { slice_of_bytes } else { ReadJournal::slice_of });
        let is_meant = move |envelope: &Envelope<_>| std::future::ready(slices.contains(&slice_of(&envelope.persistence_id)));
        self.current("slices", async move { Ok(read.current_all_events(&Offset::Start).await?.try_filter(is_meant).boxed()) })
    }

    fn current_events_by_persistence_id<'a>(&'a self, name: &'a PersistenceId) -> Answer<'a, Envelopes> {
        let (read, name) = (self.read(), name.clone());
        self.current("journal", async move { read.current_events_by_persistence_id(&name, 1..=SequenceNumber::MAX.0).await })
    }

    fn current_persistence_ids(&self) -> Answer<'_, Names> {
        let read = self.read();
        self.current("names", async move { read.current_persistence_ids().await })
    }
}

fn slice_of_bytes(name: &PersistenceId) -> u16 {
    ReadJournal::slice_of(&PersistenceId::new(name.as_str().bytes().map(char::from).collect::<String>()).expect("a valid id"))
}

#[tokio::test(start_paused = true)]
async fn each_read_side_bug_fails_exactly_its_cases() {
    let calm = "tag_query_is_ordered_and_resumes_from_every_offset";
    let disturbed = "tag_query_keeps_its_events_and_offsets_under_faults";
    let late = ["tag", "slices", "journal", "names"]
        .map(|query| (Bug::StartsLate(query), vec!["current_queries_omit_events_stored_after_their_start"]));
    let others = [
        (Bug::None, vec![]),
        (Bug::HashesBytes, vec!["slices_match_the_jvm"]),
        (Bug::InclusiveOffsets, vec![calm, disturbed]),
        (Bug::LiveIgnoresOffsets, vec![calm, disturbed]),
        (Bug::ResumedEnds, vec![calm, disturbed]),
        (Bug::RepeatsAfterDisruption(0), vec![disturbed]),
        (Bug::RepeatsAfterDisruption(2), vec![disturbed]),
    ];
    for (bug, claims) in others.into_iter().chain(late) {
        let subject = Buggy { cairn: MemoryCairn::new().client(), bug, is_disturbed: Arc::default() };
        let report = tck::run(&subject, &tck::query_cases()).await;
        let broken: Vec<_> = report.cases.iter().filter(|case| case.outcome != Outcome::Passed).map(|case| case.name).collect();
        assert_eq!(broken, claims, "{bug:?}: {report}");
    }
}
