//! Query cases: slice assignment, tag queries across leader changes, and the end of current queries.

use std::future::ready;

use cairn_client::{Event, PersistenceId, StoredEvent};
use futures::future::{join, try_join};
use futures::{StreamExt, TryStreamExt};

use super::read_side::ReadSide;
use super::sample::{CaseContext, Sample, event, retrying};
use super::violation::{Verdict, Violation, same};
use crate::query::{Envelope, Envelopes, Offset, ReadJournal};

/// Persistence ids and the slices that Akka assigns them on the JVM.
const SLICE_VECTORS: [(&str, u16); 10] = [
    ("", 0),
    ("a", 97),
    ("p-1", 532),
    ("p-2", 533),
    ("TestEntity|p1", 1000),
    ("ShoppingCart|20220602-081454", 515),
    ("Zürich|ñ", 51),
    ("emoji-😀", 74),
    ("polygenelubricants", 0),
    ("user|00000000-0000-0000-0000-000000000001", 558),
];
/// One id in each quarter of the slices, so that they span several shards if the store has shards.
const SPREAD_NAMES: [&str; 4] = ["a", "Ł", "p-1", "TestEntity|p1"];
/// Events per journal per disruption. Every second one is tagged.
const ROUND_EVENTS: u64 = 10;
/// Events in a journal when a current query starts. More than the page size of other stores, which is 100 to 1,000.
const CURRENT_EVENTS: u64 = 2_500;

/// Identifies an event.
type Key = (PersistenceId, u64);

fn key(envelope: &Envelope<StoredEvent>) -> Key {
    (envelope.persistence_id.clone(), envelope.sequence_number.0)
}

/// Groups events by journal, keeping each journal's order. There is no order between journals.
fn by_journal(keys: impl IntoIterator<Item = Key>) -> Vec<Key> {
    let mut keys = Vec::from_iter(keys);
    keys.sort_by(|one, other| one.0.cmp(&other.0));
    keys
}

/// The journals and tag of one case, in a store that may hold others.
struct Tagged<'a> {
    cx: &'a CaseContext<'a>,
    /// The common prefix of their ids. Its Java hash is 0, so the rest of an id determines the slice.
    prefix: String,
}

impl<'a> Tagged<'a> {
    fn new(cx: &'a CaseContext<'a>) -> Self {
        /// Seven base-31 digits can produce any hash.
        const DIGITS: u32 = 7;
        let own = cx.journal("").persistence_id;
        let padded = own.as_str().encode_utf16().chain((0..DIGITS).map(|_| b'A'.into()));
        let lacking = padded.fold(0_u32, |hash, unit| hash.wrapping_mul(31).wrapping_add(unit.into())).wrapping_neg();
        let digits = (0..DIGITS).rev().map(|index| char::from(b'A' + (lacking / 31_u32.pow(index) % 31) as u8));
        Self { cx, prefix: own.as_str().chars().chain(digits).collect() }
    }

    fn tag(&self) -> &str {
        &self.prefix
    }

    fn journal(&self, name: &str) -> Sample<'a> {
        self.cx.journal_named(format!("{}{name}", self.prefix))
    }

    fn is_own(&self, name: &PersistenceId) -> bool {
        name.as_str().starts_with(&self.prefix)
    }

    fn event(&self, number: u64) -> Event {
        Event { tags: vec![self.tag().to_owned()], ..event(number, "tagged") }
    }

    /// The keys of these events in each of these journals.
    fn keys(&self, names: &[&str], numbers: impl Iterator<Item = u64> + Clone) -> Vec<Key> {
        by_journal(names.iter().flat_map(|name| std::iter::repeat(self.journal(name).persistence_id).zip(numbers.clone())))
    }

    /// Collects a query's events of this case's journals.
    async fn collect_own(&self, envelopes: Envelopes) -> Result<Vec<Key>, Violation> {
        let own = envelopes.map_ok(|envelope| key(&envelope)).try_filter(|(name, _)| ready(self.is_own(name)));
        Ok(by_journal(own.try_collect::<Vec<_>>().await?))
    }

    /// Waits for these events. Each must be the next of its journal, so that a lost event fails fast instead of timing out the
    /// case.
    async fn take(&self, live: &mut Envelopes, mut awaited: Vec<Key>) -> Result<Vec<Envelope<StoredEvent>>, Violation> {
        let mut taken = Vec::new();
        while !awaited.is_empty() {
            let envelope = live.next().await.ok_or_else(|| Violation::new("the live event stream ended"))??;
            let next = awaited.iter().position(|(name, _)| *name == envelope.persistence_id).map(|index| awaited.remove(index));
            same("the next event of a journal", &Some(key(&envelope)), &next)?;
            same("the event's contents", &envelope.event.event, &self.event(envelope.sequence_number.0))?;
            taken.push(envelope);
        }
        Ok(taken)
    }

    /// The tagged events of a round.
    fn keys_of_round(&self, round: u64) -> Vec<Key> {
        self.keys(&SPREAD_NAMES, (round * ROUND_EVENTS + 2..=(round + 1) * ROUND_EVENTS).step_by(2))
    }

    /// Writes to the spread journals in rotation, tagging the even numbers.
    async fn store_round(&self, round: u64) -> Verdict {
        for odd in (round * ROUND_EVENTS + 1..(round + 1) * ROUND_EVENTS).step_by(2) {
            for name in SPREAD_NAMES {
                self.journal(name).store_each([event(odd, "plain"), self.event(odd + 1)]).await?;
            }
        }
        Ok(())
    }
}

