//! Mutation tests for the TCK: stores with one injected bug each, and the case that must detect it. A limitation that a store
//! declares is not a bug.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_actor::ActorSystem;
use cairn_actor::store::{Answer, Claim, Events, JournalStore, RecoverRequest, Recovered, SnapshotStore, Store};
use cairn_actor::tck::{self, Capability, Effort, Hook, Outcome, Subject};
use cairn_client::memory::MemoryCairn;
use cairn_client::{
    Cairn, Criteria, Deletion, Error, NewSnapshot, Payload, PersistenceId, Position, Refusal, SequenceNumber, Snapshot,
    StoredEvent, Timestamp, Write, WriteOutcome, WriteReply, WriterEpoch, WriterId,
};
use futures::{FutureExt, StreamExt, TryStreamExt};

use crate::metered::Metered;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// The highest sequence number is that of the last remaining event.
    HighestOfRemainingEvents,
    /// The replay limit counts sequence numbers instead of events.
    CountsNumbers,
    /// The upper bound is exclusive.
    ExclusiveBound,
    /// A replay silently omits its last event.
    EndsEarly,
    /// A recovery silently omits its last event.
    RecoversLess,
    /// A claim has no effect.
    ClaimsNothing,
    /// A conditional claim succeeds regardless of the current owner.
    IgnoresFormerEpoch,
    /// The fence is checked before deduplication.
    FencesFirst,
    /// Events that cannot be stored are admitted.
    AdmitsAll,
    /// A sequence number conflict is reported as stored.
    HidesConflicts,
    /// One refused atomic write fails all others in the same call.
    RefusesTheWholeCall,
    /// Replays are read to the end without back-pressure.
    ReadsAhead,
    /// Serializer manifests are lost.
    LosesManifests,
    /// The manifests of event adapters are lost.
    LosesAdapterManifests,
    /// Metadata is lost.
    LosesMetadata,
    /// Tags are lost.
    LosesTags,
    /// All events have the same writer id.
    LosesWriters,
    /// An unreachable store reports the write as invalid.
    RejectsInAnOutage,
    /// A subscription omits its first event.
    FollowsLate,
    /// A subscription skips one event after a disruption.
    SkipsWhenDisturbed,
    /// A deletion removes one event too few.
    DeletesLess,
    /// A deletion beyond the highest sequence number is an error.
    RefusesLargeDeletions,
    /// A save does not replace an existing snapshot.
    KeepsTheFirstSave,
    /// A save deletes the old snapshot before storing the new one.
    DeletesBeforeItSaves,
    /// The first of several concurrent saves is applied last.
    SavesOutOfOrder,
    /// The caller's timestamps are replaced.
    ReplacesTimestamps,
    /// A snapshot deletion ignores the timestamp.
    DeletesAtAnyTime,
    /// Timestamp bounds are ignored.
    IgnoresTime,
    /// A load that fails for 3 s reports that there is no snapshot.
    HidesFailedLoads,
    /// The second of two writes becomes visible before the first.
    Overtakes,
    /// A snapshot deletion ignores its criteria.
    DeletesAllSnapshots,
    /// An atomic write in flight during a disruption loses its last event.
    TearsWhenDisturbed,
    /// A canceled write is stored when the next write arrives.
    StoresCanceledWrite,
    /// A replay fetches logically deleted events and filters them out.
    ReadsWhatIsDeleted,
    /// A write's expected sequence number is ignored.
    IgnoresAfter,
    /// A write to a permanently deleted sequence number is reported as stored.
    GivesRemovedNumbers,
    /// Snapshot deletions are not fenced.
    DeletesSnapshotsUnfenced,
    /// Event deletions are fenced even for the current claim.
    FencesEveryDeletion,
    /// A snapshot deletion applies the timestamp bounds but ignores the sequence number bound.
    DeletesAtAnyNumber,
    /// Trailing whitespace in a persistence id is ignored.
    TrimsNames,
    /// A write takes 200 ms.
    WritesSlowly,
    /// Not a bug: the store declares that it has no snapshots.
    KeepsNoSnapshots,
    /// Not a bug: the store refuses atomic writes of several events and declares that.
    TakesOneEventAtATime,
}

