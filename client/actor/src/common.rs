//! The methods that actors and views have in common. They are macros so that each type has them without importing a trait.

/// The settings of both `ActorKind` and `ViewKind`, whose `shared` field is an `Arc` of `$shared`.
macro_rules! kind_methods {
    ($shared:ty, $state:ty) => {
        /// Sets the snapshot codec. Without one, snapshots are neither saved nor loaded. An actor whose early events were deleted
        /// after a snapshot then [cannot recover](crate::recovery::RecoveryFailure::SnapshotNeeded), and a view deletes no
        /// snapshots.
        ///
        /// Akka: `snapshotAdapter`, `SnapshotAdapter`
        #[must_use]
        pub fn snapshots(self, snapshots: impl Codec<$state>) -> Self {
            self.with(|shared| shared.snapshots = Some(Arc::new(snapshots)))
        }

        /// Sets a callback for each anomaly that the [replay filter](Self::replay_filter) finds, for example to count them. This
        /// is in addition to logging.
        #[must_use]
        pub fn watch_anomalies(self, watch: impl Fn(&PersistenceId, &Anomaly) + Send + Sync + 'static) -> Self {
            self.with(|shared| shared.filtering.watch(watch))
        }

        /// Sets the mailbox capacity: the number of messages that can be queued, including during a recovery or a write. Defaults
        /// to 4096. When the mailbox is full, senders wait by default, and `try_tell` fails.
        ///
        /// Akka: `stash-capacity`, `withStashCapacity`, `stashCapacity`, `mailbox-capacity`
        ///
        /// # Panics
        /// If `messages` is 0.
        #[must_use]
        pub fn mailbox_room(self, messages: usize) -> Self {
            assert!(messages > 0, "mailbox_room must be at least 1");
            self.with(|shared| shared.mailbox.capacity = messages)
        }

        /// Sets the restart policy for an actor that fails, or for a view that panics or cannot load its snapshot. During a store
        /// outage a view keeps retrying, unless restarts are disabled.
        ///
        /// Akka: `onPersistFailure(backoffStrategy)`, `Behaviors.supervise`, `SupervisorStrategy`
        ///
        /// # Panics
        /// If the backoff's jitter is not from 0 to 1.
        #[must_use]
        pub fn supervision(self, supervision: Supervision) -> Self {
            supervision.backoff.check();
            self.with(|shared| shared.supervision = supervision)
        }

        fn with(mut self, set: impl FnOnce(&mut $shared)) -> Self {
            set(Arc::make_mut(&mut self.shared));
            self
        }
    };
}

/// The getters of both `Context` and `ViewContext`.
macro_rules! context_methods {
    () => {
        /// Returns `true` while an actor replays its events, or until a view's first update has ended.
        ///
        /// Akka: `recoveryRunning`, `IsRecovering`, the negation of `recoveryFinished`
        #[must_use]
        pub fn is_recovering(&self) -> bool {
            self.is_recovering
        }

        /// Returns the sequence number of the last applied event, or of the event that a view is applying. After an actor's
        /// recovery this is the journal's highest sequence number, even if replay stopped earlier.
        ///
        /// Akka: `lastSequenceNr`, `LastSequenceNr`, `EventSourcedBehavior.lastSequenceNumber`
        #[must_use]
        pub fn last_sequence_number(&self) -> SequenceNumber {
            self.last_sequence_number
        }

        /// Returns the sequence number that a snapshot saved now would have, which is that of the [last
        /// event](Self::last_sequence_number).
        ///
        /// Akka: `snapshotSequenceNr`, `SnapshotSequenceNr`
        #[must_use]
        pub fn snapshot_sequence_number(&self) -> SequenceNumber {
            self.last_sequence_number
        }

        /// Returns the sequence number of the snapshot that was last recovered or saved, or 0 if there is none.
        #[must_use]
        pub fn last_snapshot_number(&self) -> SequenceNumber {
            self.last_snapshot_number
        }
    };
}

pub(crate) use {context_methods, kind_methods};
