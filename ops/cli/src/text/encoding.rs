//! Converts streamed input to UTF-8. Compression and encoding are recognized by the first bytes, never by the file name.

use std::io::{self, Cursor};

use async_compression::tokio::bufread::GzipDecoder;
use bytes::{Bytes, BytesMut};
use encoding_rs::{DecoderResult, Encoding, UTF_8};
use futures::{StreamExt, TryStreamExt};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt, BufReader};
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::io::{ReaderStream, StreamReader};

/// Read buffer size in bytes.
const READ_BYTES: usize = 256 * 1024;
/// Number of bytes that identify a format.
const START_BYTES: u64 = 4;

const GZIP: &[u8] = b"\x1f\x8b";
const NOT_TEXT: &str = "not valid text; save the file as UTF-8";

/// Decompresses gzip, and decodes the encoding that a byte order mark names, while `input` is read. Text without a mark is
/// passed on unchecked.
///
/// # Errors
/// If the first bytes cannot be read, or are UTF-32 or UTF-16 without a byte order mark.
pub async fn stream(input: impl AsyncRead + Unpin + 'static) -> io::Result<Box<dyn AsyncBufRead + Unpin>> {
    let (mut start, mut input) = peek(input).await?;
    if start.starts_with(GZIP) {
        let mut decoder = GzipDecoder::new(input);
        decoder.multiple_members(true);
        let explained = ReaderStream::with_capacity(decoder, READ_BYTES).map_err(gzip_error);
        (start, input) = peek(StreamReader::new(explained)).await?;
    }
    if UTF_8.decode(&start).0.contains('\0') {
        return Err(invalid(NOT_TEXT));
    }
    let Some((encoding, _)) = Encoding::for_bom(&start) else { return Ok(input) };
    let decoder = StrictDecoder { decoder: encoding.new_decoder_with_bom_removal(), is_malformed: false };
    // Fused, because a decoder panics if it is used after the end.
    Ok(Box::new(StreamReader::new(FramedRead::with_capacity(input, decoder, READ_BYTES).fuse())))
}

fn gzip_error(error: io::Error) -> io::Error {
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

/// Fails on malformed text, where the reader of `encoding_rs_io` would insert a replacement character.
struct StrictDecoder {
    decoder: encoding_rs::Decoder,
    is_malformed: bool,
}

impl Decoder for StrictDecoder {
    type Item = Bytes;
    type Error = io::Error;

    /// Returns the text before a malformed character first, so that the error is reported on the right line.
    fn decode(&mut self, input: &mut BytesMut) -> io::Result<Option<Bytes>> {
        let mut text = String::new();
        if !self.is_malformed && !input.is_empty() {
            text.reserve(self.decoder.max_utf8_buffer_length_without_replacement(input.len()).expect("a read is short"));
            let (result, read) = self.decoder.decode_to_string_without_replacement(input, &mut text, false);
            drop(input.split_to(read));
            self.is_malformed = matches!(result, DecoderResult::Malformed(..));
        }
        match text.is_empty() {
            true if self.is_malformed => Err(invalid(NOT_TEXT)),
            true => Ok(None),
            false => Ok(Some(text.into())),
        }
    }

    fn decode_eof(&mut self, input: &mut BytesMut) -> io::Result<Option<Bytes>> {
        match self.decode(input)? {
            None if self.decoder.decode_to_utf8_without_replacement(&[], &mut [0; 4], true).0 != DecoderResult::InputEmpty => {
                Err(invalid("the text is truncated; copy or create the file again"))
            }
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
        Ok(text)
    }

    #[tokio::test]
    async fn every_encoding_gives_the_same_text() {
        let marked = format!("\u{feff}{TEXT}");
        for bytes in [utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes), marked.into(), TEXT.into()] {
            let members = [gzip(&bytes[..1]).await, gzip(b"").await, gzip(&bytes[1..]).await].concat();
            for form in [&bytes, &gzip(&bytes).await, &members] {
                assert_eq!(streamed(form).await.expect("it is valid"), TEXT, "{form:?}");
            }
        }
        assert_eq!(streamed(b"").await.expect("it is empty"), "");
    }

    #[tokio::test]
    async fn truncated_or_corrupt_gzip_is_an_error() {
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
            (b"\xff\xfea\0\x3e\xd8a\0", NOT_TEXT),
            (b"\xef\xbb\xbfZo\xeb B", NOT_TEXT),
            (b"\xff\xfe\0\0a\0\0\0", NOT_TEXT),
            (b"{\0}\0", NOT_TEXT),
            (b"\0{\0}", NOT_TEXT),
        ] {
            let error = streamed(bytes).await.expect_err(expected);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