#[derive(Clone)]
struct Buggy {
    inner: Cairn,
    meter: Metered,
    bug: Bug,
    is_cut_off: Arc<AtomicBool>,
    /// Reset at the start of each write.
    is_disturbed: Arc<AtomicBool>,
    in_flight: Arc<Mutex<Option<Write>>>,
}

impl Buggy {
    fn new(bug: Bug) -> Self {
        let cluster = MemoryCairn::new();
        let meter = Metered::new(cluster.clone());
        Self {
            inner: cluster.builder().connector(meter.clone()).build().expect("builds"),
            meter,
            bug,
            is_cut_off: Arc::default(),
            is_disturbed: Arc::default(),
            in_flight: Arc::default(),
        }
    }

    /// The id under which a journal is stored.
    fn name(&self, given: &PersistenceId) -> PersistenceId {
        let name = if self.bug == Bug::TrimsNames { given.as_str().trim_end() } else { given.as_str() };
        PersistenceId::new(name).expect("a valid id")
    }
}

impl Subject for Buggy {
    fn store(&self) -> &dyn Store {
        self
    }

    fn can(&self, capability: Capability) -> bool {
        match capability {
            Capability::AtomicWrites => self.bug != Bug::TakesOneEventAtATime,
            Capability::Snapshots => self.bug != Bug::KeepsNoSnapshots,
            Capability::Disturbance => matches!(self.bug, Bug::TearsWhenDisturbed | Bug::SkipsWhenDisturbed),
            Capability::Restart => false,
            _ => true,
        }
    }

    fn actors(&self) -> Option<ActorSystem> {
        Some(ActorSystem::new(self.clone()))
    }

    fn unstorable(&self) -> Option<Payload> {
        // A payload within or beyond the limits that apply to every journal.
        let bytes = if self.bug == Bug::AdmitsAll { 1024 } else { 5 * 1024 * 1024 };
        Some(Payload { bytes: vec![0; bytes].into(), ..Payload::default() })
    }

    fn sent_bytes(&self) -> Option<u64> {
        Some(self.meter.bytes())
    }

    fn disturb(&self) -> Hook<'_> {
        Box::pin(async { self.is_disturbed.store(true, Ordering::Relaxed) })
    }

    fn steps(&self) -> &[&'static str] {
        if matches!(self.bug, Bug::TearsWhenDisturbed | Bug::StoresCanceledWrite) { &["begun"] } else { &[] }
    }

    fn stop_at<'a>(&'a self, _step: &'a str, write: Hook<'a>) -> Hook<'a> {
        assert_eq!(write.now_or_never(), None, "the write is still in flight");
        self.disturb()
    }

    fn cut_off(&self) -> Hook<'_> {
        self.is_cut_off.store(true, Ordering::Relaxed);
        Box::pin(std::future::ready(()))
    }

    fn after<'a>(&'a self, _case: &'a str) -> Hook<'a> {
        self.is_cut_off.store(false, Ordering::Relaxed);
        Box::pin(std::future::ready(()))
    }

    fn effort(&self) -> Effort {
        Effort { events: 100, rounds: 1, prefix_events: 50_000, ..Effort::default() }
    }
}

/// Buffers the whole stream before yielding the first event, and drops the last `lost` events.
fn read_whole(events: Events, lost: usize) -> Events {
    let all = async move {
        let all: Vec<_> = events.collect().await;
        let left = all.len().saturating_sub(lost);
        futures::stream::iter(all).take(left)
    };
    futures::stream::once(all).flatten().boxed()
}

