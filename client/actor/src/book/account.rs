use cairn_actor::adapter::Format;
use cairn_actor::codec::{Cbor, Versioned};
use cairn_actor::{ActorKind, Behavior, Context, Effect, ReplyTo};
use serde::{Deserialize, Serialize};

/// An account that cannot be overdrawn. The behavior has no fields, because all of its data is in `State`.
pub struct Account;

/// The state that is derived from the events.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct State {
    pub cents: u64,
    pub is_closed: bool,
}

/// The facts that are stored in the journal.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Event {
    Deposited { cents: u64 },
    Withdrawn { cents: u64 },
    Closed,
}

/// The requests that an account accepts.
pub enum Command {
    Deposit { cents: u64, reply_to: ReplyTo<Answer> },
    Withdraw { cents: u64, reply_to: ReplyTo<Answer> },
    Close { reply_to: ReplyTo<Answer> },
    Look { reply_to: ReplyTo<State> },
}

/// The new balance in cents, or the reason why the command was rejected.
pub type Answer = Result<u64, Refused>;

/// The business rule that a command violates.
#[derive(Clone, Debug, PartialEq)]
pub enum Refused {
    Closed,
    NotEnough,
    TooMuch,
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
            Event::Deposited { cents } => state.cents += cents,
            Event::Withdrawn { cents } => state.cents -= cents,
            Event::Closed => state.is_closed = true,
        }
    }

    fn handle(&mut self, state: &State, command: Command, _: &mut Context<Self>) -> Effect<Self> {
        match command {
            Command::Look { reply_to } => Effect::reply(reply_to, state.clone()),
            Command::Deposit { reply_to, .. } | Command::Withdraw { reply_to, .. } | Command::Close { reply_to }
                if state.is_closed =>
            {
                Effect::reply(reply_to, Err(Refused::Closed))
            }
            Command::Withdraw { cents, reply_to } if cents > state.cents => Effect::reply(reply_to, Err(Refused::NotEnough)),
            Command::Deposit { cents, reply_to } if cents > u64::MAX - state.cents => {
                Effect::reply(reply_to, Err(Refused::TooMuch))
            }
            Command::Deposit { cents, reply_to } => answered(Effect::persist(Event::Deposited { cents }), reply_to),
            Command::Withdraw { cents, reply_to } => answered(Effect::persist(Event::Withdrawn { cents }), reply_to),
            // Pay out the remaining balance.
            Command::Close { reply_to } => {
                let events = [Event::Withdrawn { cents: state.cents }, Event::Closed];
                answered(Effect::persist_all(events), reply_to)
            }
        }
    }
}

/// Replies with the balance after the events are stored and applied.
fn answered(effect: Effect<Account>, reply_to: ReplyTo<Answer>) -> Effect<Account> {
    effect.then_reply(reply_to, |state| Ok(state.cents))
}

/// Defines how events are serialized and tagged.
pub fn events() -> Format<Event, Event, Versioned<Event, Cbor>> {
    let tags = |event: &Event| match event {
        Event::Withdrawn { .. } => vec!["withdrawal".to_owned()],
        Event::Deposited { .. } | Event::Closed => Vec::new(),
    };
    Format::new(Versioned::new("account-event", Cbor)).tagged_by(tags)
}

/// The configuration that all accounts share.
pub fn kind() -> ActorKind<Account> {
    ActorKind::new(|_| Account, events()).snapshots(Versioned::new("account", Cbor))
}
