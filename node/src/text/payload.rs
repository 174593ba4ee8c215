//! Makes payloads readable, for the web console and the command line.
//!
//! A node does not know the application's serializers, so the format is recognized from the bytes. JSON is kept as text, which
//! preserves the order of fields and the digits of large numbers. Input of any content is safe: depth and size are bounded.

use std::fmt::Write;
use std::io::Read;

use ciborium::Value;
use flate2::bufread::MultiGzDecoder;
use serde::de::IgnoredAny;

/// The deepest nesting that is decoded.
pub const DEPTH_MAX: usize = 64;
/// The largest CBOR value that is decoded. Decoding takes up to about 64 times as much memory.
pub const CBOR_BYTES_MAX: usize = 1024 * 1024;

/// The serializer id of `cairn_actor`'s CBOR codec.
const CBOR_SERIALIZER_ID: i32 = 4201;

/// The readable form of a payload.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decoded<'a> {
    /// JSON, on one line. Only quotes, backslashes and characters that control the display are escaped.
    Json(String),
    /// CBOR, converted to JSON of the same form. Byte strings become `"0x…"`, keys and non-finite numbers become strings, and
    /// tags are dropped.
    Cbor(String),
    /// UTF-8 without control characters other than tabs and line ends.
    Text(&'a str),
    /// Anything else, including CBOR beyond [`DEPTH_MAX`] or [`CBOR_BYTES_MAX`].
    Binary(&'a [u8]),
}

impl Decoded<'_> {
    /// The value as JSON text, if it is JSON or CBOR.
    #[must_use]
    pub fn json(&self) -> Option<&str> {
        match self {
            Self::Json(json) | Self::Cbor(json) => Some(json),
            Self::Text(_) | Self::Binary(_) => None,
        }
    }

    /// `json`, `cbor`, `text` or `binary`.
    #[must_use]
    pub fn format(&self) -> &'static str {
        match self {
            Self::Json(_) => "json",
            Self::Cbor(_) => "cbor",
            Self::Text(_) => "text",
            Self::Binary(_) => "binary",
        }
    }
}

/// Recognizes and decodes a whole payload.
///
/// ```
/// use cairn_node::internals::payload::decode;
///
/// assert_eq!(decode(0, b"\xa1\x65cents\x18\x2a").json(), Some(r#"{"cents":42}"#));
/// ```
#[must_use]
pub fn decode(serializer_id: i32, bytes: &[u8]) -> Decoded<'_> {
    // Short texts are often valid CBOR scalars. No text starts like an array, a map or CBOR's magic number.
    let may_be_cbor = serializer_id == CBOR_SERIALIZER_ID || matches!(bytes, [0x80..=0xbf, ..] | [0xd9, 0xd9, 0xf7, ..]);
    if may_be_cbor && let Some(json) = cbor_to_json(bytes) {
        return Decoded::Cbor(json);
    }
    let Ok(text) = std::str::from_utf8(bytes) else { return Decoded::Binary(bytes) };
    match serde_json::from_str::<IgnoredAny>(text).ok().and_then(|_| lay_out(text, false)) {
        Some(json) => Decoded::Json(json),
        None if is_printable(text) => Decoded::Text(text),
        None => Decoded::Binary(bytes),
    }
}

/// What [`gunzip`] found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gunzipped {
    /// The contents, or their start.
    pub bytes: Vec<u8>,
    /// Whether the stream ended within the limit, with the right checksum.
    pub is_whole: bool,
}

/// Decompresses up to `bytes_max` bytes of gzip, in which Pekko's serializers store large values. Returns `None` for other data.
#[must_use]
pub fn gunzip(compressed: &[u8], bytes_max: usize) -> Option<Gunzipped> {
    if !compressed.starts_with(b"\x1f\x8b") {
        return None;
    }
    let mut bytes = Vec::new();
    let read = MultiGzDecoder::new(compressed).take((bytes_max as u64).saturating_add(1)).read_to_end(&mut bytes);
    let is_whole = read.is_ok() && bytes.len() <= bytes_max;
    bytes.truncate(bytes_max);
    (is_whole || !bytes.is_empty()).then_some(Gunzipped { bytes, is_whole })
}

/// Spreads [decoded JSON](Decoded::json) over indented lines.
#[must_use]
pub fn indent(json: &str) -> String {
    lay_out(json, true).unwrap_or_else(|| json.to_owned())
}

pub(crate) fn is_printable(text: &str) -> bool {
    !text.contains(|c: char| c.is_control() && !matches!(c, '\t' | '\n' | '\r'))
}

