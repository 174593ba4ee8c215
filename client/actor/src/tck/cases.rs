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

/// Returns the performance cases.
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
            journal a_replay_without_bounds_gives_every_event [];
            journal a_replay_begins_at_its_lower_bound [];
            journal a_replay_ends_at_its_upper_bound [];
            journal a_replay_ends_after_as_many_events_as_were_asked_for [];
            journal a_replay_keeps_both_bounds [];
            journal a_replay_keeps_both_bounds_and_a_count [];
            journal a_replay_between_equal_bounds_gives_one_event [];
            journal a_replay_of_at_most_one_gives_one_event [];
            journal a_replay_of_at_most_none_gives_no_event [];
            journal a_replay_whose_lower_bound_is_above_the_upper_one_gives_no_event [];
            journal a_journal_that_was_never_written_has_no_events_and_the_highest_number_0 [];
            journal a_deletion_takes_the_events_up_to_its_number_and_can_be_repeated [];
            journal the_highest_number_outlives_the_deletion_of_some_events [];
            journal the_highest_number_outlives_the_deletion_of_all_events [];
            journal a_deletion_in_a_journal_that_was_never_written_succeeds [];
            journal a_replay_from_the_last_deleted_event_gives_what_is_left [];
            journal a_replay_that_ends_among_deleted_events_gives_none [];
            journal a_replay_that_ends_at_the_last_deleted_event_gives_none [];
            journal a_replay_from_the_first_event_that_is_left_gives_what_is_left [];
            journal a_replay_over_a_deleted_prefix_gives_what_is_left_of_its_range [DeletedPrefix];
            journal a_deleted_prefix_takes_nothing_from_the_count_of_a_replay [DeletedPrefix];
            journal what_cannot_be_stored_is_refused_for_ever_and_what_comes_beside_it_is_stored [Rejection];
            journal an_atomic_write_that_is_refused_takes_none_of_the_same_call_with_it [Duplicates];
            journal serializer_manifest_and_bytes_come_back_as_they_were_written [Serialization];
            journal the_manifest_of_an_event_adapter_is_kept_beside_that_of_the_serializer [Serialization];
            journal tags_are_kept_apart_from_the_payload [];
            journal metadata_of_an_event_comes_back_as_it_was_written [Metadata];
            journal the_events_of_an_atomic_write_are_stored_together [AtomicWrites];
            journal a_write_is_seen_by_whoever_reads_after_its_answer [];
            journal a_replay_that_is_followed_shows_what_is_there_and_then_what_comes [Follow];
            journal names_and_payloads_of_every_kind_are_taken [];
            journal a_recovery_tells_the_highest_number_whatever_its_bounds_are [];
            extended the_deletion_of_all_events_takes_none_that_is_written_later [];
            extended a_deletion_beyond_the_highest_number_does_not_raise_it [];
            extended what_was_stored_and_what_was_deleted_outlive_a_restart [Restart, Snapshots];
            extended a_gap_that_a_rejected_event_left_is_legal [];
            extended the_number_of_a_last_event_that_was_rejected_is_used_again_after_a_restart_of_the_actor [];
            extended what_cannot_be_stored_is_known_before_an_actor_numbers_it [Rejection];
            extended a_taken_number_is_refused_to_another_writer_and_what_is_stored_stays [Duplicates];
            extended the_number_of_an_event_that_was_removed_is_not_given_again [Duplicates];
            extended a_write_that_expects_another_highest_number_is_refused [Duplicates];
            extended an_atomic_write_with_a_taken_number_stores_none_of_its_events [AtomicWrites, Duplicates];
            extended a_taken_number_is_refused_to_its_own_writer_if_the_event_is_another [Duplicates];
            extended the_same_write_again_is_stored_once_and_gets_the_first_answer [Duplicates];
            extended a_superseded_writer_is_fenced_whatever_its_number_is [Claims];
            extended the_same_write_again_gets_the_first_answer_though_its_writer_is_superseded_by_now [Claims, Duplicates];
            extended a_claim_in_an_empty_journal_fences_too [Claims];
            extended a_claim_that_is_to_follow_another_fences_nobody_who_came_between [Claims];
            extended deletions_and_saves_of_a_superseded_writer_are_fenced [Claims, Snapshots];
            extended deletions_and_saves_in_the_name_of_the_last_claim_are_carried_out [Claims, Snapshots];
            extended reads_fence_nobody [Claims];
            extended a_write_that_nobody_waits_for_any_more_is_there_after_the_next_claim_or_never [Claims];
            extended no_reader_sees_a_write_without_the_one_before_it [];
            extended an_atomic_write_is_whole_whatever_is_broken_meanwhile [AtomicWrites, Disturbance];
            extended an_atomic_write_that_nobody_waits_for_any_more_is_whole_or_not_there [AtomicWrites, Claims];
            extended events_that_come_are_shown_once_and_in_order_whatever_is_broken_meanwhile [Follow, Disturbance];
            extended a_replay_that_is_dropped_early_leaves_the_others_whole [];
            extended a_replay_whose_reader_waits_is_not_sent_ahead_of_it_and_ends_when_it_is_dropped [Metered];
            extended the_count_of_a_replay_counts_events_and_not_numbers [];
            extended a_failed_save_leaves_the_snapshot_that_was_there [Rejection, Snapshots];
            extended a_large_save_that_is_given_up_leaves_itself_or_the_snapshot_that_it_was_to_replace [Snapshots];
            dropping the_count_of_a_recovery_counts_stored_events_whatever_becomes_of_them [Actors];
            steps an_atomic_write_is_whole_or_never_there_at_whichever_step_its_leader_is_killed [AtomicWrites, Duplicates, Steps];
            steps an_atomic_write_that_is_given_up_at_any_step_is_in_the_next_highest_number_or_never_there [AtomicWrites, Duplicates, Steps];
            layers the_replay_filter_tells_writers_apart_by_what_is_replayed [];
            layers a_breaker_opens_for_an_outage_alone_and_each_time_for_longer_below_its_maximum [Outage];
            layers deliveries_that_are_replayed_go_out_at_once_and_all_again_within_one_and_a_half_intervals [];
            queries a_journal_lies_in_the_slice_that_it_has_on_the_jvm [];
            queries the_events_of_a_tag_come_once_and_in_order_and_each_offset_gives_the_rest [];
            queries the_events_of_a_tag_and_their_offsets_are_the_same_whatever_is_broken_meanwhile [Disturbance];
            queries current_queries_end_at_the_state_of_their_start [];
            snapshots a_name_without_snapshots_gives_none [];
            snapshots a_load_that_fails_is_an_error_and_not_no_snapshot [Outage];
            snapshots no_snapshot_is_given_when_all_are_newer_than_the_bound_in_time [];
            snapshots no_snapshot_is_given_when_all_are_above_the_bound [];
            snapshots the_newest_snapshot_is_given [];
            snapshots the_newest_snapshot_up_to_a_number_is_given [ManySnapshots];
            snapshots the_newest_snapshot_up_to_a_number_and_a_time_is_given [ManySnapshots];
            snapshots the_numbers_of_the_snapshots_below_one_are_told_from_the_newest_on [ManySnapshots];
            snapshots no_snapshot_is_given_below_a_lower_bound [];
            snapshots one_snapshot_is_deleted_by_its_number_whatever_its_time_is [ManySnapshots];
            snapshots one_snapshot_is_deleted_by_its_number_and_its_exact_time [ManySnapshots];
            snapshots a_deletion_at_another_time_succeeds_and_deletes_nothing [ManySnapshots];
            snapshots all_snapshots_within_the_bounds_are_deleted [ManySnapshots];
            snapshots a_deletion_up_to_a_number_alone_keeps_the_snapshots_above_it [ManySnapshots];
            snapshots snapshots_outside_the_bounds_are_kept [ManySnapshots];
            snapshots a_save_replaces_the_one_at_the_same_number [ManySnapshots];
            snapshots a_large_snapshot_is_saved_whole [];
            snapshots serializer_and_manifest_of_a_snapshot_come_back_as_they_were_saved [Serialization];
            snapshots deliveries_in_a_snapshot_come_back_whether_some_are_unconfirmed_or_none [Serialization];
            snapshots metadata_of_a_snapshot_comes_back_as_it_was_saved [Metadata];
            snapshots a_given_timestamp_is_kept_as_it_is [ManySnapshots];
            snapshots the_last_of_several_saves_at_one_number_wins [];
            snapshots saves_that_are_under_way_together_leave_one_of_them_whole [];
            snapshots saves_that_are_under_way_together_are_applied_in_the_order_in_which_they_began [OrderedSaves];
            snapshots snapshots_and_events_do_not_touch_each_other [];
            snapshots a_recovery_offers_the_newest_snapshot_and_the_events_after_it [ManySnapshots];
            saver an_actor_without_events_that_saves_back_to_back_comes_back_from_its_last_snapshot [Actors, OrderedSaves];
            saver an_actor_with_events_that_saves_back_to_back_comes_back_from_its_last_snapshot [Actors, OrderedSaves];
            durable_state a_state_that_was_never_stored_has_no_value_and_the_revision_0 [];
            durable_state a_state_comes_back_with_its_revision [];
            durable_state the_next_revision_replaces_a_state [];
            durable_state a_deleted_state_has_no_value [];
            durable_state states_do_not_touch_each_other [];
            durable_state a_deleted_state_goes_on_with_the_revision_after_its_deletion [];
            durable_state the_deletion_of_a_state_with_another_revision_than_the_next_is_refused [];
            durable_state a_revision_of_a_state_that_is_taken_is_refused [];
            durable_state serializer_and_manifest_of_a_state_come_back_as_they_were_stored [];
            durable_state a_state_is_deleted_regardless_of_its_revision [];
            performance events_persisted_one_after_the_other_come_in_time [Performance, Actors];
            performance events_persisted_fifty_at_once_come_in_time [Performance, Actors, AtomicWrites];
            performance events_persisted_without_waiting_come_in_time [Performance, Actors];
            performance events_persisted_fifty_at_once_without_waiting_come_in_time [Performance, Actors, AtomicWrites];
            performance events_persisted_by_10_actors_together_come_in_time [Performance, Actors];
            performance events_persisted_by_25_actors_together_come_in_time [Performance, Actors];
            performance events_persisted_by_50_actors_together_come_in_time [Performance, Actors];
            performance events_persisted_by_100_actors_together_come_in_time [Performance, Actors];
            performance events_persisted_by_200_actors_together_come_in_time [Performance, Actors];
            performance an_actor_recovers_in_time [Performance, Actors, AtomicWrites];
            performance two_actors_recover_together_in_time [Performance, Actors, AtomicWrites];
            performance four_actors_recover_together_in_time [Performance, Actors, AtomicWrites];
            performance a_deleted_prefix_does_not_slow_a_replay_down [Performance, AtomicWrites, DeletedPrefix];
        }
    };
    ($(#[$attribute:meta])+ $subject:expr) => {
        $crate::store_tests!(@list (($(#[$attribute])+) ($subject)));
    };
    ($subject:expr) => {
        $crate::store_tests!(@list ((#[::tokio::test]) ($subject)));
    };
}
