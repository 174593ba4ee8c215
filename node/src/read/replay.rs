//! `Replay`: streams the events of one journal in order, then its highest sequence number. A recovery ends with a replay.

use std::sync::Arc;

use cairn_api::Replay;
use cairn_api::v1::{self, Failure};
use cairn_storage::store::{Replay as PageRead, Watermarks};
use tokio::time::Instant;

use super::journal_reader::{JournalReader, Rest};
use super::stream::{End, Outlet, ResponseStream, produce};
use crate::core::{Core, Shard};

/// Opens a replay. On return, the replica has the requested freshness.
pub(crate) async fn open(
    core: &Arc<Core>,
    replay: Replay,
    deadline: Instant,
) -> Result<ResponseStream<v1::ReplayResponse>, Failure> {
    let shard = core.shard_of(&replay.persistence_id).clone();
    let permit = core.fresh_replay_permit(&replay.persistence_id, replay.freshness, deadline).await?;
    let shared = Arc::clone(core);
    Ok(produce(core, permit, |mut sink| async move { send(&shared, &shard, &replay, None, &mut sink, |events| events).await }))
}

/// Sends a replay from `state`, or else from the current state. The first message carries the state, and the last one the end
/// marker. The replica must already have the requested freshness.
pub(super) async fn send<T: prost::Message>(
    core: &Core,
    shard: &Shard,
    replay: &Replay,
    state: Option<Watermarks>,
    outlet: &mut impl Outlet<T>,
    wrap: impl Fn(v1::ReplayResponse) -> T,
) -> Result<(), End> {
    let read = PageRead { include_deleted: replay.include_deleted, skipped: replay.skipped, captured: state, ..PageRead::ALL };
    let mut journal = JournalReader::new(core, shard, &replay.persistence_id, read);
    let mut rest = Rest { min: replay.from, max: replay.to, backward: false, events_max: replay.max };
    let mut is_first = true;
    loop {
        let events = journal.encoded_page(&mut rest, replay.whole_writes, outlet).await?;
        // The page had only skipped events.
        if events.is_empty() && !rest.is_empty() {
            continue;
        }
        let (count, state) = (events.len(), journal.state_to_wire());
        let message = v1::ReplayResponse { events, end: rest.is_empty().then_some(state), state: is_first.then_some(state) };
        journal.send(wrap(message), count, outlet).await?;
        if rest.is_empty() {
            return Ok(());
        }
        is_first = false;
    }
}
