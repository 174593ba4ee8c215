//! Planted bugs: wrong parts around the real ones, to see that the properties catch them.
//!
//! A bug is switched on by [`crate::Plan::bug`] and by nothing else; the product does not know of it. Most are such that a node cannot
//! see them by itself, so that a property must. One can see that a read of its log was short, and now and then that its end was not read:
//! then it stops and calls its files damaged, and what catches the bug is R18, as nobody has damaged them.
//!
//! Where to start reading: [`Bug`] is the list, [`Broken`] puts the wrong part in its place, one file a family says how it is wrong.
//!
//! Invariants
//! - Without a bug nothing here is part of a world.
//! - A wrong part draws nothing from the world's dice: the faults and the load stay those of the seed.

mod client;
mod files;
mod log;
mod pace;
mod reads;
mod rules;
mod tables;
mod wire;

use std::sync::Arc;

use cairn_node::{Components, LimitSettings, Settings};
use serde::{Deserialize, Serialize};

pub(crate) use client::{freshness, shows, told};
pub(crate) use wire::connect as connect_over_bad_wire;

use tables::Ledger;

/// Makes the list once: the variants, their names, the properties that each may break first, and what is wrong.
macro_rules! bugs {
    ($($variant:ident $name:literal [$($property:literal)+] $what:literal,)*) => {
        /// A bug that a world can be run with.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Bug {
            $(#[doc = $what] $variant,)*
        }

        impl Bug {
            /// Every one.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Its name.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// What is wrong.
            #[must_use]
            pub fn what(self) -> &'static str {
                match self { $(Self::$variant => $what,)* }
            }

            /// Whether a property is one that this bug is to break. One that breaks besides shows nothing of the properties meant for it.
            #[must_use]
            pub fn is_caught_by(self, property: &str) -> bool {
                match self { $(Self::$variant => matches!(property, $($property)|+),)* }
            }
        }
    };
}

