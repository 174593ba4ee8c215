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
    RecoveryOmitsLastEvent,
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
    RefusesWholeBatch,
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
    SubscriptionOmitsFirstEvent,
    /// A subscription skips one event after a disruption.
    SkipsWhenDisturbed,
    /// A deletion removes one event too few.
    DeletionOmitsLastEvent,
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
    ReordersWrites,
    /// A snapshot deletion ignores its criteria.
    DeletesAllSnapshots,
    /// An atomic write in flight during a disruption loses its last event.
    TearsWhenDisturbed,
    /// A canceled write is stored when the next write arrives.
    StoresCanceledWrite,
    /// A replay fetches logically deleted events and filters them out.
    ScansDeletedEvents,
    /// A write's expected sequence number is ignored.
    IgnoresAfter,
    /// A write to a permanently deleted sequence number is reported as stored.
    ReusesDeletedNumbers,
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
        if self.bug == Bug::RecoveryOmitsLastEvent {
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
        if matches!(self.bug, Bug::ReordersWrites | Bug::IgnoresAfter) {
            write.after = None;
        }
        write.persistence_id = self.name(&write.persistence_id);
        Box::pin(async move {
            if self.bug == Bug::ReordersWrites && is_first_of_two {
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
            if let (Bug::RefusesWholeBatch, Some(refused)) = (self.bug, refused.cloned()) {
                reply.outcomes.fill(refused);
            }
            let is_removed = reply.outcomes == [WriteOutcome::Refused(Refusal::Forgotten)];
            if self.bug == Bug::HidesConflicts || (self.bug == Bug::ReusesDeletedNumbers && is_removed) {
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
        if self.bug == Bug::ScansDeletedEvents {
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
        let late = u64::from(self.bug == Bug::SubscriptionOmitsFirstEvent);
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
            Bug::DeletionOmitsLastEvent => self.inner.delete_to(name, SequenceNumber(to.0 - 1), deletion, claim),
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
        (Bug::HighestOfRemainingEvents, "highest_number_survives_deleting_all_events"),
        (Bug::CountsNumbers, "deleted_events_do_not_count_toward_the_replay_limit"),
        (Bug::ExclusiveBound, "replay_ends_at_its_upper_bound"),
        (Bug::EndsEarly, "unbounded_replay_returns_every_event"),
        (Bug::RecoveryOmitsLastEvent, "recovery_is_measured"),
        (Bug::ClaimsNothing, "superseded_writer_is_fenced_at_any_number"),
        (Bug::IgnoresFormerEpoch, "conditional_claim_does_not_fence_a_newer_writer"),
        (Bug::FencesFirst, "retry_by_a_superseded_writer_gets_the_original_response"),
        (Bug::AdmitsAll, "unstorable_event_is_rejected_before_it_is_numbered"),
        (Bug::HidesConflicts, "another_writer_cannot_overwrite_a_used_number"),
        (Bug::RefusesWholeBatch, "refused_atomic_write_does_not_fail_the_rest_of_its_batch"),
        (Bug::RefusesWholeBatch, "unstorable_event_is_refused_permanently_and_its_neighbors_are_stored"),
        (Bug::ReadsAhead, "replay_has_back_pressure_and_ends_when_dropped"),
        (Bug::LosesManifests, "event_payload_round_trips"),
        (Bug::LosesAdapterManifests, "adapter_manifest_is_stored_apart_from_the_serializer_manifest"),
        (Bug::LosesManifests, "state_serializer_and_manifest_round_trip"),
        (Bug::LosesAdapterManifests, "state_round_trips_with_its_revision"),
        (Bug::LosesMetadata, "event_metadata_round_trips"),
        (Bug::LosesTags, "tags_are_stored_apart_from_the_payload"),
        (Bug::LosesWriters, "replay_filter_distinguishes_replayed_writers"),
        (Bug::RejectsInAnOutage, "breaker_opens_only_for_an_outage_with_bounded_backoff"),
        (Bug::RecoveryOmitsLastEvent, "replayed_deliveries_are_sent_immediately_and_resent_on_time"),
        (Bug::SubscriptionOmitsFirstEvent, "subscription_returns_existing_then_new_events"),
        (Bug::SkipsWhenDisturbed, "subscription_returns_events_once_and_in_order_under_faults"),
        (Bug::DeletionOmitsLastEvent, "deletion_is_inclusive_and_idempotent"),
        (Bug::RefusesLargeDeletions, "deletion_beyond_the_highest_number_does_not_raise_it"),
        (Bug::KeepsTheFirstSave, "save_replaces_the_snapshot_at_the_same_number"),
        (Bug::SavesOutOfOrder, "concurrent_saves_are_applied_in_start_order"),
        (Bug::ReplacesTimestamps, "explicit_snapshot_timestamp_is_kept"),
        (Bug::DeletesAtAnyTime, "snapshot_deletion_with_another_timestamp_is_a_no_op"),
        (Bug::IgnoresTime, "load_returns_none_if_all_snapshots_exceed_the_timestamp_bound"),
        (Bug::HidesFailedLoads, "failed_load_is_an_error_not_a_missing_snapshot"),
        (Bug::ReordersWrites, "writes_become_visible_in_order"),
        (Bug::TearsWhenDisturbed, "atomic_write_stays_atomic_under_faults"),
        (Bug::TearsWhenDisturbed, "atomic_write_stays_atomic_if_its_leader_is_killed_at_any_step"),
        (Bug::StoresCanceledWrite, "atomic_write_stays_atomic_if_its_leader_is_killed_at_any_step"),
        (Bug::StoresCanceledWrite, "atomic_write_canceled_at_any_step_is_counted_or_never_stored"),
        (Bug::DeletesBeforeItSaves, "canceled_large_save_leaves_the_old_or_the_new_snapshot"),
        (Bug::ScansDeletedEvents, "replay_does_not_fetch_a_deleted_prefix"),
        (Bug::KeepsTheFirstSave, "actor_with_events_recovers_the_last_of_consecutive_saves"),
        (Bug::DeletesAllSnapshots, "all_snapshots_within_the_bounds_are_deleted"),
        (Bug::IgnoresAfter, "write_that_expects_another_highest_number_is_refused"),
        (Bug::ReusesDeletedNumbers, "number_of_a_deleted_event_is_not_reused"),
        (Bug::DeletesSnapshotsUnfenced, "deletions_and_saves_of_a_superseded_writer_are_fenced"),
        (Bug::FencesEveryDeletion, "deletions_and_saves_under_the_latest_claim_succeed"),
        (Bug::DeletesAtAnyNumber, "deletion_up_to_a_number_keeps_later_snapshots"),
        (Bug::TrimsNames, "unusual_ids_and_payloads_are_accepted"),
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
async fn slow_store_passes_and_is_reported() {
    let case = tck::performance_cases().into_iter().find(|case| case.name == "persist_is_measured");
    let report = tck::examine(&Buggy::new(Bug::WritesSlowly), &case.expect("a case")).await;
    assert!(report.outcome == Outcome::Passed && report.to_string().contains("OVER THE LIMIT"), "{report}");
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
