//! Injected bugs (mutation testing): faulty wrappers around real components, to verify that the checkers catch them.
//!
//! Only `Plan::bug` enables a bug, and production code knows nothing about them. A node cannot detect most of them, so a
//! checker must. A node can detect a short WAL read, and sometimes an unread WAL tail. It then stops and reports corruption, and
//! R18 catches the bug because no corruption was injected.
//!
//! [`Bug`] lists the bugs, [`BugInjector`] installs the wrappers, and each submodule implements one family.
//!
//! Invariants:
//! - Without a bug, nothing here takes part in a run.
//! - Wrappers draw nothing from the simulation's RNG, so a seed's faults and workload stay the same.

mod backup;
mod client;
mod clocks;
mod discovery;
mod engine;
mod files;
mod groups;
mod log;
mod read_index;
mod reads;
mod relay;
mod state_machine;
mod time_control;
mod wire;

use std::sync::Arc;

use cairn_node::{Components, LimitSettings, Settings};
use serde::{Deserialize, Serialize};

pub(crate) use backup::{agent_source, restore_state_machine};
pub(crate) use client::{RewindEditor, freshness, reported_outcome, shows};
pub(crate) use files::restore_files;
pub(crate) use groups::{batch_epoch, consumed, failure_pause};
pub(crate) use wire::connect as connect_over_bad_wire;

use engine::UndoLog;

/// Defines each bug once: its variant, its name, the properties that may catch it first, and its description.
macro_rules! bugs {
    ($($variant:ident $name:literal [$($property:literal)+] $what:literal,)*) => {
        /// A bug that can be injected into a run, to test the checkers.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Bug {
            $(#[doc = $what] $variant,)*
        }

        impl Bug {
            /// All bugs.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The bug's name on the command line.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// A description of the bug.
            pub fn what(self) -> &'static str {
                match self { $(Self::$variant => $what,)* }
            }

            /// Whether `property` is one of those meant to catch this bug. A violation of any other says nothing about them.
            pub fn is_caught_by(self, property: &str) -> bool {
                match self { $(Self::$variant => matches!(property, $($property)|+),)* }
            }
        }
    };
}