bugs! {
    StaleEpochAccepted "stale-epoch-accepted" ["J11"]
        "A writer that a newer one has superseded still writes.",
    StaleDeletionDone "stale-deletion-done" ["J11"]
        "A writer that a newer one has superseded still deletes events.",
    StaleSaveDone "stale-save-done" ["J11"]
        "A writer that a newer one has superseded still saves snapshots.",
    FormerWriterAccepted "former-writer-accepted" ["J11"]
        "A superseded writer that says no epoch takes the journal over again.",
    TakeoverKeepsEpoch "takeover-keeps-epoch" ["J11"]
        "Whoever takes a journal over by a write does not fence its owner.",
    AfterIgnored "after-ignored" ["J4"]
        "A write is stored whatever the highest number is that it expects.",
    RetryAppliedTwice "retry-applied-twice" ["J6" "J10" "J15"]
        "A write that is sent again is stored again, behind the first.",
    RetryAnsweredAnew "retry-answered-anew" ["J10" "J12" "positions"]
        "A write that is sent again is told another position and time than the first time.",
    RetryRefused "retry-refused" ["J9" "J10"]
        "A write that is sent again is refused, although the first one was stored.",
    OwnerRefused "owner-refused" ["refusals"]
        "The owner of a journal is refused now and then, as if it had lost it.",
    RefusalSpreads "refusal-spreads" ["J13"]
        "Where the first atomic write of a request is refused, so are the others.",
    RefusedIsStored "refused-is-stored" ["J9"]
        "A write is refused and stored all the same.",
    ConflictIsStored "conflict-answered-as-stored" ["J1" "J10" "J12"]
        "A write at a number that is taken is told that it was stored.",
    WriteSplit "atomic-write-split" ["J2"]
        "An atomic write is stored as two.",
    WriteCut "atomic-write-cut" ["J1" "J2" "J7"]
        "The last event of an atomic write is not stored.",
    MetadataDropped "metadata-dropped" ["J15"]
        "An event loses its tags and its metadata.",
    PreviousGuessed "previous-guessed" ["J4"]
        "The number before a write is told as one less, whatever it is.",
    LocalTimestamps "timestamps-from-the-local-clock" ["R14" "R17"]
        "A replica takes an event's time from its own clock.",
    ReplicaRefuses "replica-refuses-by-itself" ["R14" "R17"]
        "A replica refuses what is larger than a limit of its own.",
    HashOrder "hash-order-in-changes" ["R14"]
        "A replica makes the changes of one command in an order of its own.",
    NamesCutAtNul "names-cut-at-nul" ["J1" "J5" "J15"]
        "A persistence id ends at its first NUL.",
    ClaimSharesEpoch "claim-shares-epoch" ["J11"]
        "A claim that comes too late is granted the epoch of the other one.",
    ClaimKeepsEpoch "claim-keeps-epoch" ["J11"]
        "A claim makes a new writer and does not raise the epoch.",
    ClaimMadeTwice "claim-made-twice" ["J10"]
        "A claim that is sent again is made again, and raises the epoch once more.",
    DeleteSwallowsLater "delete-swallows-later-events" ["J1" "J8" "J10"]
        "A deletion of everything hides what is written next too.",
    DeleteOneMore "delete-takes-one-more" ["J1" "J8" "J10"]
        "A deletion takes the event behind its bound too.",
    DeleteOneLess "delete-takes-one-less" ["J8"]
        "A deletion leaves the event at its bound, and says so.",
    DeleteNotDone "delete-not-done" ["J5" "J8"]
        "A deletion is acknowledged and not done.",
    WatermarkGoesBack "watermark-goes-back" ["J5" "J8"]
        "A deletion up to a lower number takes back one up to a higher one.",
    DeleteTakesSnapshots "delete-takes-snapshots" ["S1" "S5"]
        "A deletion of events deletes the snapshots there.",
    HighestFromEvents "highest-from-events" ["J1" "J5" "R14" "R15" "R17"]
        "A flush forgets the highest number of a journal whose events are all gone.",
    SaveLost "save-lost" ["J5" "J10" "S1"]
        "A save of a snapshot is acknowledged and not done.",
    FirstSaveWins "first-save-wins" ["J5" "J10" "S2"]
        "A second save at a number is acknowledged and not done.",
    SaveMadeTwice "save-made-twice" ["J10" "S2" "S3" "S6"]
        "A save that is sent again is made again, and gets the first answer all the same.",
    LateSaveWins "late-save-wins" ["S2"]
        "A save that was given up, and comes behind a later one at its number, replaces that.",
    LateDeletionTakesLater "late-deletion-takes-later" ["S1" "S5"]
        "A deletion that was given up, and comes behind a later save, deletes that.",
    LocalSaveTimestamps "save-timestamps-from-the-local-clock" ["R14" "R17"]
        "A replica takes a snapshot's time from its own clock.",
    CriteriaIgnoreTime "criteria-ignore-time" ["S1" "S5"]
        "Deleting snapshots by criteria ignores their timestamps.",
    SnapshotDeleteNotDone "snapshot-delete-not-done" ["S3"]
        "A deletion of snapshots is acknowledged and not done.",
    AppliedBeforeData "applied-before-its-data" ["J1" "J5" "J7" "R14" "R15" "R17"]
        "A flush that a crash follows kept the applied entry and lost the data.",
    DataBeforeApplied "data-before-applied" ["R14" "R15" "R17"]
        "A flush that a crash follows kept the data and lost the applied entry.",
    HeadRowsLost "head-rows-lost" ["J1" "J5" "R14" "R15" "R17"]
        "A flush leaves out the heads of some journals.",
    BeginningsLost "beginnings-lost" ["follows"]
        "A flush leaves out where some journals begin.",
    NewestRunUnseen "newest-run-unseen" ["R14" "R15" "R17" "S1" "S5"]
        "Reads do not see the snapshots of the last flush.",
    ReclaimTakesMore "reclaim-takes-more" ["R14" "R15" "R17" "S1" "S5"]
        "Giving back the space of removed events takes the journal's snapshots.",
    RowDamaged "row-damaged" ["J15"]
        "A flush changes a bit of a snapshot.",
    CheckpointWithoutHeads "checkpoint-without-heads" ["J1" "J5" "J7" "R14" "R15" "R17"]
        "A checkpoint leaves out the heads of journals.",
    CheckpointForgetsDeletions "checkpoint-forgets-deletions" ["J5" "J8" "R14" "R15" "R17"]
        "A checkpoint says that nothing was ever deleted.",
    CheckpointWithoutSnapshots "checkpoint-without-snapshots" ["R14" "R15" "R17" "S1" "S5"]
        "A checkpoint leaves out the snapshots.",
    CheckpointBehindItsIndex "checkpoint-behind-its-index" ["J1" "J5" "J7" "R14" "R15" "R17"]
        "A checkpoint names an entry whose effects it does not hold.",
    FlushesLost "flushes-lost" ["R12"]
        "A crash takes back what was flushed, after the log was purged of it.",
    ReplayMixesStates "replay-mixes-states" ["J1" "J2" "J7" "J15"]
        "A replay has its bounds from one state of the tables and its events from the one before.",
    SyncsSkipped "syncs-skipped" ["R1" "R5" "R13"]
        "The log's disk confirms syncs that it did not make.",
    SyncsLate "syncs-late" ["R1" "R5" "R13"]
        "The log's disk confirms each sync at once, and makes it then.",
    OneDiskLies "one-disk-lies" ["R13"]
        "The log's disk of one node confirms syncs after a while and never makes them.",
    VotesLost "votes-lost" ["R1" "R8" "R9"]
        "The log keeps the first vote and none of the later ones.",
    VoteBehindLog "vote-behind-log" ["R1"]
        "A vote is confirmed at once and becomes durable with what is logged after it.",
    TornTailTaken "last-batch-taken-for-torn" ["R8" "R9" "R10" "R12" "R13" "R18"]
        "Opening a log that was not closed takes its last batch for a torn one.",
    SegmentReadInPart "segment-read-in-part" ["R8" "R9" "R10" "R12" "R13" "R18"]
        "Opening a log that was not closed reads only a part of its last segment.",
    ReadBackBlank "read-back-blank" ["R14" "R16" "R17"]
        "The first range that a node reads back from its log ends with an entry without its commands.",
    ReadBackShort "read-back-short" ["R18"]
        "What a node reads back from its log lacks its second half.",
    DamagedSkipped "damaged-entry-skipped" ["R14"]
        "A replica skips a command that it takes for damaged.",
    LimitsIgnored "limits-ignored" ["L3"]
        "A node lets in as many commands, replays and follows as come.",
    PaceStops "pace-never-wakes" ["L1" "L2" "giving up"]
        "A node's consensus stands still after a while and is never woken.",
    WireDamages "wire-damages" ["J15"]
        "The way between clients and nodes changes a bit now and then.",
    FollowerSkips "follower-skips" ["follows"]
        "A node passes over a position now and then where somebody follows a shard.",
    ClientSkips "client-skips" ["follows"]
        "A client that follows a shard does not show every event.",
    DeposedRead "deposed-read" ["J1" "J5" "J6" "J8"]
        "A leader replays journals without asking a quorum whether it still leads.",
    FreshnessDropped "freshness-dropped" ["J1" "J5" "J6" "J8"]
        "A client asks for whatever a node has where a linearizable read is wanted.",
    AtLeastIgnored "at-least-ignored" ["freshness"]
        "A client asks for whatever a node has where a state that has come to a number is wanted.",
    UnknownIsRefused "unknown-called-refused" ["J6" "J9" "J10" "S4"]
        "An outcome that is not known is called a refusal.",
}

