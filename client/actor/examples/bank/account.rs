//! A bank account that pays other accounts, using at-least-once delivery and deduplication.
//!
//! The payer persists each payment and redelivers it until the payee has persisted and confirmed it. The payee records the
//! payments that it has received, so it confirms a duplicate without crediting it again.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cairn_actor::adapter::Format;
use cairn_actor::codec::{Cbor, Versioned};
use cairn_actor::delivery::{DeliveryId, DeliverySettings, DeliverySnapshot, UnconfirmedDelivery};
use cairn_actor::kind::WriteRetry;
use cairn_actor::outbox::{Outbox, Redelivery};
use cairn_actor::retention::Retention;
use cairn_actor::{ActorKind, ActorSystem, Behavior, Context, Effect, Entities, ReplyTo};
use cairn_client::PersistenceId;
use serde::{Deserialize, Serialize};

/// The balance of a new account.
pub const OPENING_BALANCE: u64 = 100;

/// Shorter than a leader election, so that the example shows redeliveries.
const REDELIVER_INTERVAL: Duration = Duration::from_millis(200);

/// Events between snapshots. No events are deleted, because the ledger check reads them all.
const SNAPSHOT_EVERY: u64 = 10;

/// The accounts of one process.
pub struct Branch {
    pub accounts: Entities<Account>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    /// Used to reach other accounts. Set before the first account starts.
    accounts: OnceLock<Entities<Account>>,
    /// Number of payment messages sent.
    sends: AtomicU64,
    /// Number of those that the same incarnation had already sent.
    redeliveries: AtomicU64,
}

impl Shared {
    /// Drops the message if the mailbox is full. Redelivery covers the loss.
    fn send(&self, to: &str, command: Command) {
        if let Some(Ok(account)) = self.accounts.get().map(|accounts| accounts.get(to)) {
            drop(account.try_tell(command));
        }
    }
}

impl Branch {
    pub fn open(system: &ActorSystem, write_retry: WriteRetry) -> Self {
        let shared = Arc::new(Shared::default());
        let made = shared.clone();
        let format = Format::new(Versioned::new("account-event", Cbor));
        let kind = ActorKind::new(move |id| Account::new(id, made.clone()), format)
            .write_retry(write_retry)
            .snapshots(Versioned::new("account", Cbor))
            .retention(Retention::snapshot_every(SNAPSHOT_EVERY, 2));
        let accounts = system.entities(kind);
        assert!(shared.accounts.set(accounts.clone()).is_ok(), "set once");
        Self { accounts, shared }
    }

    /// Returns the number of payment messages sent, and how many of them were redeliveries within one incarnation.
    #[allow(dead_code, reason = "not used by every program that includes this file")]
    pub fn sends(&self) -> (u64, u64) {
        (self.shared.sends.load(Ordering::Relaxed), self.shared.redeliveries.load(Ordering::Relaxed))
    }
}

/// The persistence id of an account.
pub fn account_name(number: u64) -> String {
    format!("account|{number}")
}

/// An account that sends and receives payments.
pub struct Account {
    outbox: Outbox<Command, String, Credit>,
    shared: Arc<Shared>,
}

/// A payment in transit.
#[derive(Clone, Serialize, Deserialize)]
pub struct Credit {
    id: DeliveryId,
    amount: u64,
}

pub enum Command {
    /// Pays if the balance is sufficient. The reply says whether it did.
    Pay {
        name: String,
        to: String,
        amount: u64,
        reply_to: ReplyTo<bool>,
    },
    /// Credits a payment, ignoring duplicates.
    Take {
        from: String,
        credit: Credit,
    },
    /// The payee has received the payment.
    Confirm {
        id: DeliveryId,
    },
    Look {
        reply_to: ReplyTo<Seen>,
    },
}

/// The reply to `Command::Look`.
#[derive(Clone, Copy, Debug)]
#[allow(dead_code, reason = "not every program that includes this file reads every field")]
pub struct Seen {
    pub balance: u64,
    /// Number of unconfirmed payments.
    pub under_way: usize,
    /// Number of events persisted so far.
    pub events: u64,
}

