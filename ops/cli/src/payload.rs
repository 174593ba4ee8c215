//! Reads and shows the bytes of an event or a snapshot. The field names are a stable interface.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cairn_node::internals::{payload::Decoded, payload::decode, payload::gunzip, payload::indent};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::exit::ExitError;

/// Gzip is decompressed up to the larger of this size and [`GZIP_RATIO_MAX`] times its own, so that memory follows the input.
const GUNZIPPED_BYTES_MAX: usize = 1024 * 1024;
const GZIP_RATIO_MAX: usize = 64;

/// Serialized bytes, and their value if they are JSON, CBOR or compressed text.
#[derive(Clone, Debug, Serialize)]
pub struct Content {
    #[serde(flatten)]
    data: Data,
    /// `json`, `cbor`, `text` or `binary`.
    pub format: &'static str,
    /// `gzip` if `format` and `decoded` describe the decompressed bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    compression: Option<&'static str>,
    #[serde(skip_serializing_if = "is_absent_or_unportable")]
    decoded: Option<Box<RawValue>>,
}

/// The exact bytes: as text if they are valid UTF-8, and as base64 otherwise.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Data {
    Text(String),
    Base64(String),
}

impl Content {
    /// Decodes a whole payload.
    pub fn of(serializer_id: i32, bytes: &[u8]) -> Self {
        let data = match std::str::from_utf8(bytes) {
            Ok(text) => Data::Text(text.to_owned()),
            Err(_) => Data::Base64(BASE64_STANDARD.encode(bytes)),
        };
        let gunzipped = gunzip(bytes, GUNZIPPED_BYTES_MAX.max(GZIP_RATIO_MAX * bytes.len())).filter(|found| found.is_whole);
        let value = decode(serializer_id, gunzipped.as_ref().map_or(bytes, |found| &found.bytes));
        let decoded = match &value {
            Decoded::Text(text) if gunzipped.is_some() => serde_json::value::to_raw_value(text).ok(),
            value => value.json().and_then(|json| RawValue::from_string(json.to_owned()).ok()),
        };
        Self { data, format: value.format(), compression: gunzipped.is_some().then_some("gzip"), decoded }
    }

    /// The most readable form. Control characters are left for `output` to escape.
    pub fn text(&self) -> String {
        match (&self.decoded, &self.data) {
            (Some(json), _) => json.get().to_owned(),
            (None, Data::Text(text)) => text.clone(),
            (None, Data::Base64(text)) => format!("base64:{text}"),
        }
    }

    /// Like [`Self::text`], with a value spread over indented lines.
    pub fn lines(&self) -> Vec<String> {
        let text = self.decoded.as_ref().map_or_else(|| self.text(), |json| indent(json.get()));
        text.lines().map(str::to_owned).collect()
    }
}

/// Reads a file, or standard input for `-`. Stops at the size limit of a `kind` of payload, because the input may be endless.
///
/// # Errors
/// If it cannot be read, or is too large.
pub fn read_file(file: &Path, bytes_max: u64, kind: &str) -> Result<Vec<u8>, ExitError> {
    let failed = |error| ExitError::input(format!("read {}: {error}", file.display()));
    let input: Box<dyn Read> =
        if file == Path::new("-") { Box::new(std::io::stdin()) } else { Box::new(File::open(file).map_err(failed)?) };
    let mut bytes = Vec::new();
    if input.take(bytes_max + 1).read_to_end(&mut bytes).map_err(failed)? as u64 > bytes_max {
        return Err(ExitError::input(format!("{} exceeds the {kind} size limit of {bytes_max} bytes", file.display())));
    }
    Ok(bytes)
}

/// Strict parsers refuse `1e999` and half a surrogate pair. One such payload must not make the whole output unreadable for them.
fn is_absent_or_unportable(decoded: &Option<Box<RawValue>>) -> bool {
    decoded.as_ref().is_none_or(|json| serde_json::from_str::<serde_json::Value>(json.get()).is_err())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoded_value_is_exact_or_omitted() {
        let json = |bytes: &[u8]| serde_json::to_string(&Content::of(0, bytes)).expect("it serializes");
        let large = "123456789012345678901234567890";
        assert_eq!(json(large.as_bytes()), format!(r#"{{"text":"{large}","format":"json","decoded":{large}}}"#));
        for text in ["[1e999]", r#""\ud800""#] {
            let shown: serde_json::Value = serde_json::from_str(&json(text.as_bytes())).expect("the output is portable");
            assert_eq!((shown["text"].as_str(), shown.get("decoded")), (Some(text), None));
        }
    }
}
