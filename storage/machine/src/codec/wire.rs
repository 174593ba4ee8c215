//! Encoding primitives.
//!
//! Integers are LEB128 varints in their shortest form. Signed integers are zigzag-encoded first. Strings and bytes are
//! length-prefixed.

use bytes::{BufMut, Bytes};

use super::DecodeError;
use crate::ids::{PersistenceId, SequenceNumber, WriterId};

/// A destination for encoded bytes: a buffer, or a counter that only measures them.
pub trait Sink {
    /// Writes bytes.
    fn put(&mut self, bytes: &[u8]);

    /// Writes one byte.
    fn put_byte(&mut self, byte: u8) {
        self.put(&[byte]);
    }

    /// Writes an LEB128 varint in its shortest form.
    fn put_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.put_byte(value as u8 | 0x80);
            value >>= 7;
        }
        self.put_byte(value as u8);
    }
}

impl Sink for Vec<u8> {
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }

    #[inline]
    fn put_byte(&mut self, byte: u8) {
        self.push(byte);
    }

    #[inline]
    fn put_varint(&mut self, value: u64) {
        if value < 0x80 {
            return self.push(value as u8);
        }
        // Use `extend` to avoid a capacity check per byte.
        let last = value.ilog2() / 7;
        self.extend((0..last).map(|index| (value >> (7 * index)) as u8 | 0x80));
        self.push((value >> (7 * last)) as u8);
    }
}

/// The size of the staging buffer of [`BufferedSink`].
const STAGING_BYTES: usize = 128;
/// The longest varint, in bytes.
const VARINT_BYTES_MAX: usize = 10;

/// A buffered [`Sink`] that stages small fields on the stack, because a capacity check per byte would dominate the encoding cost.
/// The remaining bytes are flushed on drop.
pub struct BufferedSink<'a, B: BufMut> {
    buffer: &'a mut B,
    staged: [u8; STAGING_BYTES],
    len: usize,
}

impl<'a, B: BufMut> BufferedSink<'a, B> {
    /// Creates a sink that appends to `buffer`.
    pub fn new(buffer: &'a mut B) -> Self {
        Self { buffer, staged: [0; STAGING_BYTES], len: 0 }
    }

    #[inline(never)]
    fn flush(&mut self) {
        self.buffer.put_slice(&self.staged[..self.len]);
        self.len = 0;
    }
}

impl<B: BufMut> Sink for BufferedSink<'_, B> {
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        if bytes.len() > STAGING_BYTES - self.len {
            self.flush();
            self.buffer.put_slice(bytes);
            return;
        }
        self.staged[self.len..self.len + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    #[inline]
    fn put_byte(&mut self, byte: u8) {
        if self.len == STAGING_BYTES {
            self.flush();
        }
        self.staged[self.len] = byte;
        self.len += 1;
    }

    #[inline]
    fn put_varint(&mut self, mut value: u64) {
        if self.len + VARINT_BYTES_MAX > STAGING_BYTES {
            self.flush();
        }
        let mut end = self.len;
        while value >= 0x80 {
            self.staged[end] = value as u8 | 0x80;
            value >>= 7;
            end += 1;
        }
        self.staged[end] = value as u8;
        self.len = end + 1;
    }
}

impl<B: BufMut> Drop for BufferedSink<'_, B> {
    fn drop(&mut self) {
        self.flush();
    }
}

/// A sink that only counts bytes.
#[derive(Default)]
pub(super) struct Length(pub(super) usize);

impl Sink for Length {
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }
}

#[inline]
pub(crate) fn varint(sink: &mut impl Sink, value: u64) {
    sink.put_varint(value);
}

#[inline]
pub(crate) fn signed(sink: &mut impl Sink, value: i64) {
    varint(sink, ((value << 1) ^ (value >> 63)) as u64);
}

#[inline]
pub(crate) fn bytes_field(sink: &mut impl Sink, bytes: &[u8]) {
    varint(sink, bytes.len() as u64);
    sink.put(bytes);
}

/// Writes a presence byte, followed by the value if there is one.
#[inline]
pub(crate) fn option<S: Sink, T>(sink: &mut S, value: Option<T>, put: impl FnOnce(&mut S, T)) {
    match value {
        None => sink.put_byte(0),
        Some(value) => {
            sink.put_byte(1);
            put(sink, value);
        }
    }
}

/// Decodes the LEB128 varint at the front of `bytes`, and returns its value and its length in bytes.
///
/// Returns `None` if the varint is truncated, exceeds 64 bits, or is not in its shortest form.
#[inline]
#[must_use]
pub fn decode_varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let first = *bytes.first()?;
    if first < 0x80 {
        return Some((u64::from(first), 1));
    }
    let mut value = u64::from(first & 0x7f);
    for (at, &byte) in bytes.iter().enumerate().take(10).skip(1) {
        // The tenth byte holds one bit, and the shortest form never ends in zero.
        if (at == 9 && byte > 1) || byte == 0 {
            return None;
        }
        value |= u64::from(byte & 0x7f) << (7 * at);
        if byte < 0x80 {
            return Some((value, at + 1));
        }
    }
    None
}