#[derive(Serialize, Deserialize)]
pub enum Event {
    Sent { name: String, to: String, amount: u64 },
    Received { from: String, id: DeliveryId, amount: u64 },
    Confirmed { id: DeliveryId },
}

#[derive(Serialize, Deserialize)]
pub struct State {
    pub balance: u64,
    received: BTreeSet<(String, DeliveryId)>,
    /// Unconfirmed deliveries as of the last snapshot. The outbox has the current ones.
    deliveries: Option<DeliverySnapshot<String, Credit>>,
}

impl Default for State {
    fn default() -> Self {
        Self { balance: OPENING_BALANCE, received: BTreeSet::new(), deliveries: None }
    }
}

impl Account {
    fn new(persistence_id: &PersistenceId, shared: Arc<Shared>) -> Self {
        let (from, router) = (persistence_id.as_str().to_owned(), shared.clone());
        let settings = DeliverySettings { redeliver_interval: REDELIVER_INTERVAL, ..DeliverySettings::default() };
        let mut newest = DeliveryId(0);
        let outbox = Outbox::new(persistence_id.clone(), settings, move |delivery: UnconfirmedDelivery<String, Credit>| {
            router.sends.fetch_add(1, Ordering::Relaxed);
            router.redeliveries.fetch_add(u64::from(delivery.id <= newest), Ordering::Relaxed);
            newest = newest.max(delivery.id);
            router.send(&delivery.destination, Command::Take { from: from.clone(), credit: delivery.message });
        });
        Self { outbox, shared }
    }
}

impl Behavior for Account {
    type State = State;
    type Command = Command;
    type Event = Event;

    fn empty_state(&self) -> State {
        State::default()
    }

    fn apply(state: &mut State, event: &Event) {
        match event {
            Event::Sent { amount, .. } => {
                state.balance = state.balance.checked_sub(*amount).expect("no account is overdrawn");
            }
            Event::Received { from, id, amount } => {
                state.balance += amount;
                state.received.insert((from.clone(), *id));
            }
            Event::Confirmed { .. } => {}
        }
    }

    fn handle(&mut self, state: &State, command: Command, context: &mut Context<Self>) -> Effect<Self> {
        match command {
            Command::Pay { amount, reply_to, .. } if state.balance < amount || !self.outbox.has_room(1) => {
                Effect::reply(reply_to, false)
            }
            Command::Pay { name, to, amount, reply_to } => {
                Effect::persist(Event::Sent { name, to, amount }).then_reply(reply_to, |_| true)
            }
            Command::Take { from, credit } if state.received.contains(&(from.clone(), credit.id)) => {
                self.shared.send(&from, Command::Confirm { id: credit.id });
                Effect::none()
            }
            Command::Take { from, credit } => Effect::persist(Event::Received { from, id: credit.id, amount: credit.amount }),
            Command::Confirm { id } if self.outbox.is_waiting(id) => Effect::persist(Event::Confirmed { id }),
            // A redelivered payment is confirmed twice.
            Command::Confirm { .. } => Effect::none(),
            Command::Look { reply_to } => {
                let (balance, events) = (state.balance, context.last_sequence_number().0);
                Effect::reply(reply_to, Seen { balance, under_way: self.outbox.unconfirmed_count(), events })
            }
        }
    }

    fn applied(
        &mut self,
        _: &State,
        event: &Event,
        context: &mut Context<Self>,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        match event {
            Event::Sent { to, amount, .. } => self.outbox.deliver(to.clone(), |id| Credit { id, amount: *amount })?,
            // Do not confirm during recovery. A payer that still needs the confirmation resends the payment.
            Event::Received { from, id, .. } if !context.is_recovering() => {
                self.shared.send(from, Command::Confirm { id: *id });
            }
            Event::Received { .. } => {}
            Event::Confirmed { id } => drop(self.outbox.confirm(*id)),
        }
        Ok(())
    }

    fn outbox(&mut self) -> Option<&mut dyn Redelivery<Command>> {
        Some(&mut self.outbox)
    }

    fn before_snapshot(&self, state: &mut State) {
        state.deliveries = Some(self.outbox.snapshot());
    }

    fn after_snapshot(&mut self, state: &mut State) {
        if let Some(deliveries) = state.deliveries.take() {
            self.outbox.restore(deliveries);
        }
    }
}
