//! Converts streamed input to UTF-8. Compression and encoding are recognized by the first bytes, never by the file name.

use std::io::{self, Cursor};

use async_compression::tokio::bufread::GzipDecoder;
use bytes::{Bytes, BytesMut};
use futures::TryStreamExt;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt, BufReader};
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::io::{ReaderStream, StreamReader};

/// The byte order mark in UTF-8.
pub const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Read buffer size in bytes.
const READ_BYTES: usize = 256 * 1024;
/// Number of bytes that identify a format.
const START_BYTES: u64 = 4;

const GZIP: &[u8] = b"\x1f\x8b";
/// The first bytes of formats that are not read, with the remedy.
const UNSUPPORTED: &[(&[u8], &str)] = &[
    (b"PK\x03\x04", "this is a zip archive; extract the file first"),
    (b"\x28\xb5\x2f\xfd", "this is a zstd file; decompress it first"),
    (b"\xfd7zX", "this is an xz file; decompress it first"),
    (b"BZh9", "this is a bzip2 file; decompress it first"),
    (GZIP, "this is a gzip file; decompress it first"),
    (b"\xff\xfe\0\0", "this is UTF-32; save the file as UTF-8"),
    (b"\0\0\xfe\xff", "this is UTF-32; save the file as UTF-8"),
];

/// Decompresses gzip and converts UTF-16 while `input` is read. Other bytes, and byte order marks, are left to the caller.
///
/// # Errors
/// If the first bytes cannot be read or belong to an unsupported format.
pub async fn stream(input: impl AsyncRead + Unpin + 'static) -> io::Result<Box<dyn AsyncBufRead + Unpin>> {
    let (mut start, mut input) = peek(input).await?;
    if start.starts_with(GZIP) {
        let mut decoder = GzipDecoder::new(input);
        decoder.multiple_members(true);
        let explained = ReaderStream::with_capacity(decoder, READ_BYTES).map_err(of_gzip);
        (start, input) = peek(StreamReader::new(explained)).await?;
    }
    Ok(match Utf16::detect(&start)? {
        Some(decoder) => Box::new(StreamReader::new(FramedRead::with_capacity(input, decoder, READ_BYTES))),
        None => input,
    })
}

fn of_gzip(error: io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(_) => error,
        None => invalid(format!("the gzip data is truncated or damaged ({error}); copy or create the file again")),
    }
}

/// Returns the first bytes, and a reader that still starts with them.
async fn peek(mut input: impl AsyncRead + Unpin + 'static) -> io::Result<(Vec<u8>, Box<dyn AsyncBufRead + Unpin>)> {
    let mut start = Vec::new();
    let read = (&mut input).take(START_BYTES).read_to_end(&mut start).await?;
    // After the end of its input, a terminal would wait for more.
    let rest = input.take(if (read as u64) < START_BYTES { 0 } else { u64::MAX });
    Ok((start.clone(), Box::new(BufReader::with_capacity(READ_BYTES, Cursor::new(start).chain(rest)))))
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

/// Converts UTF-16 to UTF-8.
struct Utf16 {
    unit: fn([u8; 2]) -> u16,
}

impl Utf16 {
    /// Returns a decoder if text that begins with `start` is UTF-16.
    fn detect(start: &[u8]) -> io::Result<Option<Self>> {
        if let Some((_, remedy)) = UNSUPPORTED.iter().find(|(first, _)| start.starts_with(first)) {
            return Err(invalid(*remedy));
        }
        Ok(cairn_api::input::utf16_byte_order(start).map(|unit| Self { unit }))
    }
}

impl Decoder for Utf16 {
    type Item = Bytes;
    type Error = io::Error;

    /// Returns the text before an invalid character first, so that the error is reported on the right line.
    fn decode(&mut self, input: &mut BytesMut) -> io::Result<Option<Bytes>> {
        let units = input.as_chunks().0.iter().map(|pair| (self.unit)(*pair));
        let text: String = char::decode_utf16(units).map_while(Result::ok).collect();
        drop(input.split_to(2 * text.chars().map(char::len_utf16).sum::<usize>()));
        match (text.is_empty(), input.len()) {
            (false, _) => Ok(Some(text.into())),
            // A character takes up to four bytes.
            (true, ..4) => Ok(None),
            (true, _) => Err(invalid("invalid UTF-16; save the file as UTF-8")),
        }
    }

    fn decode_eof(&mut self, input: &mut BytesMut) -> io::Result<Option<Bytes>> {
        match self.decode(input)? {
            None if !input.is_empty() => Err(invalid("the UTF-16 text is truncated; copy or create the file again")),
            text => Ok(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use async_compression::tokio::bufread::GzipEncoder;

    use super::*;

    const TEXT: &str = "{\"name\":\"Zoë 🪨\"}\r\n";

    async fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut compressed = Vec::new();
        GzipEncoder::new(bytes).read_to_end(&mut compressed).await.expect("it is in memory");
        compressed
    }

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    /// Reads one byte at a time, like the slowest pipe.
    async fn streamed(bytes: &[u8]) -> io::Result<String> {
        let pieces: Vec<io::Result<Bytes>> = bytes.iter().map(|byte| Ok(vec![*byte].into())).collect();
        let mut text = String::new();
        stream(StreamReader::new(futures::stream::iter(pieces))).await?.read_to_string(&mut text).await?;
        Ok(text.replace(BYTE_ORDER_MARK, ""))
    }

    #[tokio::test]
    async fn every_encoding_gives_the_same_text() {
        for text in [TEXT.to_owned(), format!("{BYTE_ORDER_MARK}{TEXT}")] {
            for bytes in [utf16(&text, u16::to_le_bytes), utf16(&text, u16::to_be_bytes), text.into_bytes()] {
                let members = [gzip(&bytes[..1]).await, gzip(b"").await, gzip(&bytes[1..]).await].concat();
                for form in [&bytes, &gzip(&bytes).await, &members] {
                    assert_eq!(streamed(form).await.expect("it is valid"), TEXT, "{form:?}");
                }
            }
        }
        assert_eq!(streamed(b"").await.expect("it is empty"), "");
    }

    #[tokio::test]
    async fn truncated_or_damaged_gzip_is_an_error() {
        let member = gzip(TEXT.as_bytes()).await;
        let mut both = member.repeat(2);
        for length in (GZIP.len()..both.len()).filter(|length| *length != member.len()) {
            let error = streamed(&both[..length]).await.expect_err(&format!("only {length} bytes"));
            assert!(error.to_string().contains("truncated or damaged"), "{error}");
        }
        // The checksum is the last field but one.
        both[2 * member.len() - 8] ^= 1;
        streamed(&both).await.expect_err("the checksum is wrong");
    }

    #[tokio::test]
    async fn unreadable_text_is_refused_with_a_remedy() {
        for (bytes, expected) in [
            (&b"\xff\xfea\0b"[..], "truncated"),
            (b"\xff\xfea\0\x3e\xd8", "truncated"),
            (b"\xff\xfea\0\x3e\xd8a\0", "invalid UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (b"PK\x03\x04", "zip"),
        ] {
            let error = streamed(bytes).await.expect_err(expected);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