bugs! {
    StaleEpochAccepted "stale-epoch-accepted" ["J11"]
        "A superseded writer can still write.",
    StaleDeletionDone "stale-deletion-done" ["J11"]
        "A superseded writer can still delete events.",
    StaleSaveDone "stale-save-done" ["J11"]
        "A superseded writer can still save snapshots.",
    FormerWriterAccepted "former-writer-accepted" ["J11"]
        "A superseded writer that sends no epoch takes over the journal again.",
    TakeoverKeepsEpoch "takeover-keeps-epoch" ["J11"]
        "A takeover by a write does not fence the previous owner.",
    AfterIgnored "after-ignored" ["J4"]
        "A write's expected highest sequence number is ignored.",
    RetryAppliedTwice "retry-applied-twice" ["J6" "J10" "J15"]
        "A retried write is stored a second time.",
    RetryAnsweredAnew "retry-answered-anew" ["J10" "J12" "positions"]
        "A retried write gets a different position and timestamp than the original.",
    RetryRefused "retry-refused" ["J9" "J10"]
        "A retried write is rejected although the original was stored.",
    OwnerRefused "owner-refused" ["refusals"]
        "A journal's owner is occasionally rejected as fenced.",
    RefusalSpreads "refusal-spreads" ["J13"]
        "Rejecting the first atomic write of a request also rejects the others.",
    RefusedIsStored "refused-is-stored" ["J9"]
        "A write is rejected but stored anyway.",
    ConflictIsStored "conflict-answered-as-stored" ["J1" "J10" "J12"]
        "A write at a sequence number that is already taken is acknowledged.",
    WriteSplit "atomic-write-split" ["J2"]
        "An atomic write is stored as two.",
    WriteCut "atomic-write-cut" ["J1" "J2" "J7"]
        "The last event of an atomic write is not stored.",
    MetadataDropped "metadata-dropped" ["J15"]
        "An event loses its tags and its metadata.",
    PreviousGuessed "previous-guessed" ["J4"]
        "A write's previous sequence number is always reported as its first one minus 1.",
    LocalTimestamps "timestamps-from-the-local-clock" ["R14" "R17"]
        "A replica takes an event's timestamp from its own clock.",
    ReplicaRefuses "replica-refuses-by-itself" ["R14" "R17"]
        "A replica rejects writes above a local size limit.",
    HashOrder "hash-order-in-changes" ["R14"]
        "A replica applies the changes of one command in its own order.",
    NamesCutAtNul "names-cut-at-nul" ["J1" "J5" "J15"]
        "A persistence id is truncated at its first NUL.",
    ClaimSharesEpoch "claim-shares-epoch" ["J11"]
        "A claim that loses a race is granted the winner's epoch.",
    ClaimKeepsEpoch "claim-keeps-epoch" ["J11"]
        "A claim changes the writer without incrementing the epoch.",
    ClaimMadeTwice "claim-made-twice" ["J10"]
        "A retried claim is applied again and increments the epoch twice.",
    DeleteSwallowsLater "delete-swallows-later-events" ["J1" "J8" "J10"]
        "A delete-all also hides the events that are written next.",
    DeleteOneMore "delete-takes-one-more" ["J1" "J8" "J10"]
        "A deletion also deletes the event after its bound.",
    DeleteOneLess "delete-takes-one-less" ["J8"]
        "A deletion stops one event short of its bound, and reports that watermark.",
    DeleteNotDone "delete-not-done" ["J5" "J8"]
        "A deletion is acknowledged but not applied.",
    WatermarkGoesBack "watermark-goes-back" ["J5" "J8"]
        "A deletion with a lower bound moves the delete watermark back.",
    DeleteTakesSnapshots "delete-takes-snapshots" ["S1" "S5"]
        "Deleting events also deletes the snapshots in that range.",
    HighestFromEvents "highest-from-events" ["J1" "J5" "R14" "R15" "R17"]
        "A flush loses the highest sequence number of a journal whose events are all deleted.",
    SaveLost "save-lost" ["J5" "J10" "S1"]
        "A snapshot save is acknowledged but not applied.",
    FirstSaveWins "first-save-wins" ["J5" "J10" "S2"]
        "A second save at a sequence number is acknowledged but not applied.",
    SaveMadeTwice "save-made-twice" ["J10" "S2" "S3" "S6"]
        "A retried save is applied again, but gets the original response.",
    LateSaveWins "late-save-wins" ["S2"]
        "A timed-out save that arrives late replaces a newer one at its sequence number.",
    LateDeletionTakesLater "late-deletion-takes-later" ["S1" "S5"]
        "A timed-out deletion that arrives late deletes a newer snapshot.",
    LocalSaveTimestamps "save-timestamps-from-the-local-clock" ["R14" "R17"]
        "A replica takes a snapshot's timestamp from its own clock.",
    CriteriaIgnoreTime "criteria-ignore-time" ["S1" "S5"]
        "Deleting snapshots by criteria ignores their timestamps.",
    SnapshotDeleteNotDone "snapshot-delete-not-done" ["S3"]
        "A snapshot deletion is acknowledged but not applied.",
    AppliedBeforeData "applied-before-its-data" ["J1" "J5" "J7" "R14" "R15" "R17"]
        "The last flush before a crash persists the applied index but not the data.",
    DataBeforeApplied "data-before-applied" ["R14" "R15" "R17"]
        "The last flush before a crash persists the data but not the applied index.",
    HeadRowsLost "head-rows-lost" ["J1" "J5" "R14" "R15" "R17"]
        "A flush omits the head rows of some journals.",
    BeginningsLost "beginnings-lost" ["follows"]
        "A flush omits the first-position rows of some journals.",
    NewestRunUnseen "newest-run-unseen" ["R14" "R15" "R17" "S1" "S5"]
        "Reads do not see the snapshots of the last flush.",
    ReclaimTakesMore "reclaim-takes-more" ["R14" "R15" "R17" "S1" "S5"]
        "Reclaiming the space of deleted events also deletes the journal's snapshots.",
    RowDamaged "row-damaged" ["J15"]
        "A flush flips a bit in a snapshot.",
    CheckpointWithoutHeads "checkpoint-without-heads" ["J1" "J5" "J7" "R14" "R15" "R17"]
        "A checkpoint omits the journals' head rows.",
    CheckpointForgetsDeletions "checkpoint-forgets-deletions" ["J5" "J8" "R14" "R15" "R17"]
        "A checkpoint resets the delete watermarks.",
    CheckpointWithoutSnapshots "checkpoint-without-snapshots" ["R14" "R15" "R17" "S1" "S5"]
        "A checkpoint omits the snapshots.",
    CheckpointBehindItsIndex "checkpoint-behind-its-index" ["J1" "J5" "J7" "R14" "R15" "R17"]
        "A checkpoint claims an applied index whose effects it lacks.",
    FlushesLost "flushes-lost" ["R12"]
        "A crash loses flushed data that has already been purged from the log.",
    ReplayMixesStates "replay-mixes-states" ["J1" "J2" "J7" "J15"]
        "A replay reads its bounds from one state of the store and its events from the previous one.",
    SyncsSkipped "syncs-skipped" ["R1" "R5" "R13"]
        "The WAL's disk acknowledges fsyncs without performing them.",
    SyncsLate "syncs-late" ["R1" "R5" "R13"]
        "The WAL's disk acknowledges each fsync before performing it.",
    OneDiskLies "one-disk-lies" ["R13"]
        "One node's WAL disk acknowledges fsyncs after a delay and never performs them.",
    VotesLost "votes-lost" ["R1" "R8" "R9"]
        "The WAL persists only the first vote.",
    VoteBehindLog "vote-behind-log" ["R1"]
        "A vote is acknowledged immediately but only becomes durable with the next WAL write.",
    TornTailTaken "last-batch-taken-for-torn" ["R8" "R9" "R10" "R12" "R13" "R18"]
        "After an unclean shutdown, WAL recovery discards the last batch as torn.",
    SegmentReadInPart "segment-read-in-part" ["R8" "R9" "R10" "R12" "R13" "R18"]
        "After an unclean shutdown, WAL recovery reads only part of the last segment.",
    ReadBackBlank "read-back-blank" ["R14" "R16" "R17"]
        "The first range that a node reads from its log ends with an entry that lacks its commands.",
    ReadBackShort "read-back-short" ["R18"]
        "Reads from the log return only their first half.",
    DamagedSkipped "damaged-entry-skipped" ["R14"]
        "A replica skips a command that it considers corrupt.",
    LimitsIgnored "limits-ignored" ["L3"]
        "A node ignores its limits on commands, replays and follows in flight.",
    PaceStops "pace-never-wakes" ["L1" "L2" "giving up"]
        "A node's Raft groups pause after a while and never resume.",
    WireDamages "wire-damages" ["J15"]
        "The network between clients and nodes occasionally flips a bit.",
    FollowerSkips "follower-skips" ["follows"]
        "A node occasionally skips a position in a shard follow.",
    StaleBlock "stale-block" ["follows"]
        "A block lacks the newest writes of its range.",
    ClientSkips "client-skips" ["follows"]
        "A client drops some events of a shard follow.",
    DeposedRead "deposed-read" ["J1" "J5" "J6" "J8"]
        "A leader serves replays without confirming its leadership with a quorum.",
    FreshnessDropped "freshness-dropped" ["J1" "J5" "J6" "J8"]
        "A client sends a local read instead of a linearizable one.",
    AtLeastIgnored "at-least-ignored" ["freshness"]
        "A client sends a local read instead of one with a minimum sequence number.",
    UnknownIsRefused "unknown-called-refused" ["J6" "J9" "J10" "S4"]
        "An unknown outcome is reported as a rejection.",
    ReadIndexOneLess "read-index-one-less" ["J1" "J5" "J6" "J8"]
        "A linearizable read at a follower waits for one entry less than its read index.",
    RelayResends "relay-resends" ["F1" "F2"]
        "A relay forwards a command again after an unknown outcome.",
    RelayTermIgnored "relay-term-ignored" ["F2" "F3"]
        "A leader proposes commands that were forwarded to it in an earlier term.",
    HighestNotFlushed "highest-not-flushed" ["F3"]
        "A relay reads the highest sequence number without waiting for the writes that it has forwarded.",
    MarkNotPaused "mark-not-paused" ["B2"]
        "A restore point is a sample of applied indexes, without a pause or a second round.",
    MarkLeaderUnconfirmed "mark-leader-unconfirmed" ["B2"]
        "A leader vouches for a restore point without confirming its leadership with a quorum.",
    BackupReadsUncommitted "backup-reads-uncommitted" ["B1"]
        "A backup is given entries that are not committed.",
    RestoreDoesNotFence "restore-does-not-fence" ["B4"]
        "A restore does not claim the journals.",
    AgentAcknowledgesEarly "agent-acknowledges-early" ["B5"]
        "The backup agent acknowledges entries as soon as it has received them.",
    RestoreNotMarked "restore-not-marked" ["B6"]
        "A restore does not mark its directory as incomplete.",
    BootstrapIgnoresSilent "bootstrap-ignores-silent-peer" ["D1"]
        "Empty nodes form a cluster although one listed peer is silent.",
    RepairKeepsId "repair-keeps-id" ["D2"]
        "A node with a corrupt log starts afresh under its old id.",
    KeepsConfiguredId "keeps-configured-id" ["I1"]
        "A cluster takes `cluster.id` as its id, instead of drawing one at bootstrap.",
    IgnoresOwners "ignores-owners" ["I2"]
        "A node does not check whose WAL and state store it has.",
    PeerClocksIgnored "peer-clocks-ignored" ["T1" "T2"]
        "A node ignores its peers' clocks, and dates entries and restore points by its own.",
    GroupTakeoverLost "group-takeover-lost" ["G1"]
        "A group's record accepts no coordinator after its first.",
    BatchReordered "batch-reordered" ["G2"]
        "In some batches of a group, an id's first event comes last.",
    ProgressAhead "progress-ahead" ["G3"]
        "A group's record is stored with the positions that were read as its progress.",
    AssignmentKeepsEpoch "assignment-keeps-epoch" ["G4"]
        "Slices move between a group's members within one assignment epoch.",
    FailuresBackOff "failures-back-off" ["G6"]
        "Every failed batch holds up its member, as if the destination were down.",
    FirstFailureParks "first-failure-parks" ["G7"]
        "A group's record parks every id that has failed alone, even if the member is at fault.",
    TakeoverForgetsDeleted "takeover-forgets-deleted" ["G8"]
        "A group's new coordinator counts the deleted events from 0.",
    GenerationsDropped "generations-dropped" ["G9"]
        "The events that are written after a restore keep generation 0.",
    StaleRepairCache "stale-repair-cache" ["repairs"]
        "A node caches the first repair that it reads of an event, and misses the later ones.",
    UndeleteUnguarded "undelete-unguarded" ["repairs"]
        "An undelete does not mark the head, so a late duplicate of a deletion undoes it.",
    RewindIgnored "rewind-ignored" ["repairs"]
        "A follower drops the start of an atomic write whose next event was skipped while it reconnected.",
}