/// A cursor that decodes primitives from a buffer.
pub(crate) struct Reader<'a> {
    bytes: &'a Bytes,
    at: usize,
    what: &'static str,
}

impl<'a> Reader<'a> {
    /// Reads from the start of `bytes`. `what` names the value in errors.
    pub(super) fn new(bytes: &'a Bytes, what: &'static str) -> Self {
        Self { bytes, at: 0, what }
    }

    /// Reads from offset `at`.
    pub(super) fn at(bytes: &'a Bytes, at: usize, what: &'static str) -> Self {
        Self { bytes, at, what }
    }

    pub(super) fn position(&self) -> usize {
        self.at
    }

    pub(super) fn remaining(&self) -> usize {
        self.bytes.len() - self.at
    }

    #[cold]
    pub(super) fn malformed(&self) -> DecodeError {
        DecodeError::Malformed { what: self.what }
    }

    /// Fails if any input remains.
    pub(super) fn end(&self) -> Result<(), DecodeError> {
        if self.remaining() == 0 { Ok(()) } else { Err(self.malformed()) }
    }

    pub(super) fn byte(&mut self) -> Result<u8, DecodeError> {
        let byte = *self.bytes.get(self.at).ok_or_else(|| self.malformed())?;
        self.at += 1;
        Ok(byte)
    }

    pub(super) fn flag(&mut self) -> Result<bool, DecodeError> {
        Ok(self.option(|_| Ok(()))?.is_some())
    }

    /// Consumes `length` bytes and returns their range.
    pub(super) fn take(&mut self, length: usize) -> Result<std::ops::Range<usize>, DecodeError> {
        if length > self.remaining() {
            return Err(self.malformed());
        }
        let start = self.at;
        self.at += length;
        Ok(start..self.at)
    }

    pub(super) fn fixed<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let range = self.take(N)?;
        Ok(self.bytes[range].try_into().expect("the range has N bytes"))
    }

    pub(super) fn varint(&mut self) -> Result<u64, DecodeError> {
        let (value, length) = self.bytes.get(self.at..).and_then(decode_varint).ok_or_else(|| self.malformed())?;
        self.at += length;
        Ok(value)
    }

    pub(super) fn varint_u32(&mut self) -> Result<u32, DecodeError> {
        let value = self.varint()?;
        u32::try_from(value).map_err(|_| self.malformed())
    }

    pub(super) fn signed(&mut self) -> Result<i64, DecodeError> {
        let value = self.varint()?;
        Ok((value >> 1) as i64 ^ -((value & 1) as i64))
    }

    pub(super) fn signed_i32(&mut self) -> Result<i32, DecodeError> {
        let value = self.signed()?;
        i32::try_from(value).map_err(|_| self.malformed())
    }

    /// Reads an item count, and fails if the remaining input cannot hold that many items of at least one byte each.
    pub(super) fn count(&mut self) -> Result<usize, DecodeError> {
        let count = self.varint()?;
        if count > self.remaining() as u64 {
            return Err(self.malformed());
        }
        Ok(count as usize)
    }

    /// Consumes a length-prefixed field and returns the range of its contents.
    pub(super) fn bytes_range(&mut self) -> Result<std::ops::Range<usize>, DecodeError> {
        let length = self.count()?;
        self.take(length)
    }

    /// Reads a length-prefixed field that shares memory with the input.
    pub(super) fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let range = self.bytes_range()?;
        Ok(if range.is_empty() { Bytes::new() } else { self.bytes.slice(range) })
    }

    /// Reads a length-prefixed string into a new allocation.
    pub(super) fn text(&mut self) -> Result<String, DecodeError> {
        let range = self.bytes_range()?;
        std::str::from_utf8(&self.bytes[range]).map(str::to_owned).map_err(|_| self.malformed())
    }

    pub(super) fn option<T>(&mut self, take: impl FnOnce(&mut Self) -> Result<T, DecodeError>) -> Result<Option<T>, DecodeError> {
        match self.byte()? {
            0 => Ok(None),
            1 => take(self).map(Some),
            _ => Err(self.malformed()),
        }
    }

    pub(super) fn sequence_number(&mut self) -> Result<SequenceNumber, DecodeError> {
        let number = SequenceNumber(self.varint()?);
        if number > SequenceNumber::MAX { Err(self.malformed()) } else { Ok(number) }
    }

    pub(super) fn persistence_id(&mut self) -> Result<PersistenceId, DecodeError> {
        let range = self.bytes_range()?;
        PersistenceId::new(&self.bytes[range]).map_err(|_| self.malformed())
    }

    pub(super) fn writer(&mut self) -> Result<WriterId, DecodeError> {
        let range = self.bytes_range()?;
        WriterId::new(&self.bytes[range]).map_err(|_| self.malformed())
    }
}
