//! Slices, a tag through leader changes, and where current queries end (contract 7.18 to 7.20).

use std::future::ready;

use cairn_client::{Event, PersistenceId, StoredEvent};
use futures::future::{join, try_join};
use futures::{StreamExt, TryStreamExt};

use super::read_side::ReadSide;
use super::sample::{Examined, Sample, event, settled};
use super::violation::{Verdict, Violation, same};
use crate::query::{Envelope, Envelopes, Offset, ReadJournal};

/// Names, and their slices on the JVM (contract 4.3).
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
/// Of journals in each quarter of the slices: so they lie in several shards, where a store has those.
const SPREAD_NAMES: [&str; 4] = ["a", "Ł", "p-1", "TestEntity|p1"];
/// Events of each of those beside one disturbance, of which every other one has the tag.
const ROUND_EVENTS: u64 = 10;
/// Events of a journal when a current query begins: more than the pages of other stores hold, 100 to 1,000.
const CURRENT_EVENTS: u64 = 2_500;

/// Which event.
type Key = (PersistenceId, u64);

fn key(envelope: &Envelope<StoredEvent>) -> Key {
    (envelope.persistence_id.clone(), envelope.sequence_number.0)
}

/// Each journal's events in the order in which they came: between journals none is promised.
fn by_journal(keys: impl IntoIterator<Item = Key>) -> Vec<Key> {
    let mut keys = Vec::from_iter(keys);
    keys.sort_by(|one, other| one.0.cmp(&other.0));
    keys
}

/// Journals and a tag of one case, in a store that may hold others.
struct Tagged<'a> {
    examined: &'a Examined<'a>,
    /// What all their names begin with. Java's hash of it is 0, so that each lies in the slice of what follows.
    prefix: String,
}

impl<'a> Tagged<'a> {
    fn new(examined: &'a Examined<'a>) -> Self {
        /// So many digits to the base of 31 make any hash.
        const DIGITS: u32 = 7;
        let own = examined.journal("").persistence_id;
        let padded = own.as_str().encode_utf16().chain((0..DIGITS).map(|_| b'A'.into()));
        let lacking = padded.fold(0_u32, |hash, unit| hash.wrapping_mul(31).wrapping_add(unit.into())).wrapping_neg();
        let digits = (0..DIGITS).rev().map(|place| char::from(b'A' + (lacking / 31_u32.pow(place) % 31) as u8));
        Self { examined, prefix: own.as_str().chars().chain(digits).collect() }
    }

    fn tag(&self) -> &str {
        &self.prefix
    }

    fn journal(&self, name: &str) -> Sample<'a> {
        self.examined.journal_named(format!("{}{name}", self.prefix))
    }

    fn is_own(&self, name: &PersistenceId) -> bool {
        name.as_str().starts_with(&self.prefix)
    }

    fn event(&self, number: u64) -> Event {
        Event { tags: vec![self.tag().to_owned()], ..event(number, "tagged") }
    }

    /// These events of each of these journals.
    fn keys(&self, names: &[&str], numbers: impl Iterator<Item = u64> + Clone) -> Vec<Key> {
        by_journal(names.iter().flat_map(|name| std::iter::repeat(self.journal(name).persistence_id).zip(numbers.clone())))
    }

    /// What a query gives of the case's journals, up to its end.
    async fn shown(&self, envelopes: Envelopes) -> Result<Vec<Key>, Violation> {
        let own = envelopes.map_ok(|envelope| key(&envelope)).try_filter(|(name, _)| ready(self.is_own(name)));
        Ok(by_journal(own.try_collect::<Vec<_>>().await?))
    }

    /// Waits for these events. Each must be the next of its journal: one that was lost would else be waited for until the case is over.
    async fn take(&self, live: &mut Envelopes, mut awaited: Vec<Key>) -> Result<Vec<Envelope<StoredEvent>>, Violation> {
        let mut taken = Vec::new();
        while !awaited.is_empty() {
            let envelope = live.next().await.ok_or_else(|| Violation::new("a stream of events to come has ended"))??;
            let next = awaited.iter().position(|(name, _)| *name == envelope.persistence_id).map(|place| awaited.remove(place));
            same("the next event of a journal", &Some(key(&envelope)), &next)?;
            same("what it holds", &envelope.event.event, &self.event(envelope.sequence_number.0))?;
            taken.push(envelope);
        }
        Ok(taken)
    }

    /// The events of a round that have the tag.
    fn keys_of_round(&self, round: u64) -> Vec<Key> {
        self.keys(&SPREAD_NAMES, (round * ROUND_EVENTS + 2..=(round + 1) * ROUND_EVENTS).step_by(2))
    }

    /// Writes to the spread journals in turn: the even numbers with the tag.
    async fn store_round(&self, round: u64) -> Verdict {
        for odd in (round * ROUND_EVENTS + 1..(round + 1) * ROUND_EVENTS).step_by(2) {
            for name in SPREAD_NAMES {
                self.journal(name).store_each([event(odd, "plain"), self.event(odd + 1)]).await?;
            }
        }
        Ok(())
    }
}