impl Bug {
    /// Looks up a bug by name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|bug| bug.name() == name)
    }

    /// Whether only a backup shows the bug.
    pub fn needs_backup(self) -> bool {
        ["B1", "B2", "B3", "B4", "B5", "B6"].into_iter().any(|property| self.is_caught_by(property))
    }

    /// Whether only a consumer group shows the bug.
    pub fn needs_groups(self) -> bool {
        ["G1", "G2", "G3", "G4", "G5", "G6", "G7", "G8", "G9", "G10"].into_iter().any(|property| self.is_caught_by(property))
    }

    /// Whether only a repaired event shows the bug.
    pub fn needs_repairs(self) -> bool {
        self.is_caught_by("repairs")
    }

    /// Whether only bootstrap or self-repair shows the bug.
    pub fn needs_discovery(self) -> bool {
        self == Self::IgnoresOwners || ["D1", "D2", "D3", "D4"].into_iter().any(|property| self.is_caught_by(property))
    }
}

/// Injects a bug into one machine. Its state survives node restarts.
#[derive(Clone)]
pub(crate) struct BugInjector {
    bug: Bug,
    undo_log: Arc<UndoLog>,
}

impl BugInjector {
    pub(crate) fn new(bug: Bug) -> Self {
        Self { bug, undo_log: Arc::default() }
    }

