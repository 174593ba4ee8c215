//! Schema evolution: each payload names its type and version, and old versions are upcast on read.

use cairn_client::Payload;

use super::{Encoding, decode_as, decode_under, encode_as};
use crate::format::{Codec, FormatError, Refusal};

/// Separates name and version in a manifest. Part of the stored format.
const SEPARATOR: char = '#';

type Read<T> = Box<dyn Fn(&Payload) -> Result<T, FormatError> + Send + Sync>;

/// A codec that writes the latest version of a type and reads all earlier versions.
///
/// The manifest is `name#version`. An unknown version is an error, so during a rolling upgrade an old program cannot misread the
/// payloads of a new one.
///
/// ```
/// use cairn_actor::codec::{Cbor, Versioned};
/// use cairn_actor::format::Codec;
/// # use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct DepositedV1 { cents: u64 }
///
/// #[derive(Debug, PartialEq, Serialize, Deserialize)]
/// struct Deposited { cents: u64, currency: String }
///
/// # fn main() -> Result<(), cairn_actor::format::FormatError> {
/// // A year ago.
/// let stored = Versioned::new("deposited", Cbor).encode(&DepositedV1 { cents: 5 })?;
/// assert_eq!(stored.manifest, "deposited#1");
///
/// // Today.
/// let codec = Versioned::new("deposited", Cbor)
///     .then(|old: DepositedV1| Ok(Deposited { cents: old.cents, currency: "EUR".to_owned() }));
/// assert_eq!(codec.decode(&stored)?, Deposited { cents: 5, currency: "EUR".to_owned() });
/// # Ok(()) }
/// ```
///
/// Akka: `SerializerWithStringManifest`; `JacksonMigration` (`currentVersion`, `transform`).
#[derive(derive_more::Debug)]
#[debug("Versioned {{ name: {name:?}, version: {version:?}, .. }}")]
pub struct Versioned<T, E> {
    name: String,
    version: u32,
    encoding: E,
    /// Readers by manifest. The latest version is last.
    readers: Vec<(String, Read<T>)>,
}

impl<T: 'static, E: Encoding<T> + Clone> Versioned<T, E> {
    /// Creates a codec for version 1 of a type. The name is stored in every payload and must stay stable.
    #[must_use]
    pub fn new(name: impl Into<String>, encoding: E) -> Self {
        Self::starting_at(1, name, encoding)
    }

    /// Creates a codec that starts at a later version. Use it once no older versions remain in the store.
    #[must_use]
    pub fn starting_at(version: u32, name: impl Into<String>, encoding: E) -> Self {
        Self::extended(version, name.into(), encoding, Vec::new())
    }

    /// Adds the next version, with the same encoding. `upcast` converts a value of the previous version.
    #[must_use]
    pub fn then<New: 'static>(
        self,
        upcast: impl Fn(T) -> Result<New, Refusal> + Clone + Send + Sync + 'static,
    ) -> Versioned<New, E>
    where
        E: Encoding<New>,
    {
        let encoding = self.encoding.clone();
        self.then_in(encoding, upcast)
    }

    /// Adds the next version, with a different encoding. `upcast` converts a value of the previous version.
    #[must_use]
    pub fn then_in<New: 'static, F: Encoding<New> + Clone>(
        self,
        encoding: F,
        upcast: impl Fn(T) -> Result<New, Refusal> + Clone + Send + Sync + 'static,
    ) -> Versioned<New, F> {
        let readers = self.readers.into_iter().map(|(manifest, read)| (manifest, converted(read, upcast.clone()))).collect();
        Versioned::extended(self.version + 1, self.name, encoding, readers)
    }

    /// Also reads payloads with another manifest, such as those written before the type had a name, or under a former name.
    ///
    /// # Panics
    /// If the manifest already has a reader.
    #[must_use]
    pub fn also_reads<Old: 'static>(
        self,
        manifest: impl Into<String>,
        codec: impl Codec<Old>,
        convert: impl Fn(Old) -> Result<T, Refusal> + Send + Sync + 'static,
    ) -> Self {
        self.with_reader(manifest.into(), converted(Box::new(move |payload| codec.decode(payload)), convert))
    }

    /// Also reads payloads that another program stored under its own serializer id and manifest, in a compatible `encoding`.
    ///
    /// # Panics
    /// If the manifest already has a reader.
    #[must_use]
    pub fn also_reads_foreign<Old: 'static>(
        self,
        serializer_id: i32,
        manifest: impl Into<String>,
        encoding: impl Encoding<Old>,
        convert: impl Fn(Old) -> Result<T, Refusal> + Send + Sync + 'static,
    ) -> Self {
        let read = Box::new(move |payload: &Payload| decode_under(serializer_id, &encoding, payload));
        self.with_reader(manifest.into(), converted(read, convert))
    }

    fn with_reader(mut self, manifest: String, read: Read<T>) -> Self {
        assert!(self.reader(&manifest).is_none(), "manifest {manifest:?} already has a reader");
        self.readers.insert(0, (manifest, read));
        self
    }

    fn extended(version: u32, name: String, encoding: E, mut readers: Vec<(String, Read<T>)>) -> Self {
        let own = encoding.clone();
        readers.push((manifest(&name, version), Box::new(move |payload| decode_as(&own, payload))));
        Self { name, version, encoding, readers }
    }
}

impl<T, E> Versioned<T, E> {
    /// Returns the version that this codec writes.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Searches from the latest version, which most payloads have.
    fn reader(&self, manifest: &str) -> Option<&Read<T>> {
        self.readers.iter().rev().find(|(known, _)| known == manifest).map(|(_, read)| read)
    }

    fn unknown(&self, payload: &Payload) -> FormatError {
        let newer = payload
            .manifest
            .rsplit_once(SEPARATOR)
            .filter(|(name, _)| *name == self.name)
            .and_then(|(_, version)| version.parse().ok())
            .filter(|version: &u32| *version > self.version);
        let message = match newer {
            Some(version) => {
                format!("version {version} of {} is newer than the latest supported version, {}", self.name, self.version)
            }
            None => format!("unknown manifest: not a supported version of {}", self.name),
        };
        FormatError::about(payload, message)
    }
}

impl<T: 'static, E: Encoding<T>> Codec<T> for Versioned<T, E> {
    fn encode(&self, value: &T) -> Result<Payload, FormatError> {
        let (manifest, _) = self.readers.last().expect("the current version has a reader");
        encode_as(&self.encoding, manifest.clone(), value)
    }

    fn decode(&self, payload: &Payload) -> Result<T, FormatError> {
        match self.reader(&payload.manifest) {
            Some(read) => read(payload),
            None => Err(self.unknown(payload)),
        }
    }
}

fn manifest(name: &str, version: u32) -> String {
    format!("{name}{SEPARATOR}{version}")
}

fn converted<Old: 'static, New>(
    read: Read<Old>,
    convert: impl Fn(Old) -> Result<New, Refusal> + Send + Sync + 'static,
) -> Read<New> {
    Box::new(move |payload| convert(read(payload)?).map_err(|refusal| FormatError::about(payload, format!("upcast: {refusal}"))))
}
