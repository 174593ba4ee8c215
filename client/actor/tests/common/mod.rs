//! A scripted actor: it runs closures sent by the test, and records its lifecycle hooks.

pub mod intercept;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cairn_actor::actor_ref::{ActorRef, AskError, ReplyTo};
use cairn_actor::behavior::{Behavior, PersistFailure, PersistRejected};
use cairn_actor::context::Context;
use cairn_actor::effect::Effect;
use cairn_actor::format::{Codec, EventFormat, FormatError};
use cairn_actor::kind::ActorKind;
use cairn_actor::recovery::RecoveryFailure;
use cairn_actor::signal::Signal;
use cairn_actor::system::ActorSystem;
use cairn_client::{NewEvent, Payload, PersistenceId, SequenceNumber, StoredEvent};

/// Longer than any operation in these tests. The clock is paused, so waiting costs no real time.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(600);

type Script = Box<dyn FnOnce(&Vec<String>, &mut Context<Scripted>) -> Effect<Scripted> + Send>;

/// A command that runs a closure as the handler.
pub struct Tell(Script);

/// An ordered log that all actors of a test share.
#[derive(Clone, Default)]
pub struct Notes(Arc<Mutex<Vec<String>>>);

impl Notes {
    pub fn add(&self, note: impl Into<String>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(note.into());
    }

