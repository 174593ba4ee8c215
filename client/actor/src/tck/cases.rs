//! The list of all cases, from which both [`cases`] and the tests of [`store_tests!`](crate::store_tests) are generated.

use futures::future::LocalBoxFuture;

use super::sample::CaseContext;
use super::subject::Capability;
use super::violation::Verdict;
use super::{dropping, durable_state, extended, journal, layers, performance, queries, saver, snapshots, steps};

/// A test of one property of a store.
#[derive(Clone, Copy)]
pub struct Case {
    /// The name, which states the property.
    pub name: &'static str,
    /// The capabilities that the case requires, in addition to those of its group.
    pub needs: &'static [Capability],
    group: Group,
    pub(super) run: Run,
}

pub(super) type Run = for<'a, 'b> fn(&'a CaseContext<'b>) -> LocalBoxFuture<'a, Verdict>;

#[derive(Clone, Copy, PartialEq, Eq)]
#[expect(non_camel_case_types, reason = "the variants are named after the modules that contain the cases")]
enum Group {
    journal,
    extended,
    dropping,
    steps,
    layers,
    queries,
    snapshots,
    saver,
    durable_state,
    performance,
}

impl std::fmt::Debug for Case {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Case").field("name", &self.name).field("needs", &self.needs).finish_non_exhaustive()
    }
}

impl Case {
    /// The capabilities required by the case and by its group.
    pub(super) fn all_needs(&self) -> impl Iterator<Item = Capability> {
        let of_kind: &[Capability] = match self.group {
            Group::snapshots | Group::saver => &[Capability::Snapshots],
            Group::durable_state => &[Capability::Actors, Capability::Duplicates, Capability::Serialization],
            Group::queries => &[Capability::Queries],
            Group::journal | Group::extended | Group::dropping | Group::steps | Group::layers | Group::performance => &[],
        };
        of_kind.iter().chain(self.needs).copied()
    }
}

fn of(is_selected: impl Fn(Group) -> bool) -> Vec<Case> {
    all().into_iter().filter(|case| is_selected(case.group)).collect()
}

/// Returns all cases except the performance cases.
#[must_use]
pub fn cases() -> Vec<Case> {
    of(|group| group != Group::performance)
}

/// Returns the journal cases.
///
/// Akka: `JournalSpec`, `JournalSerializationSpec`.
#[must_use]
pub fn journal_cases() -> Vec<Case> {
    of(|group| matches!(group, Group::journal | Group::extended | Group::dropping | Group::steps | Group::layers))
}

/// Returns the cases for a [read side](super::ReadSide).
#[must_use]
pub fn query_cases() -> Vec<Case> {
    of(|group| group == Group::queries)
}

/// Returns the snapshot store cases.
///
/// Akka: `SnapshotStoreSpec`, `SnapshotStoreSaveSnapshotSpec`, `SnapshotStoreSerializationSpec`.
#[must_use]
pub fn snapshot_cases() -> Vec<Case> {
    of(|group| matches!(group, Group::snapshots | Group::saver))
}

/// Returns the durable state cases.
///
/// Akka: `DurableStateStoreSpec`, with `supportsDeleteWithRevisionCheck`, `supportsUpsertWithRevisionCheck` and
/// `supportsSoftDelete` on.
#[must_use]
pub fn durable_state_cases() -> Vec<Case> {
    of(|group| group == Group::durable_state)
}

/// Returns the performance cases. They report their times in [`Measured`](super::Measured), and do not fail for being slow.
///
/// Akka: `JournalPerfSpec`.
#[must_use]
pub fn performance_cases() -> Vec<Case> {
    of(|group| group == Group::performance)
}

fn all() -> Vec<Case> {
    crate::store_tests!(@list cases)
}

/// Looks up a case by name. Used by [`store_tests!`](crate::store_tests).
///
/// # Panics
/// If there is no such case.
#[must_use]
pub fn case_named(name: &str) -> Case {
    all().into_iter().find(|case| case.name == name).unwrap_or_else(|| panic!("no TCK case is named {name}"))
}

