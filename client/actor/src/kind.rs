//! Actor kinds: the configuration shared by all actors of one type, such as the behavior factory, formats, limits and timeouts.

use std::sync::Arc;
use std::time::Duration;

use cairn_client::{PersistenceId, StoredEvent};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::adapter::Format;
use crate::backoff::Backoff;
use crate::behavior::Behavior;
use crate::codec::Cbor;
use crate::common::kind_methods;
use crate::format::{Codec, EventFormat, FormatError, STATE_NAME};
use crate::mailbox::MailboxBound;
use crate::recovery::Recovery;
use crate::replay_filter::{Anomaly, Filtering, ReplayFilterSettings};
use crate::retention::Retention;

/// The default capacity of mailboxes and stashes, for actors and views.
pub(crate) const CAPACITY_DEFAULT: usize = 4096;
/// The default idle timeout of an actor's recovery and a view's replay.
pub(crate) const IDLE_DEFAULT: Duration = Duration::from_secs(30);
/// The default total time for which a write is retried.
const WRITE_TIME_DEFAULT: Duration = Duration::from_secs(120);

/// The behavior factory and settings for actors of one type. Cheap to clone.
///
/// Akka: `EventSourcedBehavior.apply` and its builder methods, `Props`
#[derive(derive_more::Debug)]
#[debug("ActorKind {{ .. }}")]
pub struct ActorKind<B: Behavior> {
    shared: Arc<Shared<B>>,
}

pub(crate) struct Shared<B: Behavior> {
    make: Arc<dyn Fn(&PersistenceId) -> B + Send + Sync>,
    pub(crate) events: Arc<dyn EventFormat<B::Event>>,
    pub(crate) snapshots: Option<Arc<dyn Codec<B::State>>>,
    pub(crate) recovery: Recovery,
    pub(crate) recovery_idle: Duration,
    pub(crate) mailbox: MailboxBound,
    pub(crate) stash_room: usize,
    pub(crate) stash_overflow: StashOverflow,
    pub(crate) write_retry: WriteRetry,
    pub(crate) supervision: Supervision,
    pub(crate) passivate_after: Option<Duration>,
    pub(crate) retention: Retention<B::State, B::Event>,
    pub(crate) filtering: Filtering,
    pub(crate) history: History,
}

/// Whether events before the last one are kept.
#[derive(Clone, Copy)]
pub(crate) enum History {
    /// Event sourcing: all events contribute to the state.
    Kept,
    /// Durable state: only the last event is applied, and earlier ones are removed. An event that fails `check` is foreign and
    /// fails the recovery.
    Removed { check: fn(&StoredEvent) -> Result<(), FormatError> },
}

impl History {
    pub(crate) fn is_kept(self) -> bool {
        matches!(self, Self::Kept)
    }
}

/// What happens when a command is sent to a full mailbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MailboxOverflow {
    /// The sender waits for capacity (back-pressure).
    #[default]
    Wait,
    /// The send fails immediately with [`TellError::Full`](crate::actor_ref::TellError::Full). Akka: `ReplyToStrategy`
    Refuse,
}

/// What happens when a command is stashed while the stash is full.
///
/// Akka: `stash-overflow-strategy`, `StashOverflowStrategy`, `StashOverflowStrategyConfigurator`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StashOverflow {
    /// The command is dropped and a warning is logged. A pending ask fails with
    /// [`AskError::NoAnswer`](crate::AskError::NoAnswer).
    ///
    /// Akka: `DiscardToDeadLetterStrategy`, `DiscardConfigurator`
    #[default]
    Drop,
    /// The actor fails. Akka: `ThrowOverflowExceptionStrategy`, `ThrowExceptionConfigurator`
    Fail,
}

/// The retry policy for a write whose outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct WriteRetry {
    /// The delay between attempts.
    pub backoff: Backoff,
    /// The total time for all attempts. After that, the outcome is reported as unknown and the incarnation ends.
    /// [`Duration::MAX`] retries indefinitely.
    pub time: Duration,
}