impl JournalStore for Buggy {
    fn recover(&self, request: RecoverRequest) -> Answer<'_, Recovered> {
        let request = RecoverRequest { persistence_id: self.name(&request.persistence_id), ..request };
        if self.bug == Bug::RecoversLess {
            let recovering = self.inner.recover(request);
            return Box::pin(async move {
                let recovered = recovering.await?;
                Ok(Recovered { events: read_whole(recovered.events, 1), ..recovered })
            });
        }
        if self.bug == Bug::IgnoresFormerEpoch {
            return self.inner.recover(RecoverRequest { former_epoch: None, ..request });
        }
        if self.bug != Bug::ClaimsNothing {
            return self.inner.recover(request);
        }
        let writer = request.writer.clone();
        let recovering = self.inner.recover(RecoverRequest { writer: None, ..request });
        Box::pin(async move {
            let claim = writer.map(|writer| Claim { writer, epoch: WriterEpoch(1) });
            Ok(Recovered { claim, ..recovering.await? })
        })
    }

    fn write<'a>(&'a self, write: &'a Write) -> Answer<'a, WriteReply> {
        if self.bug == Bug::TakesOneEventAtATime && write.atomic_writes.iter().any(|events| events.len() > 1) {
            return Box::pin(async { Err(Error::Invalid { message: "an atomic write has several events".to_owned() }) });
        }
        if self.is_cut_off.load(Ordering::Relaxed) {
            let message = "out of reach".to_owned();
            let error =
                if self.bug == Bug::RejectsInAnOutage { Error::Invalid { message } } else { Error::Unavailable { message } };
            return Box::pin(async { Err(error) });
        }
        if self.bug == Bug::WritesSlowly {
            return tokio::time::sleep(Duration::from_millis(200)).then(|()| JournalStore::write(&self.inner, write)).boxed();
        }
        let mut write = write.clone();
        let is_first_of_two =
            write.atomic_writes.first().and_then(|events| events.first()).is_some_and(|event| &event.payload.bytes[..] == b"x");
        for event in write.atomic_writes.iter_mut().flatten() {
            match self.bug {
                Bug::LosesManifests => event.payload.manifest.clear(),
                Bug::LosesAdapterManifests => event.adapter_manifest.clear(),
                Bug::LosesMetadata => event.metadata = None,
                Bug::LosesTags => event.tags.clear(),
                _ => {}
            }
        }
        if self.bug == Bug::ClaimsNothing {
            write.epoch = None;
        }
        if matches!(self.bug, Bug::Overtakes | Bug::IgnoresAfter) {
            write.after = None;
        }
        write.persistence_id = self.name(&write.persistence_id);
        Box::pin(async move {
            if self.bug == Bug::Overtakes && is_first_of_two {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            if self.bug == Bug::TearsWhenDisturbed {
                self.is_disturbed.store(false, Ordering::Relaxed);
                tokio::task::yield_now().await;
                if self.is_disturbed.load(Ordering::Relaxed) {
                    write.atomic_writes[0].pop();
                }
            }
            if self.bug == Bug::StoresCanceledWrite {
                let canceled = self.in_flight.lock().expect("no panic").replace(write.clone());
                tokio::task::yield_now().await;
                self.in_flight.lock().expect("no panic").take();
                if let Some(canceled) = canceled {
                    drop(JournalStore::write(&self.inner, &canceled).await?);
                }
            }
            if self.bug == Bug::FencesFirst {
                let nothing = Write { atomic_writes: Vec::new(), after: None, ..write.clone() };
                if let Some(refusal) = JournalStore::write(&self.inner, &nothing).await?.check {
                    return Err(refusal.into());
                }
            }
            let mut reply = JournalStore::write(&self.inner, &write).await?;
            let refused = reply.outcomes.iter().find(|outcome| matches!(outcome, WriteOutcome::Refused(_)));
            if let (Bug::RefusesTheWholeCall, Some(refused)) = (self.bug, refused.cloned()) {
                reply.outcomes.fill(refused);
            }
            let is_removed = reply.outcomes == [WriteOutcome::Refused(Refusal::Forgotten)];
            if self.bug == Bug::HidesConflicts || (self.bug == Bug::GivesRemovedNumbers && is_removed) {
                let (previous, position, timestamp) = (reply.highest, Position(1), Timestamp(1));
                reply.outcomes.fill(WriteOutcome::Stored { previous, position, timestamp });
            }
            Ok(reply)
        })
    }

    fn replay(&self, persistence_id: &PersistenceId, numbers: RangeInclusive<u64>, max: u64) -> Events {
        let (from, to) = numbers.into_inner();
        let to = match self.bug {
            Bug::CountsNumbers => to.min(from.saturating_add(max).saturating_sub(1)),
            Bug::ExclusiveBound if to < SequenceNumber::MAX.0 => to.saturating_sub(1),
            _ => to,
        };
        if self.bug == Bug::ReadsWhatIsDeleted {
            let all = self.inner.journal_of(persistence_id.clone()).replay(from..=to).include_deleted().start();
            return all.try_filter(|stored| std::future::ready(!stored.deleted)).boxed();
        }
        let events = self.inner.replay(&self.name(persistence_id), from..=to, max);
        match self.bug {
            Bug::LosesWriters => events.map_ok(|stored| StoredEvent { writer: WriterId::default(), ..stored }).boxed(),
            Bug::EndsEarly => read_whole(events, 1),
            Bug::ReadsAhead => read_whole(events, 0),
            _ => events,
        }
    }

    fn follow(&self, persistence_id: &PersistenceId, from: SequenceNumber) -> Events {
        let late = u64::from(self.bug == Bug::FollowsLate);
        let (this, mut is_open) = (self.clone(), false);
        let is_shown = move |_: &_| {
            let is_broken = this.bug == Bug::SkipsWhenDisturbed && this.is_disturbed.swap(false, Ordering::Relaxed);
            std::future::ready(!(std::mem::replace(&mut is_open, true) && is_broken))
        };
        self.inner.follow(persistence_id, SequenceNumber(from.0 + late)).filter(is_shown).boxed()
    }

    fn highest(&self, persistence_id: &PersistenceId) -> Answer<'_, SequenceNumber> {
        if self.bug != Bug::HighestOfRemainingEvents {
            return self.inner.highest(&self.name(persistence_id));
        }
        let mut events = self.inner.replay(persistence_id, 1..=SequenceNumber::MAX.0, u64::MAX);
        Box::pin(async move {
            let mut highest = SequenceNumber(0);
            while let Some(stored) = events.next().await {
                highest = stored?.event.sequence_number;
            }
            Ok(highest)
        })
    }

    fn delete_to(&self, name: &PersistenceId, to: SequenceNumber, deletion: Deletion, claim: Option<&Claim>) -> Answer<'_, ()> {
        match self.bug {
            Bug::RefusesLargeDeletions if to > SequenceNumber(5) => {
                Box::pin(async { Err(Error::NotFound { message: "there is no such event".to_owned() }) })
            }
            Bug::FencesEveryDeletion => {
                let stale = claim.map(|claim| Claim { epoch: WriterEpoch(claim.epoch.0 - 1), ..claim.clone() });
                self.inner.delete_to(name, to, deletion, stale.as_ref())
            }
            Bug::DeletesLess => self.inner.delete_to(name, SequenceNumber(to.0 - 1), deletion, claim),
            _ => self.inner.delete_to(name, to, deletion, claim),
        }
    }
}

