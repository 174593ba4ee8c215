//! Codecs for CBOR, JSON and protobuf, optionally with a type name and version.
//!
//! [`Cbor`] is the default choice: it supports byte strings, arbitrary map keys and non-finite floats. [`Json`] is human-readable
//! and widely supported. [`Prost`] suits schemas that are shared with other programs. Wrap the codec in [`Versioned`] from the
//! start, so that stored payloads identify their type and version, and stay readable as the type evolves.
//!
//! # Guarantees
//!
//! - A payload is decoded only by the codec that wrote it. A different serializer id or an unknown manifest is an error.
//! - Trailing bytes after a value are an error.
//! - Every stored value can be decoded: these codecs decode each value after encoding it, and reject it if that fails. They
//!   cannot check that the decoded value equals the original; see [`Cbor`].

mod versioned;

use bytes::Bytes;
use cairn_client::Payload;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use versioned::Versioned;

use crate::format::{Codec, FormatError, Refusal};

/// Scratch buffer size in bytes. Most events fit, and are then copied to an exact-size allocation. Decoding uses a buffer of the
/// same size.
const SCRATCH_BYTES: usize = 512;

/// A serialization format for `T`, from which a [`Codec`] is built.
///
/// The built-in encodings are also codecs, with an empty manifest. [`Versioned`] turns any encoding into a codec with a name and
/// a version.
pub trait Encoding<T>: Send + Sync + 'static {
    /// Returns the id that identifies this encoding in payloads. Choose one above 1000, because actor frameworks reserve the low
    /// ids.
    ///
    /// Akka: `Serializer.identifier`.
    fn serializer_id(&self) -> i32;

    /// Serializes a value.
    ///
    /// # Errors
    /// If the encoding cannot represent the value.
    fn write(&self, value: &T) -> Result<Bytes, Refusal>;

    /// Deserializes a value.
    ///
    /// # Errors
    /// If `bytes` is not a valid encoding of a `T`.
    fn read(&self, bytes: &[u8]) -> Result<T, Refusal>;
}

/// CBOR (RFC 8949) through serde: the default codec. Fields are stored by name, so a field with `#[serde(default)]` can be added
/// later.
///
/// Because of serde's data model, some values silently decode to a different value. Use
/// [`formatted_by`](crate::testing::given::Scenario::formatted_by) to detect this in tests.
///
/// - `Some(x)` decodes as `None` if `x` is serialized as `null`, as `None` and `()` are. Use a dedicated enum instead.
/// - A flattened `Option` decodes as `None` if it contains a type that serde cannot read there, such as a 128-bit integer or an
///   IP address.
/// - An untagged enum decodes as the first variant that matches, and a skipped field as its default.
/// - In CBOR only, a number in a `serde_json::Value` decodes as a map if the writer enabled that crate's `arbitrary_precision`
///   feature and the reader did not.
///
/// Akka: `akka-serialization-jackson`, binding `jackson-cbor`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cbor;

/// JSON through serde.
///
/// JSON has no byte strings, non-string map keys or non-finite floats. NaN and infinity are written as `null`: the value is
/// rejected if that cannot be decoded, and inside `Some` they decode as `None`. The caveats listed for [`Cbor`] apply too.
///
/// Akka: `akka-serialization-jackson`, binding `jackson-json`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Json;

/// Protobuf through prost 0.14.
///
/// A message of another type often decodes without an error, so wrap this in [`Versioned`]. A float field that is not `optional`
/// decodes `-0.0` as `0.0`.
///
/// Akka: `akka.remote.serialization.ProtobufSerializer`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Prost;

impl Cbor {
    /// The serializer id of CBOR payloads. It is persisted and must never be reused.
    pub const SERIALIZER_ID: i32 = 4201;
}

impl Json {
    /// The serializer id of JSON payloads. It is persisted and must never be reused.
    pub const SERIALIZER_ID: i32 = 4202;
}

impl Prost {
    /// The serializer id of protobuf payloads. It is persisted and must never be reused.
    pub const SERIALIZER_ID: i32 = 4203;
}

impl<T: Serialize + DeserializeOwned> Encoding<T> for Cbor {
    fn serializer_id(&self) -> i32 {
        Self::SERIALIZER_ID
    }