/// The restart policy for an actor that fails.
///
/// A store outage does not stop a [spawned](crate::ActorSystem::spawn) actor permanently. When its restarts are exhausted, it
/// drops its queued commands but keeps retrying with backoff until the outage ends, unless `restarts_max` is 0.
///
/// An actor that was [asked to stop](crate::ActorRef::stop) restarts only while commands are queued, and its failure count is no
/// longer reset.
///
/// Akka: `SupervisorStrategy`, `BackoffSupervisor`
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Supervision {
    /// The delay before a restart.
    pub backoff: Backoff,
    /// The maximum number of restarts after consecutive failures. The actor's own failures and store outages are counted
    /// separately. Beyond the limit, the actor is not restarted and its queued commands are dropped.
    ///
    /// An entity with unconfirmed [messages](crate::outbox::Outbox) also drops its commands, but keeps retrying with backoff,
    /// unless this is 0.
    pub restarts_max: u32,
    /// The failure count resets once the actor has run for this long after recovery.
    pub stable_after: Duration,
}

impl Supervision {
    /// Never restarts an actor that failed.
    ///
    /// Akka: `SupervisorStrategy.stop`
    pub const STOP: Self = Self {
        backoff: Backoff { first: Duration::ZERO, longest: Duration::ZERO, jitter: 0.0 },
        restarts_max: 0,
        stable_after: Duration::ZERO,
    };
}

impl Default for Supervision {
    fn default() -> Self {
        Self {
            backoff: Backoff { first: Duration::from_millis(200), longest: Duration::from_secs(10), jitter: 0.2 },
            restarts_max: 16,
            stable_after: Duration::from_secs(10),
        }
    }
}

impl WriteRetry {
    pub(crate) fn checked(self) -> Self {
        assert!(!self.time.is_zero(), "the write retry time must not be zero: it includes the first attempt");
        self.backoff.check();
        self
    }
}

impl Default for WriteRetry {
    fn default() -> Self {
        Self {
            backoff: Backoff { first: Duration::from_millis(50), longest: Duration::from_secs(2), jitter: 0.2 },
            time: WRITE_TIME_DEFAULT,
        }
    }
}

impl<B: Behavior> Clone for ActorKind<B> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

impl<B: Behavior> Clone for Shared<B> {
    fn clone(&self) -> Self {
        Self {
            make: self.make.clone(),
            events: self.events.clone(),
            snapshots: self.snapshots.clone(),
            retention: self.retention.clone(),
            filtering: self.filtering.clone(),
            ..*self
        }
    }
}

