//! Serialization traits for events and snapshots.
//!
//! # Guarantees
//!
//! - Stored payloads are self-describing: the serializer id and manifest are stored with the bytes.
//! - An event is serialized before it gets a sequence number, so one that fails to serialize leaves no gap.

use std::sync::Arc;

use cairn_client::{NewEvent, Payload, StoredEvent};

/// The default type name in event manifests. Part of the stored format.
pub(crate) const EVENT_NAME: &str = "event";
/// The default type name in state manifests. Part of the stored format.
pub(crate) const STATE_NAME: &str = "state";

/// Error returned when a value cannot be encoded or a payload cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message} (serializer {serializer_id}, manifest {manifest:?})")]
pub struct FormatError {
    /// A description of the error.
    pub message: String,
    /// The serializer id that the payload has, or would have had.
    pub serializer_id: i32,
    /// The manifest of the payload.
    pub manifest: String,
}

/// The error type of user-supplied functions. Use `?` to convert any error, or `"reason".into()` for a message.
pub type Refusal = Box<dyn std::error::Error + Send + Sync>;

impl FormatError {
    /// Creates an error about a payload.
    ///
    /// Decoders quote their input and these errors are logged, so control characters are escaped, and a long message is cut to
    /// its first and last 256 characters.
    #[must_use]
    pub fn about(payload: &Payload, message: impl Into<String>) -> Self {
        Self::under(payload.serializer_id, payload.manifest.clone(), &message.into())
    }

    /// Like [`about`](Self::about), for a payload that could not be created.
    pub(crate) fn under(serializer_id: i32, manifest: String, message: &str) -> Self {
        Self { message: sanitize_for_log(message), serializer_id, manifest }
    }

    /// For a journal without a last event that is not [erased](crate::store::is_erased).
    pub(crate) fn of_emptied_journal() -> Self {
        let message = "all events of the journal are deleted, but it is not erased: restore them with `cairn journal undelete`, or \
                       delete them permanently and delete its snapshots";
        Self::under(0, String::new(), message)
    }
}

fn sanitize_for_log(message: &str) -> String {
    /// Kept at each end.
    const KEPT_CHARACTERS: usize = 256;
    let left_out = KEPT_CHARACTERS..message.chars().count().saturating_sub(KEPT_CHARACTERS);
    let mut line = String::new();
    for (index, character) in message.chars().enumerate() {
        match character {
            _ if left_out.contains(&index) => line.extend((index == left_out.start).then_some('…')),
            control if control.is_control() => line.extend(control.escape_default()),
            other => line.push(other),
        }
    }
    line
}

/// Converts values of one type, such as an actor's state, to and from payloads.
pub trait Codec<T>: Send + Sync + 'static {
    /// Encodes a value.
    ///
    /// # Errors
    /// [`FormatError`] if the value cannot be represented.
    ///
    /// Akka: `SnapshotAdapter.toJournal`
    fn encode(&self, value: &T) -> Result<Payload, FormatError>;

    /// Decodes a payload.
    ///
    /// Copy any bytes that the value keeps. The payload shares its buffer with the whole response, which may include other
    /// journals.
    ///
    /// # Errors
    /// [`FormatError`] if the payload is not a valid `T` or has an unknown version.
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

/// Converts an actor's events to and from journal events. It covers serialization, adapters and tags.
pub trait EventFormat<E>: Send + Sync + 'static {
    /// Returns the journal events to store for `event`. An empty list stores nothing and uses no sequence number. Multiple events
    /// get consecutive numbers and are stored atomically.
    ///
    /// # Errors
    /// A [`FormatError`] rejects the event, which then uses no sequence number.
    ///
    /// Akka: `SerializedEvent`
    fn to_journal(&self, event: &E) -> Result<Vec<NewEvent>, FormatError>;

    /// Returns the domain events that a stored event represents, in order.
    ///
    /// # Errors
    /// A [`FormatError`] fails the replay.
    #[expect(clippy::wrong_self_convention, reason = "the conventional name for event adapters")]
    fn from_journal(&self, stored: &StoredEvent) -> Result<Vec<E>, FormatError>;
}

/// Lets an actor, its views and its [queries](crate::query::typed) share one format, and allows choosing a format at run time.
impl<E, F: EventFormat<E> + ?Sized> EventFormat<E> for Arc<F> {
    fn to_journal(&self, event: &E) -> Result<Vec<NewEvent>, FormatError> {
        (**self).to_journal(event)
    }

    fn from_journal(&self, stored: &StoredEvent) -> Result<Vec<E>, FormatError> {
        (**self).from_journal(stored)
    }
}
