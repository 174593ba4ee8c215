//! Injected stale reads: a follower waits for one entry less than its read index.
//!
//! The leader's `ReadIndexReply` is rewritten on its way into the follower. A read is then stale only if the last committed entry
//! changed its journal, and the follower has applied all but that entry.

use cairn_raft::proto::ReadIndexReply;
use prost::Message;

/// A response that holds only a flag or an append outcome is encoded like a read index up to this value.
const AMBIGUOUS_MAX: u64 = 3;
/// The HTTP/2 frame header and the gRPC message prefix.
const PREFIXES_BYTES: usize = 9 + 5;

/// Rewrites each DATA frame in a chunk that holds exactly one read index.
pub(super) fn lower_read_indexes(piece: &mut [u8]) {
    for start in PREFIXES_BYTES..piece.len() {
        let (before, rest) = piece.split_at_mut(start);
        let Some(&[0, 0, frame_bytes, 0, _, _, _, _, _, 0, 0, 0, 0, bytes]) = before.last_chunk() else { continue };
        let Some(message) = rest.get_mut(..usize::from(bytes)).filter(|_| frame_bytes.checked_sub(5) == Some(bytes)) else {
            continue;
        };
        if ReadIndexReply::decode(&*message).is_ok_and(|reply| reply.index > AMBIGUOUS_MAX && reply.encode_to_vec() == message) {
            decrement(&mut message[1..]);
        }
    }
}

/// Subtracts 1 from a varint without changing its length.
fn decrement(varint: &mut [u8]) {
    for byte in varint {
        if *byte & 0x7f > 0 {
            *byte -= 1;
            return;
        }
        *byte |= 0x7f;
    }
}

#[cfg(test)]
mod tests {
    use cairn_raft::proto::{AppendReply, LogId};

    use super::*;

    fn edited<Reply: Message + Default>(reply: &Reply) -> Reply {
        let bytes = reply.encoded_len() as u8;
        let mut piece = [vec![0, 0, bytes + 5, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, bytes], reply.encode_to_vec()].concat();
        lower_read_indexes(&mut piece);
        Reply::decode(&piece[PREFIXES_BYTES..]).expect("it still decodes")
    }

    #[test]
    fn only_read_indexes_are_lowered() {
        for index in [4, 127, 128, 129, 16_384] {
            assert_eq!(edited(&ReadIndexReply { index }).index, index - 1);
        }
        for log_id in [None, Some(LogId { term: 9, leader: 1, index: 99 })] {
            let reply = AppendReply { outcome: 2, log_id, vote: None };
            assert_eq!(edited(&reply), reply);
        }
    }
}