/// Whether a character would act on the text around it: controls, line separators, and overrides of the writing direction.
fn controls_display(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// The character of the escape sequence that follows a backslash, and the text after it. `None` if it must stay escaped.
fn unescape(text: &str) -> Option<(char, &str)> {
    fn unit(text: &str) -> Option<(u16, &str)> {
        let (digits, rest) = text.strip_prefix('u')?.split_at_checked(4)?;
        Some((u16::from_str_radix(digits, 16).ok()?, rest))
    }
    if let Some(rest) = text.strip_prefix('/') {
        return Some(('/', rest));
    }
    let (first, rest) = unit(text)?;
    let (c, rest) = match char::from_u32(first.into()) {
        Some(c) => (c, rest),
        None => {
            let (second, rest) = unit(rest.strip_prefix('\\')?)?;
            (char::decode_utf16([first, second]).next()?.ok()?, rest)
        }
    };
    (!controls_display(c) && !matches!(c, '"' | '\\')).then_some((c, rest))
}

/// Replaces the white space between the tokens of valid JSON, and needless escapes. Returns `None` beyond [`DEPTH_MAX`].
fn lay_out(json: &str, indents: bool) -> Option<String> {
    let mut out = String::with_capacity(json.len());
    let break_line = |out: &mut String, depth: usize| {
        if indents {
            out.push('\n');
            out.extend(std::iter::repeat_n("  ", depth));
        }
    };
    let (mut depth, mut is_in_string, mut is_escaped, mut previous) = (0_usize, false, false, ' ');
    let mut characters = json.chars();
    while let Some(c) = characters.next() {
        if is_in_string {
            if c == '\\'
                && !is_escaped
                && let Some((plain, rest)) = unescape(characters.as_str())
            {
                out.push(plain);
                characters = rest.chars();
                continue;
            }
            is_in_string = is_escaped || c != '"';
            is_escaped = !is_escaped && c == '\\';
            match controls_display(c) {
                true => write!(out, "\\u{:04x}", u32::from(c)).ok()?,
                false => out.push(c),
            }
            continue;
        }
        if c.is_ascii_whitespace() {
            continue;
        }
        let closes = matches!(c, '}' | ']');
        depth = depth.saturating_sub(closes.into());
        // An empty object or array stays on its line.
        if closes != matches!(previous, '{' | '[' | ',') {
            break_line(&mut out, depth);
        }
        out.push(c);
        match c {
            '{' | '[' if depth == DEPTH_MAX => return None,
            '{' | '[' => depth += 1,
            ':' if indents => out.push(' '),
            '"' => is_in_string = true,
            _ => {}
        }
        previous = c;
    }
    Some(out)
}

fn cbor_to_json(mut bytes: &[u8]) -> Option<String> {
    if bytes.len() > CBOR_BYTES_MAX {
        return None;
    }
    let value: Value = ciborium::de::from_reader_with_recursion_limit(&mut bytes, DEPTH_MAX).ok()?;
    if !bytes.is_empty() {
        return None;
    }
    let mut json = String::new();
    write_json(&value, false, &mut json)?;
    lay_out(&json, false)
}

fn write_json(value: &Value, is_in_key: bool, out: &mut String) -> Option<()> {
    match value {
        Value::Null => out.push_str("null"),
        Value::Bool(value) => write!(out, "{value}").ok()?,
        Value::Integer(value) => write!(out, "{}", i128::from(*value)).ok()?,
        Value::Float(value) if value.is_finite() => write!(out, "{value:?}").ok()?,
        Value::Float(value) => write!(out, "\"{value}\"").ok()?,
        Value::Text(text) => out.push_str(&serde_json::to_string(text).ok()?),
        Value::Bytes(bytes) => {
            out.push_str("\"0x");
            bytes.iter().try_for_each(|byte| write!(out, "{byte:02x}")).ok()?;
            out.push('"');
        }
        Value::Tag(tag, tagged) => match big_integer(*tag, tagged) {
            Some(digits) => out.push_str(&digits),
            None => write_json(tagged, is_in_key, out)?,
        },
        Value::Array(items) => {
            out.push('[');
            for (index, item) in items.iter().enumerate() {
                out.extend((index > 0).then_some(','));
                write_json(item, is_in_key, out)?;
            }
            out.push(']');
        }
        Value::Map(entries) => {
            out.push('{');
            for (index, (key, value)) in entries.iter().enumerate() {
                out.extend((index > 0).then_some(','));
                write_key(key, is_in_key, out)?;
                out.push(':');
                write_json(value, is_in_key, out)?;
            }
            out.push('}');
        }
        _ => return None,
    }
    Some(())
}

fn write_key(key: &Value, is_in_key: bool, out: &mut String) -> Option<()> {
    let mut json = String::new();
    write_json(key, true, &mut json)?;
    // Within a key it is left unquoted, because each level of quoting would double the backslashes.
    out.push_str(&if is_in_key || json.starts_with('"') { json } else { serde_json::to_string(&json).ok()? });
    Some(())
}

/// The digits of a bignum of up to 128 bits, which is how serde writes `u128` and `i128`.
fn big_integer(tag: u64, tagged: &Value) -> Option<String> {
    let bytes = tagged.as_bytes().filter(|bytes| bytes.len() <= size_of::<u128>())?;
    let magnitude = bytes.iter().fold(0_u128, |number, byte| (number << 8) | u128::from(*byte));
    match tag {
        2 => Some(magnitude.to_string()),
        3 => Some(format!("-{}", magnitude.checked_add(1)?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use ciborium::cbor;

    use super::*;

    fn encoded(value: &impl serde::Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        ciborium::into_writer(value, &mut bytes).expect("it is in memory");
        bytes
    }

    #[test]
    fn json_keeps_its_field_order_and_digits() {
        let json = "{ \"z\": [1.50, 123456789012345678901234567890],\n \"a\": \"x \\\" {\\\\\", \"c\": \"\u{9b}\", \"e\": {} }";
        let compact = r#"{"z":[1.50,123456789012345678901234567890],"a":"x \" {\\","c":"\u009b","e":{}}"#;
        assert_eq!(decode(0, json.as_bytes()), Decoded::Json(compact.to_owned()));
        assert_eq!(indent(r#"{"a":[1,[]],"b":"{,:"}"#), "{\n  \"a\": [\n    1,\n    []\n  ],\n  \"b\": \"{,:\"\n}");
    }

    #[test]
    fn only_needless_escapes_are_replaced() {
        assert_eq!(decode(0, br#"{"caf\u00E9":"\ud83e\udea8 a\/b"}"#).json(), Some(r#"{"café":"🪨 a/b"}"#));
        for kept in [r#""\\u00e9 \u0022 \u005c \n \u001b \u009b \u202e""#, r#""\ud800 \udc00\ud800 \ud800\n""#] {
            assert_eq!(decode(0, kept.as_bytes()).json(), Some(kept));
        }
        assert_eq!(decode(0, "\"\u{202e}\"".as_bytes()).json(), Some(r#""\u202e""#));
        assert_eq!(indent(r#""cut \u00"#), r#""cut \u00"#);
    }

    #[test]
    fn gzip_is_whole_only_if_it_is_intact_and_within_the_limit() {
        let mut gzip = Vec::new();
        flate2::bufread::GzEncoder::new(&[7; 1000][..], flate2::Compression::fast())
            .read_to_end(&mut gzip)
            .expect("is in memory");
        let found = |bytes: &[u8], bytes_max| gunzip(bytes, bytes_max).map(|found| (found.bytes.len(), found.is_whole));
        assert_eq!([found(&gzip, 1000), found(&gzip, 999)], [Some((1000, true)), Some((999, false))]);
        assert_eq!(found(&gzip[..gzip.len() - 1], 2000), Some((1000, false)));
        assert_eq!([found(b"{}", 9), found(b"\x1f\x8bnot gzip at all", 9)], [None, None]);
    }

    #[test]
    fn cbor_becomes_valid_json() {
        let value = cbor!({
            "z" => [true, null, -1, 2.0, f64::NAN, u128::MAX, i128::MIN],
            7 => Value::Bytes(vec![0, 255]),
            [1, "a"] => Value::Tag(0, Box::new("2026\n".into())),
        });
        let (max, min) = (u128::MAX, i128::MIN);
        let json = format!(r#"{{"z":[true,null,-1,2.0,"NaN",{max},{min}],"7":"0x00ff","[1,\"a\"]":"2026\n"}}"#);
        assert_eq!(decode(0, &encoded(&value.expect("is valid"))), Decoded::Cbor(json.clone()));
        serde_json::from_str::<IgnoredAny>(&json).expect("is valid");
        // Jackson writes maps of indefinite length.
        assert_eq!(decode(33, b"\xbf\x61a\x01\xff").json(), Some(r#"{"a":1}"#));
    }

    #[test]
    fn cbor_scalar_is_recognized_only_by_its_serializer_id() {
        assert_eq!(decode(0, b"fOpened"), Decoded::Text("fOpened"));
        assert_eq!(decode(CBOR_SERIALIZER_ID, b"fOpened").json(), Some("\"Opened\""));
    }

    #[test]
    fn everything_else_is_text_or_binary() {
        for text in ["", "Zoë\r\n\t", "{\"cut\":"] {
            assert_eq!(decode(0, text.as_bytes()), Decoded::Text(text));
        }
        let huge_length = b"\x9b\x7f\xff\xff\xff\xff\xff\xff\xff";
        for bytes in [&b"\x08\x01"[..], b"\x1b[2J", b"\xff", b"\x82\x01", b"\x81\x01\x01", huge_length] {
            assert_eq!(decode(0, bytes), Decoded::Binary(bytes));
        }
    }

    #[test]
    fn depth_and_size_are_bounded() {
        for (depth, formats) in
            [(DEPTH_MAX, ["json", "cbor"]), (DEPTH_MAX + 1, ["text", "binary"]), (100_000, ["text", "binary"])]
        {
            let json = format!("{}1{}", "[".repeat(depth), "]".repeat(depth));
            let cbor = [vec![0x81; depth], vec![1]].concat();
            assert_eq!([decode(0, json.as_bytes()).format(), decode(0, &cbor).format()], formats, "{depth}");
        }
        assert_eq!(decode(0, &encoded(&vec!["x".repeat(CBOR_BYTES_MAX)])).format(), "binary");
        let keys_in_keys = [vec![0xa1; DEPTH_MAX], b"\x61\"".to_vec(), vec![1; DEPTH_MAX]].concat();
        assert!(decode(0, &keys_in_keys).json().expect("is CBOR").len() < 8 * keys_in_keys.len());
    }
}
