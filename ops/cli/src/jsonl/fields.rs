//! Reads the fields of event and snapshot records as other programs write them.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::de::{Error, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::format::LineError;
use crate::output::one_line;

/// Longest value that an error quotes, in characters.
const QUOTED_MAX: usize = 40;

/// An integer that may be written as text or with a zero fraction. It never passes through a float.
#[derive(Clone, Copy, Serialize)]
#[serde(transparent)]
pub struct Integer<T>(pub T);

impl<'de, T: FromStr> Deserialize<'de> for Integer<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = <&RawValue>::deserialize(deserializer)?.get();
        whole(json).map(Self).map_err(|remedy| D::Error::custom(format_args!("found {json:.QUOTED_MAX$}, but {remedy}")))
    }
}

fn whole<T: FromStr>(json: &str) -> Result<T, &'static str> {
    if let Ok(number) = json.parse() {
        return Ok(number);
    }
    let quoted = json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let text = quoted.map_or(json, str::trim);
    let (integer, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = integer.trim_start_matches(['-', '+']);
    // An exponent is refused too: a spreadsheet that writes 1.38833E+12 has dropped digits.
    if digits.is_empty() || digits.bytes().any(|byte| !byte.is_ascii_digit()) || fraction.bytes().any(|byte| byte != b'0') {
        return Err("expected a whole number in plain digits");
    }
    if quoted.is_some() && fraction.len() == 3 && digits.len() <= 3 {
        return Err("the point may separate thousands; write the number without it");
    }
    integer.parse().map_err(|_| "that is out of range for this field")
}

/// Deserializes `null` like an absent field.
pub fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// Parses a record. An error names the field.
pub fn parse<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, LineError> {
    serde_json::from_str(text).map_err(|error| {
        // Tracking the field takes time, so only this second pass does it.
        let tracked = serde_path_to_error::deserialize::<_, T>(&mut serde_json::Deserializer::from_str(text)).err();
        let field = tracked.filter(|tracked| error.is_data() && tracked.path().iter().len() > 0);
        match (LineError::from(error), field) {
            (LineError::Json { message, line, column }, Some(field)) if !message.starts_with("unknown field") => {
                LineError::Json { message: format!("{}: {message}", one_line(&field.path().to_string())), line, column }
            }
            (error, _) => error,
        }
    })
}

/// What a record is, judging by its field names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// An event of `journal export`.
    Event,
    /// A snapshot of `snapshot export`.
    Snapshot,
}

/// Replaces `error` with advice if the record that should be of the `expected` kind is the output of another command.
pub fn explain(text: &str, expected: Kind, error: LineError) -> LineError {
    let Ok(fields) = serde_json::from_str::<BTreeMap<String, Option<IgnoredAny>>>(text) else { return error };
    let has = |name: &str| fields.get(name).is_some_and(Option::is_some);
    let is_snapshot = has("timestamp") && has("payload");
    LineError::Misplaced(if has("position") && has("stored") {
        "this is the output of `cairn journal read` or `tail`, which cannot be imported; use `cairn journal export`"
    } else if has("save_number") {
        "this is a list of snapshots without their content; use `cairn snapshot export`"
    } else if expected == Kind::Event && is_snapshot {
        "`timestamp` is not a field of an event, whose time is `stored`; if this file holds snapshots, use `cairn snapshot import`"
    } else if expected == Kind::Snapshot && !has("timestamp") && !has("deleted_to") && (has("payload") || has("event")) {
        "missing field `timestamp`; if this file holds events, use `cairn journal import`"
    } else {
        return error;
    })
}

/// Removes the white space between the tokens of valid JSON.
pub fn compact(json: &[u8]) -> Vec<u8> {
    let (mut in_string, mut is_escaped) = (false, false);
    let is_kept = |byte: &u8| {
        in_string ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        in_string || !byte.is_ascii_whitespace()
    };
    json.iter().copied().filter(is_kept).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integer_is_exact_or_refused() {
        for json in ["9007199254740993", "9007199254740993.0", "\"9007199254740993\"", "\" 9007199254740993.000 \""] {
            assert_eq!(whole(json), Ok(9_007_199_254_740_993_u64), "{json}");
        }
        assert_eq!(["-7.000", "\"-7\""].map(whole), [Ok(-7_i32); 2]);
        for json in ["1.5", "1.0000000000000000001", "1.38833E+12", "\"1.000\"", "\"1,000\"", "\"\"", "-1", "true", "null"] {
            whole::<u64>(json).expect_err(json);
        }
        whole::<u64>("18446744073709551616.0").expect_err("it is out of range");
    }
}
