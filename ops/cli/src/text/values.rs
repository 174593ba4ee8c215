//! Parsers for values in flags, settings and files. Each accepts the common spellings, and refuses one that has two meanings.

use std::convert::Infallible;
use std::path::{Path, PathBuf};

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{DecodeError, Engine, alphabet};
use bytesize::ByteSize;
use cairn_node::internals::times;
use clap::builder::{PathBufValueParser, TypedValueParser};

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Decodes base64 with or without padding and line breaks, in the standard or the URL-safe alphabet.
pub fn base64(text: &str) -> Result<Vec<u8>, DecodeError> {
    BASE64.decode(text).or_else(|_| {
        let standard = |byte| match byte {
            b'-' => Some(b'+'),
            b'_' => Some(b'/'),
            b'\r' | b'\n' => None,
            byte => Some(byte),
        };
        BASE64.decode(text.bytes().filter_map(standard).collect::<Vec<_>>())
    })
}

/// Reduces a node's address to `host:port`. It is validated where it is used.
#[expect(clippy::unnecessary_wraps, reason = "clap value parsers must return a Result")]
pub fn address(text: &str) -> Result<String, Infallible> {
    let text = text.trim();
    let address = match text.split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => rest,
        _ => text,
    };
    Ok(address.trim_end_matches('/').to_owned())
}

/// Parses a size with a unit, such as `1 GiB` or `500MB`, to bytes.
pub fn bytes(text: &str) -> Result<u64, String> {
    let text = text.trim();
    match text.parse() {
        // `M` is 1024 * 1024 for Docker and the JVM, and a million for Kubernetes.
        Ok(ByteSize(_)) if !text.ends_with(|last: char| last.is_ascii_digit() || "bBiI".contains(last)) => {
            Err(format!("the unit of {text:?} is ambiguous; write it like \"64 MiB\" (powers of 1024) or \"64 MB\" (of 1000)"))
        }
        Ok(ByteSize(_)) if ["Kb", "Mb", "Gb"].iter().any(|unit| text.ends_with(unit)) => {
            Err(format!("the unit of {text:?} is ambiguous, because it can mean bits; write bytes, like \"64 MB\""))
        }
        Ok(ByteSize(bytes)) if bytes < u64::MAX => Ok(bytes),
        _ => Err(format!("{text:?} is not a size; expected bytes, or a number with a unit such as \"64 MiB\"")),
    }
}

/// Parses a duration with a unit, such as `10s` or `1h 30m`, to milliseconds.
pub fn milliseconds(text: &str) -> Result<u64, String> {
    // No setting is months long, so `M` is minutes.
    let duration = times::duration(&text.to_lowercase()).ok();
    duration
        .filter(|duration| duration.subsec_nanos() % 1_000_000 == 0)
        .and_then(|duration| duration.as_millis().try_into().ok())
        .ok_or_else(|| {
            format!("{text:?} is not a duration; expected whole milliseconds, or a number with a unit such as \"10s\"")
        })
}

/// Replaces a leading `~` with the home directory, which a shell does not do in files, in quotes or after `--flag=`. A path that
/// exists as written is kept.
fn path(text: PathBuf) -> Result<PathBuf, String> {
    if text.exists() { Ok(text) } else { in_home(&text) }
}

/// Replaces a leading `~` with the home directory.
pub fn in_home(path: &Path) -> Result<PathBuf, String> {
    match path.strip_prefix("~") {
        Ok(rest) => std::env::home_dir()
            .filter(|home| home.is_absolute())
            .map(|home| home.join(rest))
            .ok_or_else(|| "the home directory for `~` is unknown; set HOME or write the full path".to_owned()),
        Err(_) if path.as_os_str().as_encoded_bytes().starts_with(b"~") => {
            Err("only `~/` is expanded; write the full path, or begin with `./` if the name starts with `~`".to_owned())
        }
        Err(_) => Ok(path.to_owned()),
    }
}

/// Parses a path in a flag.
pub fn path_parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_is_read_in_its_common_forms() {
        for text in ["+/+/AQ==", "+/+/AQ", "-_-_AQ", "+/+/\r\nAQ==\n"] {
            assert_eq!(base64(text), Ok(vec![0xfb, 0xff, 0xbf, 1]), "{text}");
        }
        for text in ["A", "AQ*", "two words"] {
            base64(text).expect_err(text);
        }
    }

    #[test]
    fn sizes_and_durations_need_a_clear_unit() {
        assert_eq!(["1 GiB", "1.5mib", "64Mi", "2 kB", "7"].map(bytes), [1 << 30, 3 << 19, 64 << 20, 2_000, 7].map(Ok));
        assert!(["512M", "100 Mb"].into_iter().all(|text| bytes(text).is_err_and(|error| error.contains("ambiguous"))));
        for text in ["1,5 GiB", "-1 MB", "10s", "99999 EiB", ""] {
            bytes(text).expect_err(text);
        }
        assert_eq!(["10s", "1h 30m", "1.5 s", "5M", "250ms"].map(milliseconds), [10_000, 5_400_000, 1_500, 300_000, 250].map(Ok));
        for text in ["500us", "1 MiB", "-1s", ""] {
            milliseconds(text).expect_err(text);
        }
    }
}
