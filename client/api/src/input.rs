//! Bounded input: the one reader of small files (settings, certificates, tokens and secrets), and quoting for errors.
//!
//! A path may name a device or a data file by mistake, and may even be the secret that its file should hold.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};

/// The limit for a file that has no smaller one, in bytes.
pub const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// This many hex digits in a row are a token or a secret.
const SECRET_DIGITS_MIN: usize = 32;

/// Reads a whole text file or pipe. Removes a byte order mark, and converts to UTF-8 if it marks UTF-16. This blocks.
///
/// Other bytes stay as they are, because the comments of a PEM file may have any encoding. [`text`] checks them.
///
/// # Errors
/// If it is unreadable, longer than `bytes_max`, invalid UTF-16, or ASCII with a zero byte.
pub fn read_file(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(bytes_max + 1).read_to_end(&mut bytes)? as u64 > bytes_max {
        return Err(io::Error::other(format!("it is longer than {bytes_max} bytes; is it the right file?")));
    }
    let (encoding, start) = Encoding::for_bom(&bytes).unwrap_or((UTF_8, 0));
    bytes.drain(..start);
    if encoding != UTF_8 {
        let decoded = encoding.decode_without_bom_handling_and_without_replacement(&bytes);
        bytes = decoded.ok_or_else(|| io::Error::other("it is not valid UTF-16; save the file as UTF-8"))?.into_owned().into();
    }
    // A PEM file or a token in UTF-16 without a byte order mark is ASCII with zero bytes.
    if bytes.is_ascii() {
        text(&bytes)?;
    }
    Ok(bytes)
}

/// The contents of a file as text.
///
/// # Errors
/// If they are not UTF-8 text.
pub fn text(bytes: &[u8]) -> io::Result<&str> {
    let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    // UTF-16, UTF-32 and binary files can be valid UTF-8.
    let text = valid.split('\0').next().unwrap_or(valid);
    if text.len() == bytes.len() {
        return Ok(text);
    }
    Err(io::Error::other(format!("line {} is not UTF-8 text; save the file as UTF-8", text.split('\n').count())))
}

/// A path for an error message. Hides a key, a token or a secret that was given in place of its file.
#[must_use]
pub fn shown(path: &Path) -> String {
    let text = path.to_string_lossy();
    let name = text.rsplit('/').next().unwrap_or_default();
    let is_hex = name.split(|c: char| !c.is_ascii_hexdigit()).any(|digits| digits.len() >= SECRET_DIGITS_MIN);
    let is_secret = (is_hex || text.trim_end().ends_with('=') || text.contains("PRIVATE KEY")) && !path.exists();
    if is_secret { "(hidden: this looks like a secret, but a path is expected)".to_owned() } else { text.into_owned() }
}

/// Shortens `text` to about `bytes_max` by leaving out its middle, because an error ends with the remedy.
#[must_use]
pub fn brief(text: &str, bytes_max: usize) -> Cow<'_, str> {
    if text.len() <= bytes_max {
        return text.into();
    }
    let boundary = |at: usize| (0..=at).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
    let (start, end) = (boundary(bytes_max / 2), boundary(text.len() - bytes_max / 2));
    format!("{}[{} bytes omitted]{}", &text[..start], end - start, &text[end..]).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> io::Result<String> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(file.path(), bytes)?;
        text(&read_file(file.path(), 64)?).map(str::to_owned)
    }

    #[test]
    fn every_encoding_gives_the_same_text() {
        const TEXT: &str = "name = 'Zoë 🪨'\r\n";
        let marked = format!("\u{feff}{TEXT}");
        let utf16 = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect::<Vec<_>>();
        for bytes in [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), marked.clone().into_bytes(), TEXT.into()] {
            assert_eq!(read(&bytes).expect("it is valid"), TEXT);
        }
        assert_eq!(read(b"").expect("it is empty"), "");
    }

    #[test]
    fn other_files_are_refused_with_the_reason() {
        for (bytes, expected) in [
            (&b"a\nZo\xeb\n"[..], "line 2 is not UTF-8"),
            (b"\xff\xfea\0b", "not valid UTF-16"),
            (b"\xff\xfea\0\x3e\xd8", "not valid UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0", "line 1 is not UTF-8"),
            (b"a\0b\0", "save the file as UTF-8"),
            (b"\0a\0\xeb", "save the file as UTF-8"),
            (&[b'a'; 65], "longer than 64 bytes"),
        ] {
            let error = read(bytes).expect_err(expected).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn long_text_keeps_both_ends() {
        assert_eq!(brief("short", 5), "short");
        assert_eq!(brief(&format!("ab{}yz", "é".repeat(50)), 6), "ab[98 bytes omitted]éyz");
    }
}
