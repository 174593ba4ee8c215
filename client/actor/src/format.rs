//! How values become bytes, and bytes values again.
//!
//! Invariants
//! - What is stored says by itself how to read it: serializer id and manifest travel with the bytes.
//! - Nothing is given a number before it is bytes: an event that cannot be serialised leaves no gap.

use std::sync::Arc;

use cairn_client::{NewEvent, Payload, StoredEvent};

/// Why a value did not become bytes, or bytes no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message} (serializer {serializer_id}, manifest {manifest:?})")]
pub struct FormatError {
    /// What went wrong.
    pub message: String,
    /// The serializer that the payload names, or would have named.
    pub serializer_id: i32,
    /// The manifest of the payload.
    pub manifest: String,
}

/// What a user's own function says if it cannot do its work: any error, or a text by `"why".into()`.
pub type Refusal = Box<dyn std::error::Error + Send + Sync>;

impl FormatError {
    /// An error about a payload that is there. Decoders quote what they find, and errors are logged: of a long message both ends are kept, and
    /// control characters are escaped.
    #[must_use]
    pub fn about(payload: &Payload, message: impl Into<String>) -> Self {
        Self::under(payload.serializer_id, payload.manifest.clone(), &message.into())
    }

    /// The same about a payload that would have had this serializer and manifest.
    pub(crate) fn under(serializer_id: i32, manifest: String, message: &str) -> Self {
        Self { message: for_a_log_line(message), serializer_id, manifest }
    }

    /// A durable state keeps its last revision, also if that is a deletion: a journal without any may be that of an actor with snapshots.
    pub(crate) fn of_emptied_journal() -> Self {
        Self::under(0, String::new(), "all events of the journal are deleted: it holds no durable state")
    }
}

fn for_a_log_line(message: &str) -> String {
    /// At each end.
    const KEPT_CHARACTERS: usize = 256;
    let left_out = KEPT_CHARACTERS..message.chars().count().saturating_sub(KEPT_CHARACTERS);
    let mut line = String::new();
    for (place, character) in message.chars().enumerate() {
        match character {
            _ if left_out.contains(&place) => line.extend((place == left_out.start).then_some('…')),
            control if control.is_control() => line.extend(control.escape_default()),
            other => line.push(other),
        }
    }
    line
}

/// One kind of value as bytes: the state of an actor, say.
pub trait Codec<T>: Send + Sync + 'static {
    /// # Errors
    /// [`FormatError`] if the value cannot be expressed.
    ///
    /// Akka: `SnapshotAdapter.toJournal`
    fn encode(&self, value: &T) -> Result<Payload, FormatError>;

    /// What is kept of the bytes is to be copied: they share their memory with all that came in one message, of other journals too.
    ///
    /// # Errors
    /// [`FormatError`] if these are no bytes of such a value, or of a version that is not known.
    ///
    /// Akka: `SnapshotAdapter.fromJournal`
    fn decode(&self, payload: &Payload) -> Result<T, FormatError>;
}

impl<T, C: Codec<T> + ?Sized> Codec<T> for Arc<C> {
    fn encode(&self, value: &T) -> Result<Payload, FormatError> {
        (**self).encode(value)
    }

    fn decode(&self, payload: &Payload) -> Result<T, FormatError> {
        (**self).decode(payload)
    }
}

/// The events of an actor as the journal holds them: codec, adapters and tags in one.
pub trait EventFormat<E>: Send + Sync + 'static {
    /// What is stored for an event: none stores nothing and takes no number; several take consecutive numbers, all or none.
    ///
    /// # Errors
    /// [`FormatError`]: the event is rejected, and takes no number.
    ///
    /// Akka: `SerializedEvent`
    fn to_journal(&self, event: &E) -> Result<Vec<NewEvent>, FormatError>;

    /// The events that a stored one stands for, in order.
    ///
    /// # Errors
    /// [`FormatError`]: the replay fails.
    #[expect(clippy::wrong_self_convention, reason = "it is called so wherever there are event adapters")]
    fn from_journal(&self, stored: &StoredEvent) -> Result<Vec<E>, FormatError>;
}

/// One format for an actor, its views and its [queries](crate::query::typed); or one that is chosen while the program runs.
impl<E, F: EventFormat<E> + ?Sized> EventFormat<E> for Arc<F> {
    fn to_journal(&self, event: &E) -> Result<Vec<NewEvent>, FormatError> {
        (**self).to_journal(event)
    }

    fn from_journal(&self, stored: &StoredEvent) -> Result<Vec<E>, FormatError> {
        (**self).from_journal(stored)
    }
}
