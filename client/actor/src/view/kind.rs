//! View kinds: the configuration shared by all views of one type, such as the factory, formats, update mode, limits and timeouts.

use std::sync::Arc;
use std::time::Duration;

use cairn_client::{Error, PersistenceId};
use futures::FutureExt;

use super::cell::Cell;
use super::{View, ViewIds, ViewRef};
use crate::common::kind_methods;
use crate::format::{Codec, EventFormat};
use crate::kind::{CAPACITY_DEFAULT, IDLE_DEFAULT, Supervision};
use crate::mailbox::MailboxBound;
use crate::recovery::Recovery;
use crate::replay_filter::{Anomaly, Filtering, ReplayFilterSettings};
use crate::supervisor::MailboxGuard;
use crate::system::{ActorSystem, parse_persistence_id};

/// The default interval between polls, or between attempts to subscribe.
const INTERVAL_DEFAULT: Duration = Duration::from_secs(5);

/// How a view keeps itself up to date.
///
/// Akka: `view.auto-update`, `PersistentView.autoUpdate`, `IsAutoUpdate`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoUpdate {
    /// Update only at start and on request. If the first update fails, the view restarts, and its messages stay queued.
    Off,
    /// Poll for new events.
    Every {
        /// The time between polls, and before the first.
        ///
        /// Akka: `view.auto-update-interval`, `autoUpdateInterval`, `AutoUpdateInterval`, `ScheduledUpdate`
        interval: Duration,
        /// The maximum number of stored events to apply per poll, and at start.
        ///
        /// Akka: `view.auto-update-replay-max`, `autoUpdateReplayMax`, `AutoUpdateReplayMax`
        max: u64,
    },
    /// Subscribe to the journal, which pushes events as they are stored. Falls back to polling while the journal does not push.
    ///
    /// Each view uses one of a node's subscriptions (`limits.follows_max`, 8,192 by default). If none is free, the view retries
    /// for the client's deadline before it polls. With more views than that, raise the limit or use [polling](Self::every).
    Pushed {
        /// How long to wait after the subscription fails before polling and subscribing again.
        retry: Duration,
    },
}

impl Default for AutoUpdate {
    fn default() -> Self {
        Self::Pushed { retry: INTERVAL_DEFAULT }
    }
}

impl AutoUpdate {
    /// Polls for all new events at this interval.
    #[must_use]
    pub fn every(interval: Duration) -> Self {
        Self::Every { interval, max: u64::MAX }
    }

    /// The interval of the view's timer, if it has one.
    pub(super) fn interval(self) -> Option<Duration> {
        match self {
            Self::Off => None,
            Self::Every { interval, .. } => Some(interval),
            Self::Pushed { retry } => Some(retry),
        }
    }

    /// The maximum number of stored events per automatic update.
    pub(super) fn max(self) -> u64 {
        match self {
            Self::Every { max, .. } => max,
            Self::Off | Self::Pushed { .. } => u64::MAX,
        }
    }
}

/// The factory and settings for views of one type. Cheap to clone.
///
/// Akka: `Props` of a `PersistentView`, and `akka.persistence.view`
#[derive(derive_more::Debug)]
#[debug("ViewKind {{ .. }}")]
pub struct ViewKind<V: View> {
    shared: Arc<Shared<V>>,
}

pub(super) struct Shared<V: View> {
    make: Arc<dyn Fn(&ViewIds) -> V + Send + Sync>,
    pub(super) events: Arc<dyn EventFormat<V::Event>>,
    pub(super) snapshots: Option<Arc<dyn Codec<V::State>>>,
    pub(super) auto_update: AutoUpdate,
    pub(super) recovery: Recovery,
    pub(super) filtering: Filtering,
    pub(super) update_idle: Duration,
    mailbox: MailboxBound,
    pub(super) stash_room: usize,
    pub(super) supervision: Supervision,
}

impl<V: View> Clone for ViewKind<V> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

impl<V: View> Clone for Shared<V> {
    fn clone(&self) -> Self {
        Self {
            make: self.make.clone(),
            events: self.events.clone(),
            snapshots: self.snapshots.clone(),
            filtering: self.filtering.clone(),
            ..*self
        }
    }
}