impl SnapshotStore for Buggy {
    fn load(&self, persistence_id: &PersistenceId, criteria: Criteria) -> Answer<'_, Option<Snapshot>> {
        if self.is_cut_off.load(Ordering::Relaxed) {
            if self.bug == Bug::HidesFailedLoads {
                return Box::pin(async {
                    tokio::time::sleep(Duration::from_secs(3)).await;
                    Ok(None)
                });
            }
            return Box::pin(async { Err(Error::Unavailable { message: "out of reach".to_owned() }) });
        }
        let is_timeless = self.bug == Bug::IgnoresTime;
        let timeless = Criteria { timestamp_min: i64::MIN, timestamp_max: i64::MAX, ..criteria };
        self.inner.load(persistence_id, if is_timeless { timeless } else { criteria })
    }

    fn save(&self, name: &PersistenceId, mut snapshot: NewSnapshot, claim: Option<&Claim>) -> Answer<'_, i64> {
        if self.bug == Bug::KeepsNoSnapshots {
            return Box::pin(async { Err(Error::Invalid { message: "there are no snapshots here".to_owned() }) });
        }
        let at = snapshot.sequence_number;
        if self.bug == Bug::ReplacesTimestamps {
            snapshot.timestamp = None;
        }
        if self.bug == Bug::SavesOutOfOrder && snapshot.payload.bytes.ends_with(b"-0") {
            let (name, claim) = (name.clone(), claim.cloned());
            return Box::pin(async move {
                tokio::time::sleep(Duration::from_millis(5)).await;
                self.inner.save(&name, snapshot, claim.as_ref()).await
            });
        }
        if self.bug == Bug::DeletesBeforeItSaves {
            let name = name.clone();
            return Box::pin(async move {
                self.inner.delete(&name, at, None, None).await?;
                tokio::time::sleep(Duration::from_millis(100)).await;
                self.inner.save(&name, snapshot, None).await
            });
        }
        if self.bug != Bug::KeepsTheFirstSave {
            return self.inner.save(name, snapshot, claim);
        }
        let (name, claim) = (name.clone(), claim.cloned());
        Box::pin(async move {
            let there = self.inner.load(&name, Criteria { sequence_number_min: at, sequence_number_max: at, ..Criteria::LATEST });
            match there.await? {
                Some(there) => Ok(there.info.timestamp),
                None => self.inner.save(&name, snapshot, claim.as_ref()).await,
            }
        })
    }

    fn delete(
        &self,
        name: &PersistenceId,
        number: SequenceNumber,
        timestamp: Option<i64>,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()> {
        let timestamp = timestamp.filter(|_| self.bug != Bug::DeletesAtAnyTime);
        self.inner.delete(name, number, timestamp, claim)
    }

    fn delete_matching(&self, name: &PersistenceId, criteria: Criteria, claim: Option<&Claim>) -> Answer<'_, ()> {
        let criteria = match self.bug {
            Bug::DeletesAllSnapshots => Criteria::LATEST,
            Bug::DeletesAtAnyNumber => Criteria { sequence_number_max: SequenceNumber::MAX, ..criteria },
            _ => criteria,
        };
        self.inner.delete_matching(name, criteria, claim.filter(|_| self.bug != Bug::DeletesSnapshotsUnfenced))
    }
}