impl Bug {
    /// The bug of a name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|bug| bug.name() == name)
    }
}

/// The wrong part of one machine: what it remembers outlives the node.
#[derive(Clone)]
pub(crate) struct Broken {
    bug: Bug,
    ledger: Arc<Ledger>,
}

impl Broken {
    pub(crate) fn new(bug: Bug) -> Self {
        Self { bug, ledger: Arc::default() }
    }

    /// The settings that a node begins its life with.
    pub(crate) fn settings(&self, settings: Settings) -> Settings {
        match self.bug {
            Bug::LimitsIgnored => Settings { limits: LimitSettings::default(), ..settings },
            _ => settings,
        }
    }

    /// Puts the wrong part around the right one; all other parts stay as they are.
    pub(crate) fn wrap(&self, node: u64, parts: Components) -> Components {
        let bug = self.bug;
        let clock = parts.clock.clone();
        let parts = reads::wrap(bug, node, parts);
        Components {
            rules: rules::wrap(bug, node, clock, parts.rules),
            engine: tables::wrap(bug, parts.engine, self.ledger.clone()),
            fs: files::wrap_reading(bug, parts.fs),
            log_fs: files::wrap(bug, node, parts.log_fs),
            pace: pace::wrap(bug, node, parts.pace),
            ..parts
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;
    use crate::{Detail, Plan};

    #[test]
    fn at_least_thirty_bugs_have_names_of_their_own() {
        let names: BTreeSet<_> = Bug::ALL.iter().map(|bug| bug.name()).collect();
        assert_eq!(names.len(), Bug::ALL.len());
        assert!(names.len() >= 30);
        for bug in Bug::ALL {
            assert_eq!(Bug::named(bug.name()), Some(*bug));
        }
        assert_eq!(Bug::named("none"), None);
    }

    #[test]
    fn a_bug_is_caught_by_its_own_properties_alone() {
        assert!(Bug::WriteSplit.is_caught_by("J2") && !Bug::WriteSplit.is_caught_by("R18"));
        assert!(Bug::PaceStops.is_caught_by("L1") && !Bug::PaceStops.is_caught_by("J1"));
        assert!(Bug::ALL.iter().all(|bug| !bug.is_caught_by("panic") && !bug.is_caught_by("H1")));
    }

    #[test]
    fn what_is_wrong_is_caught() {
        for bug in [Bug::RetryAnsweredAnew, Bug::WriteSplit, Bug::DeleteNotDone] {
            let is_caught = |seed| {
                let plan = Plan { bug: Some(bug), faults_end: Duration::from_secs(20), ..Plan::draw(seed) };
                let violation = crate::run(plan, Detail::Lines).expect("worlds repeat here").violation;
                violation.is_some_and(|broken| bug.is_caught_by(broken.property))
            };
            assert!((1..=10).any(is_caught), "{}", bug.name());
        }
    }
}