impl<V: View> ViewKind<V> {
    /// Creates a kind with the given event format. `make` creates a new view for each incarnation.
    pub fn new(make: impl Fn(&ViewIds) -> V + Send + Sync + 'static, events: impl EventFormat<V::Event>) -> Self {
        let shared = Shared {
            make: Arc::new(make),
            events: Arc::new(events) as Arc<dyn EventFormat<V::Event>>,
            snapshots: None,
            auto_update: AutoUpdate::default(),
            recovery: Recovery::default(),
            filtering: Filtering::default(),
            update_idle: IDLE_DEFAULT,
            mailbox: MailboxBound::waiting(CAPACITY_DEFAULT),
            stash_room: CAPACITY_DEFAULT,
            supervision: Supervision::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    kind_methods!(Shared<V>, V::State);

    /// Sets how the view keeps itself up to date. By default the journal pushes events.
    ///
    /// # Panics
    /// If the poll or retry interval is zero.
    #[must_use]
    pub fn auto_update(self, auto_update: AutoUpdate) -> Self {
        assert!(auto_update.interval().is_none_or(|interval| !interval.is_zero()), "the auto-update interval must not be zero");
        self.with(|shared| shared.auto_update = auto_update)
    }

    /// Sets which snapshot and events are recovered at start.
    ///
    /// These bounds do not apply to later updates, which continue after the last applied event. Events that the recovery left out
    /// arrive with the next update: after [`Recovery::none`], the whole journal.
    ///
    /// A view [cannot save snapshots](crate::signal::SnapshotError::Partial) if it may have skipped one, because of these bounds
    /// or because it was unusable, and then finds a gap in the sequence numbers at the start of an update or among pushed events.
    ///
    /// Akka: `PersistentView.recovery`
    #[must_use]
    pub fn recovery(self, recovery: Recovery) -> Self {
        self.with(|shared| shared.recovery = recovery)
    }

    /// Enables the replay filter for updates, for journals that may have had overlapping writers. As for
    /// [actors](crate::ActorKind::replay_filter), do not use it on Cairn.
    ///
    /// Pushed events are not filtered, because they cannot be held back. Each update has its own filter, and starts after the
    /// last applied event. Events dropped after that one are therefore read again, and an update that starts within an overlap
    /// may mistake the older writer for the newer.
    ///
    /// Akka: `replay-filter`
    #[must_use]
    pub fn replay_filter(self, settings: ReplayFilterSettings) -> Self {
        self.with(|shared| shared.filtering.set(settings))
    }

    /// Sets the idle timeout of updates. An update fails after one to two times this long without an event. Defaults to 30 s.
    ///
    /// Akka: `recovery-event-timeout`
    ///
    /// # Panics
    /// If `update_idle` is zero.
    #[must_use]
    pub fn update_idle(self, update_idle: Duration) -> Self {
        assert!(!update_idle.is_zero(), "update_idle must not be zero");
        self.with(|shared| shared.update_idle = update_idle)
    }

    /// Sets the stash capacity. Defaults to 4096. Further messages are dropped with a warning.
    ///
    /// Akka: `stash-capacity`
    #[must_use]
    pub fn stash_room(self, messages: usize) -> Self {
        self.with(|shared| shared.stash_room = messages)
    }

    pub(super) fn make(&self, ids: &ViewIds) -> V {
        (self.shared.make)(ids)
    }

    pub(super) fn shared(&self) -> &Arc<Shared<V>> {
        &self.shared
    }
}

impl ActorSystem {
    /// Starts a view of the journal `persistence_id`, which stores its snapshots under `view_id`.
    ///
    /// Dropping all references does not stop the view, because it may exist only for its side effects. Use [`ViewRef::stop`]. A
    /// view with pushed updates holds one of a node's subscriptions while it runs.
    ///
    /// A view with snapshots fails at start if `view_id` is a journal with events. It never recovers from a snapshot that a view
    /// of another journal saved under the same id, provided that the store keeps snapshot metadata.
    ///
    /// Akka: `PersistentView.persistenceId`, `PersistentView.viewId`
    ///
    /// # Errors
    /// [`Error::Invalid`] if an id is blank or longer than 1024 bytes, or if both are equal, because the view would then share
    /// the actor's snapshots.
    pub fn spawn_view<V: View>(
        &self,
        kind: &ViewKind<V>,
        persistence_id: impl Into<String>,
        view_id: impl Into<String>,
    ) -> Result<ViewRef<V::Message>, Error> {
        let persistence_id: PersistenceId = parse_persistence_id(persistence_id)?;
        let view_id = parse_persistence_id(view_id)?;
        if persistence_id == view_id {
            let message = format!("the view of {persistence_id:?} needs its own id");
            return Err(Error::Invalid { message });
        }
        let view = ViewRef::new(ViewIds { persistence_id, view_id }, kind.shared.mailbox);
        let task = MailboxGuard::of(view.mailbox().clone());
        self.run(Cell::supervise(self.clone(), kind.clone(), view.clone()).map(move |()| drop(task)));
        Ok(view)
    }
}
