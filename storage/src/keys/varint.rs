//! Varints (LEB128): 7 bits per byte, least significant first, with a continuation bit. Only the shortest encoding is valid.

use bytes::{Buf, Bytes};
use cairn_machine::{DecodeError, Sink, decode_varint};

use super::malformed;

/// Appends a number.
pub(crate) fn put(out: &mut Vec<u8>, number: u64) {
    out.put_varint(number);
}

/// Like [`put_bytes`], but `content` writes in place. No bytes are moved if the actual length has the same varint width as
/// `length_expected`.
pub(crate) fn put_in_place<T>(out: &mut Vec<u8>, length_expected: usize, content: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    let length_at = out.len();
    put(out, length_expected as u64);
    let content_at = out.len();
    let written = content(out);
    let mut length = Vec::new();
    put(&mut length, (out.len() - content_at) as u64);
    out.splice(length_at..content_at, length);
    written
}

/// Decodes and consumes a number.
pub(crate) fn take(bytes: &mut Bytes, what: &'static str) -> Result<u64, DecodeError> {
    let (number, length) = decode_varint(bytes).ok_or_else(|| malformed(what))?;
    bytes.advance(length);
    Ok(number)
}

/// Appends a signed number in zigzag encoding.
pub(crate) fn put_signed(out: &mut Vec<u8>, number: i64) {
    put(out, ((number << 1) ^ (number >> 63)).cast_unsigned());
}

/// Decodes and consumes a zigzag-encoded number.
pub(crate) fn take_signed(bytes: &mut Bytes, what: &'static str) -> Result<i64, DecodeError> {
    let number = take(bytes, what)?;
    Ok((number >> 1).cast_signed() ^ -(number & 1).cast_signed())
}

/// Decodes and consumes a length-prefixed byte string.
pub(crate) fn take_bytes(bytes: &mut Bytes, what: &'static str) -> Result<Bytes, DecodeError> {
    let length = take(bytes, what)?;
    match usize::try_from(length) {
        Ok(length) if length <= bytes.len() => Ok(bytes.split_to(length)),
        _ => Err(malformed(what)),
    }
}

/// Appends a length-prefixed byte string.
pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn put_in_place_equals_put_bytes_for_any_expected_length(length in 0..400usize, expected in 0..20_000usize) {
            let (content, mut in_place, mut whole) = (vec![7; length], vec![1], vec![1]);
            put_in_place(&mut in_place, expected, |out| out.extend_from_slice(&content));
            put_bytes(&mut whole, &content);
            prop_assert_eq!(in_place, whole);
        }

        #[test]
        fn numbers_round_trip(number: u64, rest: Vec<u8>) {
            let mut out = Vec::new();
            put(&mut out, number);
            out.extend_from_slice(&rest);
            let mut bytes = Bytes::from(out);
            prop_assert_eq!(take(&mut bytes, "number").expect("was encoded"), number);
            prop_assert_eq!(bytes.as_ref(), rest.as_slice());
        }

        #[test]
        fn overlong_encoding_is_malformed(number in 0..1u64 << 56) {
            let mut out = Vec::new();
            put(&mut out, number);
            *out.last_mut().expect("a number takes a byte") |= 0x80;
            out.push(0);
            prop_assert!(take(&mut Bytes::from(out), "number").is_err());
        }

        #[test]
        fn signed_numbers_round_trip(number: i64) {
            let mut out = Vec::new();
            put_signed(&mut out, number);
            prop_assert_eq!(take_signed(&mut Bytes::from(out), "number").expect("was encoded"), number);
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes: Vec<u8>) {
            let _ = take(&mut Bytes::from(bytes.clone()), "number");
            let _ = take_bytes(&mut Bytes::from(bytes), "bytes");
        }
    }
}