impl<B: Behavior> ActorKind<B> {
    /// Creates a kind with the given event format. `make` creates a new behavior for each incarnation.
    pub fn new(make: impl Fn(&PersistenceId) -> B + Send + Sync + 'static, events: impl EventFormat<B::Event>) -> Self {
        let shared = Shared {
            make: Arc::new(make),
            events: Arc::new(events) as Arc<dyn EventFormat<B::Event>>,
            snapshots: None,
            recovery: Recovery::default(),
            recovery_idle: IDLE_DEFAULT,
            mailbox: MailboxBound::waiting(CAPACITY_DEFAULT),
            stash_room: CAPACITY_DEFAULT,
            stash_overflow: StashOverflow::default(),
            write_retry: WriteRetry::default(),
            supervision: Supervision::default(),
            passivate_after: None,
            retention: Retention::disabled(),
            filtering: Filtering::default(),
            history: History::Kept,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Creates a kind that stores events and snapshots as CBOR, with the [`Versioned`](crate::codec::Versioned) manifests
    /// `event#1` and `state#1`. It also reads payloads written by a bare [`Cbor`].
    ///
    /// When a type changes, switch to [`new`](Self::new) with the same name and the next version:
    /// `Format::new(Versioned::new("event", Cbor).then(upcast))`. For the state, pass a codec that starts from
    /// `Versioned::new("state", Cbor)` to [`snapshots`](Self::snapshots). If a bare [`Cbor`] ever wrote to the journal, add
    /// `.also_reads("", Cbor, Ok)` before `then`.
    ///
    /// Choosing your own type names from the start makes the journal more informative.
    pub fn cbor(make: impl Fn(&PersistenceId) -> B + Send + Sync + 'static) -> Self
    where
        B::Event: Serialize + DeserializeOwned,
        B::State: Serialize + DeserializeOwned,
    {
        Self::new(make, Format::cbor()).snapshots(Cbor::named(STATE_NAME))
    }

    kind_methods!(Shared<B>, B::State);

    /// Sets which snapshot and events are recovered at start.
    ///
    /// Akka: `withRecovery`, `recovery`, `Recovery`, `PersistenceRecovery`
    #[must_use]
    pub fn recovery(self, recovery: Recovery) -> Self {
        self.with(|shared| shared.recovery = recovery)
    }

    /// Sets when snapshots are saved automatically, and which older snapshots and events are then deleted. Disabled by default. A
    /// second call replaces the whole policy.
    ///
    /// Akka: `withRetention`, `retentionCriteria`, `snapshotWhen`
    #[must_use]
    pub fn retention(self, retention: Retention<B::State, B::Event>) -> Self {
        self.with(|shared| shared.retention = retention)
    }

    /// Enables the replay filter, which detects overlapping writers in stores that do not fence them. Disabled by default.
    ///
    /// Leave it disabled on Cairn, even after an import. There, a writer that reappears, as the importer does, is legitimate, and
    /// a repair would drop its events.
    ///
    /// The filter buffers a window of events, so [`recovery_idle`](Self::recovery_idle) must allow for reading a whole window.
    ///
    /// Akka: `replay-filter`
    #[must_use]
    pub fn replay_filter(self, settings: ReplayFilterSettings) -> Self {
        self.with(|shared| shared.filtering.set(settings))
    }

    /// Sets how long a recovery may go without progress before it fails. Defaults to 30 s.
    ///
    /// The claim and the snapshot load, including any fallback to older snapshots, must together complete within this time. Each
    /// response must also arrive within the client's [deadline](cairn_client::Builder::deadline). Raise both for large snapshots
    /// on a slow link, which all [concurrent recoveries](crate::system::Builder::recoveries_max) share.
    ///
    /// Akka: `recovery-event-timeout`, `recovery-timeout`
    ///
    /// # Panics
    /// If `recovery_idle` is zero.
    #[must_use]
    pub fn recovery_idle(self, recovery_idle: Duration) -> Self {
        assert!(!recovery_idle.is_zero(), "recovery_idle must not be zero");
        self.with(|shared| shared.recovery_idle = recovery_idle)
    }

    /// Sets what happens when the mailbox is full. By default the sender waits.
    ///
    /// Akka: `stash-overflow-strategy`, `internal-stash-overflow-strategy`, `internalStashOverflowStrategy`,
    /// `mailbox-push-timeout-time`, `defaultInternalStashOverflowStrategy`
    #[must_use]
    pub fn mailbox_overflow(self, overflow: MailboxOverflow) -> Self {
        self.with(|shared| shared.mailbox.refuses_when_full = overflow == MailboxOverflow::Refuse)
    }

    /// Sets the stash capacity, and what happens when it is exceeded. By default the capacity is 4096 and further commands are
    /// dropped.
    ///
    /// Akka: `stash-capacity`, `stash-overflow-strategy`
    #[must_use]
    pub fn stash_room(self, commands: usize, overflow: StashOverflow) -> Self {
        self.with(|shared| {
            shared.stash_room = commands;
            shared.stash_overflow = overflow;
        })
    }

    /// Sets how a write with an unknown outcome is retried. By default it is retried for 120 s.
    ///
    /// # Panics
    /// If `write_retry.time`, which includes the first attempt, is zero, or the backoff's jitter is not from 0 to 1.
    #[must_use]
    pub fn write_retry(self, write_retry: WriteRetry) -> Self {
        self.with(|shared| shared.write_retry = write_retry.checked())
    }

    /// Passivates actors of [`Entities`](crate::registry::Entities) after they have been idle for this long. Disabled by default.
    ///
    /// Akka: `setReceiveTimeout` with `Passivate`, `passivate-idle-entity-after`
    #[must_use]
    pub fn passivate_after(self, idle: Duration) -> Self {
        self.with(|shared| shared.passivate_after = Some(idle))
    }

    pub(crate) fn history(self, history: History) -> Self {
        self.with(|shared| shared.history = history)
    }

    pub(crate) fn make(&self, persistence_id: &PersistenceId) -> B {
        (self.shared.make)(persistence_id)
    }

    pub(crate) fn shared(&self) -> &Shared<B> {
        &self.shared
    }
}