    /// Adjusts the settings with which a node starts.
    pub(crate) fn settings(&self, settings: Settings) -> Settings {
        match self.bug {
            Bug::LimitsIgnored => Settings { limits: LimitSettings::default(), ..settings },
            _ => settings,
        }
    }

    /// Wraps the component that the bug affects, and leaves the others unchanged.
    pub(crate) fn wrap(&self, node: u64, components: Components) -> Components {
        let bug = self.bug;
        let clock = components.clock.clone();
        let components = reads::wrap(bug, node, components);
        Components {
            network: wire::wrap(bug, components.network),
            state_machine: state_machine::wrap(bug, node, clock, components.state_machine),
            engine: engine::wrap(bug, components.engine, self.undo_log.clone()),
            fs: files::wrap_reading(bug, components.fs),
            log_fs: files::wrap(bug, node, components.log_fs),
            time_control: time_control::wrap(bug, node, components.time_control),
            wrap_relay: Arc::new(move |real| relay::wrap(bug, real)),
            wrap_backup: Arc::new(move |real| backup::wrap(bug, real)),
            discovery: Arc::new(discovery::BrokenDiscovery(bug)),
            ..components
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;
    use crate::plan::Plan;

    #[test]
    fn at_least_thirty_bugs_exist_with_unique_names() {
        let names: BTreeSet<_> = Bug::ALL.iter().map(|bug| bug.name()).collect();
        assert_eq!(names.len(), Bug::ALL.len());
        assert!(names.len() >= 30);
        for bug in Bug::ALL {
            assert_eq!(Bug::named(bug.name()), Some(*bug));
        }
        assert_eq!(Bug::named("none"), None);
    }

    #[test]
    fn bug_is_caught_only_by_its_listed_properties() {
        assert!(Bug::WriteSplit.is_caught_by("J2") && !Bug::WriteSplit.is_caught_by("R18"));
        assert!(Bug::PaceStops.is_caught_by("L1") && !Bug::PaceStops.is_caught_by("J1"));
        assert!(Bug::ALL.iter().all(|bug| !bug.is_caught_by("panic") && !bug.is_caught_by("H1")));
    }

    #[test]
    #[ignore = "takes minutes on a small machine: run `just slow-tests`"]
    fn short_backup_passes_and_its_bugs_are_caught() {
        let violation = |seed, bug| {
            let plan = Plan { bug, backup: true, faults: Vec::new(), faults_end: Duration::from_secs(6), ..Plan::generate(seed) };
            crate::simulator::report_of(plan).violation
        };
        assert_eq!(violation(1, None), None);
        // This one needs a deposed leader, and is left to the harness.
        for bug in Bug::ALL.iter().copied().filter(|bug| bug.needs_backup() && *bug != Bug::MarkLeaderUnconfirmed) {
            let is_caught = |seed| violation(seed, Some(bug)).is_some_and(|violation| bug.is_caught_by(violation.property));
            assert!((1..=10).any(is_caught), "{}", bug.name());
        }
    }

    #[test]
    fn short_run_with_groups_passes_and_its_bugs_are_caught() {
        let violation = |seed, bug| {
            let plan =
                Plan { bug, groups: true, faults: Vec::new(), faults_end: Duration::from_secs(10), ..Plan::generate(seed) };
            crate::simulator::report_of(plan).violation
        };
        assert_eq!(violation(1, None), None);
        // The others need a change of leader or the drill, and are left to the harness.
        for bug in [Bug::BatchReordered, Bug::ProgressAhead, Bug::AssignmentKeepsEpoch, Bug::FirstFailureParks] {
            let is_caught = |seed| violation(seed, Some(bug)).is_some_and(|violation| bug.is_caught_by(violation.property));
            assert!((1..=10).any(is_caught), "{}", bug.name());
        }
    }

    #[test]
    #[ignore = "takes minutes on a small machine: run `just slow-tests`"]
    fn run_with_repairs_passes_and_its_bugs_are_caught() {
        let violation = |seed, bug| crate::simulator::report_of(Plan { bug, repairs: true, ..Plan::generate(seed) }).violation;
        assert_eq!(violation(1, None), None);
        for bug in Bug::ALL.iter().copied().filter(|bug| bug.needs_repairs()) {
            let is_caught = |seed| violation(seed, Some(bug)).is_some_and(|found| found.property == "repairs");
            assert!((1..=5).any(is_caught), "{}", bug.name());
        }
    }

    #[test]
    #[ignore = "takes minutes on a small machine: run `just slow-tests`"]
    fn misplaced_volumes_are_caught_with_configured_members() {
        for bug in [Bug::KeepsConfiguredId, Bug::IgnoresOwners] {
            let is_caught = |seed| {
                let plan = Plan { bug: Some(bug), fjall: false, ..Plan::generate_with_nodes(seed, 3) };
                let report = crate::simulator::report_of(plan);
                report.violation.is_some_and(|violation| bug.is_caught_by(violation.property))
            };
            assert!((1..=5).any(is_caught), "{}", bug.name());
        }
    }

    #[test]
    #[ignore = "takes minutes on a small machine: run `just slow-tests`"]
    fn short_run_with_discovery_passes_and_its_bugs_are_caught() {
        let violation = |seed, bug| {
            let faults_end = Duration::from_secs(14);
            let plan = Plan { bug, discovery: true, faults: Vec::new(), faults_end, ..Plan::generate_with_nodes(seed, 3) };
            crate::simulator::report_of(plan).violation
        };
        assert_eq!(violation(1, None), None);
        for bug in Bug::ALL.iter().copied().filter(|bug| bug.needs_discovery()) {
            let is_caught = |seed| violation(seed, Some(bug)).is_some_and(|violation| bug.is_caught_by(violation.property));
            assert!((1..=10).any(is_caught), "{}", bug.name());
        }
    }

    #[test]
    fn sample_bugs_are_caught() {
        for bug in [Bug::RetryAnsweredAnew, Bug::WriteSplit, Bug::DeleteNotDone] {
            let is_caught = |seed| {
                let plan = Plan { bug: Some(bug), faults_end: Duration::from_secs(20), ..Plan::generate(seed) };
                let violation = crate::simulator::report_of(plan).violation;
                violation.is_some_and(|violation| bug.is_caught_by(violation.property))
            };
            assert!((1..=10).any(is_caught), "{}", bug.name());
        }
    }
}