pub(super) async fn slices_match_the_jvm(cx: &CaseContext<'_>) -> Verdict {
    let (own, read) = (Tagged::new(cx), cx.read_side()?);
    for (name, _) in SLICE_VECTORS {
        own.journal(name).store_each([own.event(1)]).await?;
    }
    cx.between().await;
    for (_, slice) in SLICE_VECTORS {
        let names: Vec<_> = SLICE_VECTORS.iter().filter(|vector| vector.1 == slice).map(|vector| vector.0).collect();
        let found = own.collect_own(retrying(|| read.current_events_by_slices(slice..=slice)).await?).await?;
        same(&format!("the events of slice {slice}"), &found, &own.keys(&names, 1..=1))?;
    }
    Ok(())
}

pub(super) async fn tag_query_is_ordered_and_resumes_from_every_offset(cx: &CaseContext<'_>) -> Verdict {
    follow_and_resume(cx, 0).await
}

pub(super) async fn tag_query_keeps_its_events_and_offsets_under_faults(cx: &CaseContext<'_>) -> Verdict {
    follow_and_resume(cx, cx.effort().disturbances.into()).await
}

/// Writes one round before the query, one during each disruption and one after, because a stream may fail only afterwards.
async fn follow_and_resume(cx: &CaseContext<'_>, disturbances: u64) -> Verdict {
    let (own, read) = (Tagged::new(cx), cx.read_side()?);
    own.store_round(0).await?;
    cx.between().await;
    let mut live = retrying(|| read.events_by_tag(own.tag(), &Offset::Start)).await?;
    let mut seen = own.take(&mut live, own.keys_of_round(0)).await?;
    for round in 1..=disturbances + 1 {
        let disturb = async {
            if round <= disturbances {
                cx.subject.disturb().await;
            }
        };
        let (taken, ()) = join(try_join(own.store_round(round), own.take(&mut live, own.keys_of_round(round))), disturb).await;
        seen.extend(taken?.1);
    }
    resume_from_each(&own, &*read, &seen).await
}

/// Resumes from each offset. Each iteration also writes an event, which the live query must deliver.
async fn resume_from_each(own: &Tagged<'_>, read: &dyn ReadSide, seen: &[Envelope<StoredEvent>]) -> Verdict {
    let (later, mut rest) = (own.journal("later"), Vec::from_iter(seen.iter().map(key)));
    for (number, Envelope { offset, .. }) in (1..).zip(seen) {
        rest.remove(0);
        let current = retrying(|| read.current_events_by_tag(own.tag(), offset)).await?;
        same(&format!("the current events after {offset}"), &own.collect_own(current).await?, &by_journal(rest.clone()))?;
        let mut live = retrying(|| read.events_by_tag(own.tag(), offset)).await?;
        own.take(&mut live, rest.clone()).await?;
        later.store_each([own.event(number)]).await?;
        let new = (later.persistence_id.clone(), number);
        own.take(&mut live, vec![new.clone()]).await?;
        rest.push(new);
    }
    Ok(())
}

pub(super) async fn current_queries_omit_events_stored_after_their_start(cx: &CaseContext<'_>) -> Verdict {
    let (own, read) = (Tagged::new(cx), cx.read_side()?);
    let (early, late) = (own.journal("early"), own.journal("late"));
    for events in Vec::from_iter((1..=CURRENT_EVENTS).map(|number| own.event(number))).chunks(500) {
        early.store_each(events.to_vec()).await?;
    }
    cx.between().await;
    let slice = ReadJournal::slice_of(&early.persistence_id);
    let started = [
        ("a tag", retrying(|| read.current_events_by_tag(own.tag(), &Offset::Start)).await?),
        ("a slice", retrying(|| read.current_events_by_slices(slice..=slice)).await?),
        ("a journal", retrying(|| read.current_events_by_persistence_id(&early.persistence_id)).await?),
    ];
    let names = retrying(|| read.current_persistence_ids()).await?;
    early.store_each([own.event(CURRENT_EVENTS + 1)]).await?;
    late.store_each([own.event(1)]).await?;
    for (what, envelopes) in started {
        same(&format!("the events of {what}"), &own.collect_own(envelopes).await?, &own.keys(&["early"], 1..=CURRENT_EVENTS))?;
    }
    let names: Vec<_> = names.try_filter(|name| ready(own.is_own(name))).try_collect().await?;
    same("the persistence ids", &names, &vec![early.persistence_id])
}