    pub fn all(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The state is the list of the events.
pub struct Scripted {
    pub notes: Notes,
}

impl Behavior for Scripted {
    type State = Vec<String>;
    type Command = Tell;
    type Event = String;

    fn empty_state(&self) -> Vec<String> {
        Vec::new()
    }

    fn apply(state: &mut Vec<String>, event: &String) {
        assert_ne!(event, "poison", "this event makes apply panic");
        state.push(event.clone());
    }

    fn handle(&mut self, state: &Vec<String>, command: Tell, context: &mut Context<Self>) -> Effect<Self> {
        (command.0)(state, context)
    }

    fn accepts_snapshot(&self, snapshot: &Vec<String>, _: SequenceNumber) -> bool {
        !snapshot.iter().any(|event| event == "odd")
    }

    fn recovery_completed(&mut self, state: &Vec<String>, context: &mut Context<Self>) -> Effect<Self> {
        self.notes.add(format!("recovered {} at {}", state.join(" "), context.last_sequence_number()));
        Effect::none()
    }

    fn recovery_failed(&mut self, failure: &RecoveryFailure, _: &PersistenceId) {
        self.notes.add(format!("recovery failed: {failure}"));
    }

    fn on_persist_rejected(
        &mut self,
        rejected: &PersistRejected<String>,
        _: &Vec<String>,
        _: &mut Context<Self>,
    ) -> Effect<Self> {
        self.notes.add(format!("rejected {}", rejected.events.join(" ")));
        if rejected.events == ["!with a substitute"] { Effect::persist("substitute".to_owned()) } else { Effect::none() }
    }

    fn on_persist_failure(&mut self, failure: &PersistFailure<'_, String>, _: &mut Context<Self>) {
        for write in &failure.atomic_writes {
            self.notes.add(format!("{:?} {} at {:?}", write.outcome, write.events.join(" "), write.numbers));
        }
    }

    fn on_signal(&mut self, signal: Signal<Vec<String>>, _: &Vec<String>, _: &mut Context<Self>) -> Effect<Self> {
        self.notes.add(format!("{signal:?}"));
        Effect::none()
    }
}

/// Stores events as text. An event that starts with `!` fails to serialize, one that starts with `-` maps to no stored events,
/// and `a+b` is stored as two events.
pub struct Text;

fn error(message: &str) -> FormatError {
    FormatError { message: message.to_owned(), serializer_id: 0, manifest: String::new() }
}

impl EventFormat<String> for Text {
    fn to_journal(&self, event: &String) -> Result<Vec<NewEvent>, FormatError> {
        match event.chars().next() {
            Some('!') => Err(error("not for the journal")),
            Some('-') => Ok(Vec::new()),
            _ => Ok(event.split('+').map(|part| part.to_owned().into()).collect()),
        }
    }

    fn from_journal(&self, stored: &StoredEvent) -> Result<Vec<String>, FormatError> {
        match String::from_utf8(stored.event.payload.bytes.to_vec()) {
            Ok(text) if text != "garbage" => Ok(vec![text]),
            _ => Err(error("not from the journal")),
        }
    }
}

/// Stores states as text. A state that contains the event `?` fails to serialize.
impl Codec<Vec<String>> for Text {
    fn encode(&self, state: &Vec<String>) -> Result<Payload, FormatError> {
        if state.iter().any(|event| event == "?") {
            return Err(error("not for a snapshot"));
        }
        Ok(Payload { serializer_id: 7, manifest: "text".to_owned(), bytes: state.join(" ").into() })
    }

    fn decode(&self, payload: &Payload) -> Result<Vec<String>, FormatError> {
        if (payload.serializer_id, payload.manifest.as_str()) != (7, "text") {
            return Err(error("not a state"));
        }
        let text = String::from_utf8(payload.bytes.to_vec()).map_err(|_| error("not text"))?;
        Ok(text.split(' ').filter(|event| !event.is_empty()).map(str::to_owned).collect())
    }
}

/// The kind for scripted actors that record to `notes`.
pub fn scripted(notes: &Notes) -> ActorKind<Scripted> {
    let notes = notes.clone();
    ActorKind::new(move |_| Scripted { notes: notes.clone() }, Text).snapshots(Text)
}

/// A system with a seed.
pub fn system(store: impl cairn_actor::store::Store, seed: u64) -> ActorSystem {
    ActorSystem::builder(store).seed(seed).build()
}

/// Wraps a closure in a command.
pub fn run(script: impl FnOnce(&Vec<String>, &mut Context<Scripted>) -> Effect<Scripted> + Send + 'static) -> Tell {
    Tell(Box::new(script))
}

/// Sends the actor a closure to run.
pub async fn make(
    actor: &ActorRef<Tell>,
    script: impl FnOnce(&Vec<String>, &mut Context<Scripted>) -> Effect<Scripted> + Send + 'static,
) {
    actor.tell(run(script)).await.unwrap_or_else(|_| panic!("the actor has stopped"));
}

/// Persists an event, and waits until it is applied.
pub async fn persist(actor: &ActorRef<Tell>, event: &str) -> Result<(), AskError> {
    let event = event.to_owned();
    let persist = |reply_to: ReplyTo<()>| run(|_, _| Effect::persist(event).then_reply(reply_to, |_| ()));
    actor.ask(ASK_TIMEOUT, persist).await
}

/// Returns the actor's state after all earlier commands and their effects have completed.
pub async fn state(actor: &ActorRef<Tell>) -> Result<Vec<String>, AskError> {
    let read =
        |reply_to: ReplyTo<Vec<String>>| run(|_, _| Effect::defer(|_, _| Effect::none()).then_reply(reply_to, Clone::clone));
    actor.ask(ASK_TIMEOUT, read).await
}

/// Reads a value from the actor's context.
pub async fn inspect<R: Send + 'static>(
    actor: &ActorRef<Tell>,
    extract: impl FnOnce(&Context<Scripted>) -> R + Send + 'static,
) -> Result<R, AskError> {
    actor.ask(ASK_TIMEOUT, |reply_to| run(|_, context| Effect::reply(reply_to, extract(context)))).await
}

/// An actor that runs an effect when recovery completes, and replies to every command with its state.
pub struct Starting {
    start: Arc<dyn Fn() -> Effect<Starting> + Send + Sync>,
}

impl Starting {
    pub fn kind(start: impl Fn() -> Effect<Self> + Send + Sync + 'static) -> ActorKind<Self> {
        let start: Arc<dyn Fn() -> Effect<Self> + Send + Sync> = Arc::new(start);
        ActorKind::new(move |_| Self { start: start.clone() }, Text).snapshots(Text)
    }
}

impl Behavior for Starting {
    type State = Vec<String>;
    type Command = ReplyTo<Vec<String>>;
    type Event = String;

    fn empty_state(&self) -> Vec<String> {
        Vec::new()
    }

    fn apply(state: &mut Vec<String>, event: &String) {
        state.push(event.clone());
    }

    fn handle(&mut self, state: &Vec<String>, command: ReplyTo<Vec<String>>, _: &mut Context<Self>) -> Effect<Self> {
        Effect::reply(command, state.clone())
    }

    fn recovery_completed(&mut self, _: &Vec<String>, _: &mut Context<Self>) -> Effect<Self> {
        (self.start)()
    }
}