/// Generates a test for every case except the performance cases. The expression creates a new [`Subject`](crate::tck::Subject)
/// for each test.
///
/// ```
/// # use cairn_actor::{store::Store, tck::Subject};
/// # use cairn_client::{Cairn, memory::MemoryCairn};
/// # struct InMemory(Cairn);
/// # impl Subject for InMemory { fn store(&self) -> &dyn Store { &self.0 } }
/// mod the_store_in_memory {
///     # use super::*;
///     cairn_actor::store_tests!(InMemory(MemoryCairn::new().client()));
/// }
/// # fn main() {}
/// ```
///
/// The expression may use `.await`. Attributes before it are applied to each test. The default is `#[tokio::test]`.
#[macro_export]
macro_rules! store_tests {
    (@each cases $($group:ident $name:ident [$($need:ident),*];)*) => {
        vec![$(Case {
            name: stringify!($name),
            needs: &[$(Capability::$need),*],
            group: Group::$group,
            run: |cx| Box::pin($group::$name(cx)),
        }),*]
    };
    (@each ($attributes:tt $subject:tt) $($group:ident $name:ident $needs:tt;)*) => {
        $($crate::store_tests! { @test $group $name $attributes $subject })*
    };
    (@test performance $name:ident $attributes:tt $subject:tt) => {};
    (@test $group:ident $name:ident ($(#[$attribute:meta])+) ($subject:expr)) => {
        $(#[$attribute])+
        async fn $name() {
            let subject = $subject;
            $crate::tck::examine(&subject, &$crate::internals::case_named(stringify!($name))).await.assert_passed();
        }
    };
    (@list $mode:tt) => {
        $crate::store_tests! {
            @each $mode
            journal unbounded_replay_returns_every_event [];
            journal replay_starts_at_its_lower_bound [];
            journal replay_ends_at_its_upper_bound [];
            journal replay_ends_at_its_limit [];
            journal replay_respects_both_bounds [];
            journal replay_respects_both_bounds_and_its_limit [];
            journal replay_with_equal_bounds_returns_one_event [];
            journal replay_with_limit_1_returns_one_event [];
            journal replay_with_limit_0_is_empty [];
            journal replay_with_inverted_bounds_is_empty [];
            journal unknown_journal_is_empty_with_highest_number_0 [];
            journal deletion_is_inclusive_and_idempotent [];
            journal highest_number_survives_deleting_some_events [];
            journal highest_number_survives_deleting_all_events [];
            journal deletion_in_an_unknown_journal_succeeds [];
            journal replay_from_the_last_deleted_event_returns_the_rest [];
            journal replay_within_a_deleted_prefix_is_empty [];
            journal replay_up_to_the_last_deleted_event_is_empty [];
            journal replay_from_the_first_remaining_event_returns_the_rest [];
            journal replay_across_a_deleted_prefix_returns_the_rest_of_its_range [DeletedPrefix];
            journal deleted_events_do_not_count_toward_the_replay_limit [DeletedPrefix];
            journal unstorable_event_is_refused_permanently_and_its_neighbors_are_stored [Rejection];
            journal refused_atomic_write_does_not_fail_the_rest_of_its_batch [Duplicates];
            journal event_payload_round_trips [Serialization];
            journal adapter_manifest_is_stored_apart_from_the_serializer_manifest [Serialization];
            journal tags_are_stored_apart_from_the_payload [];
            journal event_metadata_round_trips [Metadata];
            journal atomic_write_stores_its_events_together [AtomicWrites];
            journal acknowledged_write_is_visible_to_every_reader [];
            journal subscription_returns_existing_then_new_events [Follow];
            journal unusual_ids_and_payloads_are_accepted [];
            journal recovery_returns_the_highest_number_regardless_of_its_bounds [];
            extended deleting_all_events_spares_later_writes [];
            extended deletion_beyond_the_highest_number_does_not_raise_it [];
            extended writes_and_deletions_survive_a_restart [Restart, Snapshots];
            extended gap_left_by_a_rejected_event_is_allowed [];
            extended number_of_a_rejected_last_event_is_reused_after_an_actor_restart [];
            extended unstorable_event_is_rejected_before_it_is_numbered [Rejection];
            extended another_writer_cannot_overwrite_a_used_number [Duplicates];
            extended number_of_a_deleted_event_is_not_reused [Duplicates];
            extended write_that_expects_another_highest_number_is_refused [Duplicates];
            extended atomic_write_with_a_used_number_stores_nothing [AtomicWrites, Duplicates];
            extended writer_cannot_overwrite_its_own_event [Duplicates];
            extended retried_write_is_stored_once_and_gets_the_original_response [Duplicates];
            extended superseded_writer_is_fenced_at_any_number [Claims];
            extended retry_by_a_superseded_writer_gets_the_original_response [Claims, Duplicates];
            extended claim_of_an_empty_journal_fences [Claims];
            extended conditional_claim_does_not_fence_a_newer_writer [Claims];
            extended deletions_and_saves_of_a_superseded_writer_are_fenced [Claims, Snapshots];
            extended deletions_and_saves_under_the_latest_claim_succeed [Claims, Snapshots];
            extended reads_do_not_fence [Claims];
            extended canceled_write_is_stored_before_the_next_claim_or_never [Claims];
            extended writes_become_visible_in_order [];
            extended atomic_write_stays_atomic_under_faults [AtomicWrites, Disturbance];
            extended canceled_atomic_write_stays_atomic [AtomicWrites, Claims];
            extended subscription_returns_events_once_and_in_order_under_faults [Follow, Disturbance];
            extended dropped_replay_does_not_affect_others [];
            extended replay_has_back_pressure_and_ends_when_dropped [Metered];
            extended replay_limit_counts_events_not_numbers [];
            extended failed_save_keeps_the_previous_snapshot [Rejection, Snapshots];
            extended canceled_large_save_leaves_the_old_or_the_new_snapshot [Snapshots];
            dropping recovery_limit_counts_stored_events_even_if_dropped [Actors];
            steps atomic_write_stays_atomic_if_its_leader_is_killed_at_any_step [AtomicWrites, Duplicates, Steps];
            steps atomic_write_canceled_at_any_step_is_counted_or_never_stored [AtomicWrites, Duplicates, Steps];
            layers replay_filter_distinguishes_replayed_writers [];
            layers breaker_opens_only_for_an_outage_with_bounded_backoff [Outage];
            layers replayed_deliveries_are_sent_immediately_and_resent_on_time [];
            queries slices_match_the_jvm [];
            queries tag_query_is_ordered_and_resumes_from_every_offset [];
            queries tag_query_keeps_its_events_and_offsets_under_faults [Disturbance];
            queries current_queries_omit_events_stored_after_their_start [];
            snapshots load_without_snapshots_returns_none [];
            snapshots failed_load_is_an_error_not_a_missing_snapshot [Outage];
            snapshots load_returns_none_if_all_snapshots_exceed_the_timestamp_bound [];
            snapshots load_returns_none_if_all_snapshots_exceed_the_number_bound [];
            snapshots load_returns_the_newest_snapshot [];
            snapshots load_respects_the_number_bound [ManySnapshots];
            snapshots load_respects_the_number_and_timestamp_bounds [ManySnapshots];
            snapshots snapshot_numbers_are_listed_newest_first [ManySnapshots];
            snapshots load_respects_the_lower_bounds [];
            snapshots snapshot_is_deleted_by_number [ManySnapshots];
            snapshots snapshot_is_deleted_by_number_and_timestamp [ManySnapshots];
            snapshots snapshot_deletion_with_another_timestamp_is_a_no_op [ManySnapshots];
            snapshots all_snapshots_within_the_bounds_are_deleted [ManySnapshots];
            snapshots deletion_up_to_a_number_keeps_later_snapshots [ManySnapshots];
            snapshots snapshots_outside_the_bounds_are_kept [ManySnapshots];
            snapshots save_replaces_the_snapshot_at_the_same_number [ManySnapshots];
            snapshots large_snapshot_round_trips [];
            snapshots snapshot_serializer_and_manifest_round_trip [Serialization];
            snapshots delivery_snapshot_round_trips [Serialization];
            snapshots snapshot_metadata_round_trips [Metadata];
            snapshots explicit_snapshot_timestamp_is_kept [ManySnapshots];
            snapshots last_save_at_a_number_wins [];
            snapshots concurrent_saves_leave_one_intact_snapshot [];
            snapshots concurrent_saves_are_applied_in_start_order [OrderedSaves];
            snapshots snapshots_and_events_are_independent [];
            snapshots recovery_returns_the_newest_snapshot_and_later_events [ManySnapshots];
            saver actor_without_events_recovers_the_last_of_consecutive_saves [Actors, OrderedSaves];
            saver actor_with_events_recovers_the_last_of_consecutive_saves [Actors, OrderedSaves];
            durable_state unknown_state_has_no_value_and_revision_0 [];
            durable_state state_round_trips_with_its_revision [];
            durable_state next_revision_replaces_a_state [];
            durable_state deleted_state_has_no_value [];
            durable_state states_are_independent [];
            durable_state revisions_continue_after_a_deletion [];
            durable_state state_deletion_with_the_wrong_revision_is_refused [];
            durable_state used_revision_is_refused [];
            durable_state state_serializer_and_manifest_round_trip [];
            durable_state state_is_deleted_regardless_of_its_revision [];
            performance persist_is_measured [Performance, Actors];
            performance persist_all_is_measured [Performance, Actors, AtomicWrites];
            performance persist_async_is_measured [Performance, Actors];
            performance persist_all_async_is_measured [Performance, Actors, AtomicWrites];
            performance persist_by_10_actors_is_measured [Performance, Actors];
            performance persist_by_25_actors_is_measured [Performance, Actors];
            performance persist_by_50_actors_is_measured [Performance, Actors];
            performance persist_by_100_actors_is_measured [Performance, Actors];
            performance persist_by_200_actors_is_measured [Performance, Actors];
            performance recovery_is_measured [Performance, Actors, AtomicWrites];
            performance recovery_of_2_actors_is_measured [Performance, Actors, AtomicWrites];
            performance recovery_of_4_actors_is_measured [Performance, Actors, AtomicWrites];
            performance replay_does_not_fetch_a_deleted_prefix [Performance, AtomicWrites, DeletedPrefix];
        }
    };
    ($(#[$attribute:meta])+ $subject:expr) => {
        $crate::store_tests!(@list (($(#[$attribute])+) ($subject)));
    };
    ($subject:expr) => {
        $crate::store_tests!(@list ((#[::tokio::test]) ($subject)));
    };
}