    fn write(&self, value: &T) -> Result<Bytes, Refusal> {
        let mut bytes = Vec::with_capacity(SCRATCH_BYTES);
        ciborium::into_writer(value, &mut bytes)?;
        Ok(if bytes.len() > SCRATCH_BYTES { bytes.into() } else { Bytes::copy_from_slice(&bytes) })
    }

    fn read(&self, mut bytes: &[u8]) -> Result<T, Refusal> {
        // Without a buffer, the decoder zeroes 4 KiB for strings. No string is longer than the value that contains it.
        let value = if bytes.len() <= SCRATCH_BYTES {
            ciborium::de::from_reader_with_buffer(&mut bytes, &mut [0; SCRATCH_BYTES])?
        } else {
            ciborium::from_reader(&mut bytes)?
        };
        if bytes.is_empty() { Ok(value) } else { Err(format!("{} trailing bytes after the value", bytes.len()).into()) }
    }
}

impl<T: Serialize + DeserializeOwned> Encoding<T> for Json {
    fn serializer_id(&self) -> i32 {
        Self::SERIALIZER_ID
    }

    fn write(&self, value: &T) -> Result<Bytes, Refusal> {
        Ok(serde_json::to_vec(value)?.into())
    }

    fn read(&self, bytes: &[u8]) -> Result<T, Refusal> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

impl<T: prost::Message + Default> Encoding<T> for Prost {
    fn serializer_id(&self) -> i32 {
        Self::SERIALIZER_ID
    }

    fn write(&self, value: &T) -> Result<Bytes, Refusal> {
        Ok(value.encode_to_vec().into())
    }

    fn read(&self, bytes: &[u8]) -> Result<T, Refusal> {
        Ok(T::decode(bytes)?)
    }
}

impl Cbor {
    /// Version 1 of a named CBOR type. Also reads payloads that were stored without a manifest.
    pub(crate) fn named<T: Serialize + DeserializeOwned + 'static>(name: &str) -> Versioned<T, Self> {
        Versioned::new(name, Self).also_reads("", Self, Ok)
    }
}

/// A blanket implementation for all encodings would conflict with the one for [`Versioned`].
macro_rules! bare_codec {
    ($($encoding:ty),*) => {$(
        impl<T> Codec<T> for $encoding
        where
            $encoding: Encoding<T>,
        {
            fn encode(&self, value: &T) -> Result<Payload, FormatError> {
                encode_as(self, String::new(), value)
            }

            fn decode(&self, payload: &Payload) -> Result<T, FormatError> {
                if !payload.manifest.is_empty() {
                    return Err(FormatError::about(payload, "the payload has a manifest, but this codec expects none"));
                }
                decode_as(self, payload)
            }
        }
    )*};
}

bare_codec!(Cbor, Json, Prost);

/// Encodes a value and verifies that it decodes. That can fail: decoders have lower nesting limits than encoders, serde_json
/// writes NaN as `null`, and serde reads tagged and flattened types through a buffer without 128-bit integers.
fn encode_as<T>(encoding: &impl Encoding<T>, manifest: String, value: &T) -> Result<Payload, FormatError> {
    let serializer_id = encoding.serializer_id();
    match encoding.write(value).and_then(|bytes| encoding.read(&bytes).map(|_| bytes)) {
        Ok(bytes) => Ok(Payload { serializer_id, manifest, bytes }),
        Err(refusal) => Err(FormatError::under(serializer_id, manifest, &refusal.to_string())),
    }
}

/// Decodes a payload whose manifest has already been checked.
fn decode_as<T>(encoding: &impl Encoding<T>, payload: &Payload) -> Result<T, FormatError> {
    decode_under(encoding.serializer_id(), encoding, payload)
}

/// Like `decode_as`, with an explicit serializer id for the encoding.
fn decode_under<T>(known: i32, encoding: &impl Encoding<T>, payload: &Payload) -> Result<T, FormatError> {
    if payload.serializer_id != known {
        return Err(FormatError::about(payload, format!("serializer id mismatch: this codec reads {known}")));
    }
    encoding.read(&payload.bytes).map_err(|refusal| FormatError::about(payload, refusal.to_string()))
}

#[cfg(test)]
mod tests;