#[tokio::test]
async fn each_bug_fails_its_case() {
    let bugs = [
        (Bug::HighestOfRemainingEvents, "the_highest_number_outlives_the_deletion_of_all_events"),
        (Bug::CountsNumbers, "a_deleted_prefix_takes_nothing_from_the_count_of_a_replay"),
        (Bug::ExclusiveBound, "a_replay_ends_at_its_upper_bound"),
        (Bug::EndsEarly, "a_replay_without_bounds_gives_every_event"),
        (Bug::RecoversLess, "an_actor_recovers_in_time"),
        (Bug::ClaimsNothing, "a_superseded_writer_is_fenced_whatever_its_number_is"),
        (Bug::IgnoresFormerEpoch, "a_claim_that_is_to_follow_another_fences_nobody_who_came_between"),
        (Bug::FencesFirst, "the_same_write_again_gets_the_first_answer_though_its_writer_is_superseded_by_now"),
        (Bug::AdmitsAll, "what_cannot_be_stored_is_known_before_an_actor_numbers_it"),
        (Bug::HidesConflicts, "a_taken_number_is_refused_to_another_writer_and_what_is_stored_stays"),
        (Bug::RefusesTheWholeCall, "an_atomic_write_that_is_refused_takes_none_of_the_same_call_with_it"),
        (Bug::RefusesTheWholeCall, "what_cannot_be_stored_is_refused_for_ever_and_what_comes_beside_it_is_stored"),
        (Bug::ReadsAhead, "a_replay_whose_reader_waits_is_not_sent_ahead_of_it_and_ends_when_it_is_dropped"),
        (Bug::LosesManifests, "serializer_manifest_and_bytes_come_back_as_they_were_written"),
        (Bug::LosesAdapterManifests, "the_manifest_of_an_event_adapter_is_kept_beside_that_of_the_serializer"),
        (Bug::LosesManifests, "serializer_and_manifest_of_a_state_come_back_as_they_were_stored"),
        (Bug::LosesAdapterManifests, "a_state_comes_back_with_its_revision"),
        (Bug::LosesMetadata, "metadata_of_an_event_comes_back_as_it_was_written"),
        (Bug::LosesTags, "tags_are_kept_apart_from_the_payload"),
        (Bug::LosesWriters, "the_replay_filter_tells_writers_apart_by_what_is_replayed"),
        (Bug::RejectsInAnOutage, "a_breaker_opens_for_an_outage_alone_and_each_time_for_longer_below_its_maximum"),
        (Bug::RecoversLess, "deliveries_that_are_replayed_go_out_at_once_and_all_again_within_one_and_a_half_intervals"),
        (Bug::FollowsLate, "a_replay_that_is_followed_shows_what_is_there_and_then_what_comes"),
        (Bug::SkipsWhenDisturbed, "events_that_come_are_shown_once_and_in_order_whatever_is_broken_meanwhile"),
        (Bug::DeletesLess, "a_deletion_takes_the_events_up_to_its_number_and_can_be_repeated"),
        (Bug::RefusesLargeDeletions, "a_deletion_beyond_the_highest_number_does_not_raise_it"),
        (Bug::KeepsTheFirstSave, "a_save_replaces_the_one_at_the_same_number"),
        (Bug::SavesOutOfOrder, "saves_that_are_under_way_together_are_applied_in_the_order_in_which_they_began"),
        (Bug::ReplacesTimestamps, "a_given_timestamp_is_kept_as_it_is"),
        (Bug::DeletesAtAnyTime, "a_deletion_at_another_time_succeeds_and_deletes_nothing"),
        (Bug::IgnoresTime, "no_snapshot_is_given_when_all_are_newer_than_the_bound_in_time"),
        (Bug::HidesFailedLoads, "a_load_that_fails_is_an_error_and_not_no_snapshot"),
        (Bug::Overtakes, "no_reader_sees_a_write_without_the_one_before_it"),
        (Bug::TearsWhenDisturbed, "an_atomic_write_is_whole_whatever_is_broken_meanwhile"),
        (Bug::TearsWhenDisturbed, "an_atomic_write_is_whole_or_never_there_at_whichever_step_its_leader_is_killed"),
        (Bug::StoresCanceledWrite, "an_atomic_write_is_whole_or_never_there_at_whichever_step_its_leader_is_killed"),
        (Bug::StoresCanceledWrite, "an_atomic_write_that_is_given_up_at_any_step_is_in_the_next_highest_number_or_never_there"),
        (Bug::DeletesBeforeItSaves, "a_large_save_that_is_given_up_leaves_itself_or_the_snapshot_that_it_was_to_replace"),
        (Bug::ReadsWhatIsDeleted, "a_deleted_prefix_does_not_slow_a_replay_down"),
        (Bug::KeepsTheFirstSave, "an_actor_with_events_that_saves_back_to_back_comes_back_from_its_last_snapshot"),
        (Bug::DeletesAllSnapshots, "all_snapshots_within_the_bounds_are_deleted"),
        (Bug::IgnoresAfter, "a_write_that_expects_another_highest_number_is_refused"),
        (Bug::GivesRemovedNumbers, "the_number_of_an_event_that_was_removed_is_not_given_again"),
        (Bug::DeletesSnapshotsUnfenced, "deletions_and_saves_of_a_superseded_writer_are_fenced"),
        (Bug::FencesEveryDeletion, "deletions_and_saves_in_the_name_of_the_last_claim_are_carried_out"),
        (Bug::DeletesAtAnyNumber, "a_deletion_up_to_a_number_alone_keeps_the_snapshots_above_it"),
        (Bug::TrimsNames, "names_and_payloads_of_every_kind_are_taken"),
    ];
    for (bug, claim) in bugs {
        let store = Buggy::new(bug);
        let mut cases = tck::cases().into_iter().chain(tck::performance_cases());
        let case = cases.find(|case| case.name == claim).unwrap_or_else(|| panic!("no case {claim}"));
        let report = tck::examine(&store, &case).await;
        assert!(matches!(report.outcome, Outcome::Failed(_)), "{bug:?} was not detected: {report}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_store_exceeds_the_round_time_limit() {
    let case = tck::performance_cases().into_iter().find(|case| case.name == "events_persisted_one_after_the_other_come_in_time");
    let report = tck::examine(&Buggy::new(Bug::WritesSlowly), &case.expect("a case")).await;
    assert!(matches!(report.outcome, Outcome::Failed(_)) && report.to_string().contains("round 0 took"), "{report}");
}

#[tokio::test]
async fn store_without_atomic_writes_passes_all_other_cases() {
    let report = tck::run(&Buggy::new(Bug::TakesOneEventAtATime), &tck::cases()).await;
    assert!(report.is_passed(), "{report}");
    let mut skipped = report.cases.iter().filter(|case| case.outcome == Outcome::Skipped(Capability::AtomicWrites));
    assert!(skipped.all(|case| case.name.contains("atomic_write")), "{report}");
}

#[tokio::test]
async fn store_without_snapshots_passes_all_other_cases() {
    let report = tck::run(&Buggy::new(Bug::KeepsNoSnapshots), &tck::cases()).await;
    assert!(report.is_passed(), "{report}");
    let skipped = report.cases.iter().filter(|case| case.outcome == Outcome::Skipped(Capability::Snapshots));
    assert!(skipped.count() > tck::snapshot_cases().len(), "{report}");
}
