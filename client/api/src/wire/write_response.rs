//! The response to a write. Generated code would allocate a list for its outcomes, of which there is nearly always one.

use bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType, int64, message, skip_field};
use prost::{DecodeError, Message};
use smallvec::SmallVec;

use crate::v1::WriteOutcome;
use crate::wire::event::number_len;

// Field numbers of `cairn.v1.WriteResponse`.
pub(super) const HIGHEST: u32 = 1;
pub(super) const OUTCOMES: u32 = 2;

/// `cairn.v1.WriteResponse`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WriteResponse {
    /// The journal's highest sequence number after this request.
    pub highest: i64,
    /// One outcome per atomic write, in request order.
    pub outcomes: SmallVec<WriteOutcome, 1>,
}

impl Message for WriteResponse {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        if self.highest != 0 {
            int64::encode(HIGHEST, &self.highest, buf);
        }
        message::encode_repeated(OUTCOMES, &self.outcomes, buf);
    }

    fn merge_field(&mut self, tag: u32, wire_type: WireType, buf: &mut impl Buf, ctx: DecodeContext) -> Result<(), DecodeError> {
        match tag {
            HIGHEST => int64::merge(wire_type, &mut self.highest, buf, ctx),
            OUTCOMES => {
                let mut outcome = WriteOutcome::default();
                message::merge(wire_type, &mut outcome, buf, ctx).map(|()| self.outcomes.push(outcome))
            }
            _ => skip_field(wire_type, tag, buf, ctx),
        }
    }

    fn encoded_len(&self) -> usize {
        number_len(self.highest) + message::encoded_len_repeated(OUTCOMES, &self.outcomes)
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}
