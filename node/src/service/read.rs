//! `Streams.Read`.

use std::sync::Arc;

use cairn_api::v1::{self, Failure, Reason};
use tokio::time::Instant;

use super::stream::ResponseStream;
use crate::shards::Core;

pub(super) async fn open(_: &Arc<Core>, _: v1::ReadRequest, _: Instant) -> Result<ResponseStream<v1::ReadResponse>, Failure> {
    Err(Failure::new(Reason::Invalid, "this node does not serve Read yet"))
}