pub(super) async fn a_journal_lies_in_the_slice_that_it_has_on_the_jvm(examined: &Examined<'_>) -> Verdict {
    let (own, read) = (Tagged::new(examined), examined.read_side()?);
    for (name, _) in SLICE_VECTORS {
        own.journal(name).store_each([own.event(1)]).await?;
    }
    examined.between().await;
    for (_, slice) in SLICE_VECTORS {
        let names: Vec<_> = SLICE_VECTORS.iter().filter(|vector| vector.1 == slice).map(|vector| vector.0).collect();
        let shown = own.shown(settled(|| read.current_events_by_slices(slice..=slice)).await?).await?;
        same(&format!("the events of slice {slice}"), &shown, &own.keys(&names, 1..=1))?;
    }
    Ok(())
}

pub(super) async fn the_events_of_a_tag_come_once_and_in_order_and_each_offset_gives_the_rest(
    examined: &Examined<'_>,
) -> Verdict {
    follow_and_resume(examined, 0).await
}

pub(super) async fn the_events_of_a_tag_and_their_offsets_are_the_same_whatever_is_broken_meanwhile(
    examined: &Examined<'_>,
) -> Verdict {
    follow_and_resume(examined, examined.effort().disturbances.into()).await
}

/// One round before the query, one beside each disturbance, and one behind them: a stream may go wrong only in what comes then.
async fn follow_and_resume(examined: &Examined<'_>, disturbances: u64) -> Verdict {
    let (own, read) = (Tagged::new(examined), examined.read_side()?);
    own.store_round(0).await?;
    examined.between().await;
    let mut live = settled(|| read.events_by_tag(own.tag(), &Offset::Start)).await?;
    let mut seen = own.take(&mut live, own.keys_of_round(0)).await?;
    for round in 1..=disturbances + 1 {
        let disturb = async {
            if round <= disturbances {
                examined.subject.disturb().await;
            }
        };
        let (taken, ()) = join(try_join(own.store_round(round), own.take(&mut live, own.keys_of_round(round))), disturb).await;
        seen.extend(taken?.1);
    }
    resume_from_each(&own, &*read, &seen).await
}

/// Each time one more event is written, which a live query must bring, too.
async fn resume_from_each(own: &Tagged<'_>, read: &dyn ReadSide, seen: &[Envelope<StoredEvent>]) -> Verdict {
    let (later, mut rest) = (own.journal("later"), Vec::from_iter(seen.iter().map(key)));
    for (number, Envelope { offset, .. }) in (1..).zip(seen) {
        rest.remove(0);
        let current = settled(|| read.current_events_by_tag(own.tag(), offset)).await?;
        same(&format!("the current events after {offset}"), &own.shown(current).await?, &by_journal(rest.clone()))?;
        let mut live = settled(|| read.events_by_tag(own.tag(), offset)).await?;
        own.take(&mut live, rest.clone()).await?;
        later.store_each([own.event(number)]).await?;
        let new = (later.persistence_id.clone(), number);
        own.take(&mut live, vec![new.clone()]).await?;
        rest.push(new);
    }
    Ok(())
}

pub(super) async fn current_queries_end_at_the_state_of_their_start(examined: &Examined<'_>) -> Verdict {
    let (own, read) = (Tagged::new(examined), examined.read_side()?);
    let (early, late) = (own.journal("early"), own.journal("late"));
    for events in Vec::from_iter((1..=CURRENT_EVENTS).map(|number| own.event(number))).chunks(500) {
        early.store_each(events.to_vec()).await?;
    }
    examined.between().await;
    let slice = ReadJournal::slice_of(&early.persistence_id);
    let begun = [
        ("a tag", settled(|| read.current_events_by_tag(own.tag(), &Offset::Start)).await?),
        ("a slice", settled(|| read.current_events_by_slices(slice..=slice)).await?),
        ("a journal", settled(|| read.current_events_by_persistence_id(&early.persistence_id)).await?),
    ];
    let names = settled(|| read.current_persistence_ids()).await?;
    early.store_each([own.event(CURRENT_EVENTS + 1)]).await?;
    late.store_each([own.event(1)]).await?;
    for (what, envelopes) in begun {
        same(&format!("the events of {what}"), &own.shown(envelopes).await?, &own.keys(&["early"], 1..=CURRENT_EVENTS))?;
    }
    let names: Vec<_> = names.try_filter(|name| ready(own.is_own(name))).try_collect().await?;
    same("the names", &names, &vec![early.persistence_id])
}
