//! Injected stale reads: a leader serves linearizable replays from its local state, without ReadIndex.
//!
//! The request is rewritten on its way into the node. A current leader has applied every acknowledged write and still responds
//! correctly. A leader that was partitioned or paused while another was elected does not.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use cairn_api::{Freshness, v1};
use cairn_machine::{PersistenceId, ShardId, Slice};
use cairn_node::internals::{AppliedEntry, AppliedObserver};
use cairn_node::{Components, Io, Listener, Network};
use prost::Message;

use super::Bug;
use super::wire::Edited;
use crate::network::CLIENT_PORT;

/// gRPC message prefix: compression flag and length.
const PREFIX_BYTES: usize = 5;

/// Wraps the node's network if the bug is `DeposedRead`.
pub(super) fn wrap(bug: Bug, node: u64, parts: Components) -> Components {
    if bug != Bug::DeposedRead {
        return parts;
    }
    let leadership = Arc::new(Leadership { node, is_serving: AtomicBool::new(false), leads: Mutex::default() });
    Components {
        network: Arc::new(BrokenNetwork { real: parts.network, leadership: leadership.clone() }),
        applied: Some(Arc::new(LeadershipObserver { real: parts.applied, leadership })),
        ..parts
    }
}

/// The shards that a node believes it leads: those whose last applied entry it proposed.
struct Leadership {
    node: u64,
    /// False during startup replay, which says nothing about the current leader.
    is_serving: AtomicBool,
    leads: Mutex<BTreeMap<ShardId, bool>>,
}

impl Leadership {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<ShardId, bool>> {
        self.leads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn leads(&self, persistence_id: String) -> bool {
        let Ok(persistence_id) = PersistenceId::new(persistence_id) else { return false };
        let leads = self.lock();
        // Every shard applies an entry as soon as it has a leader.
        let shards = u16::try_from(leads.len()).unwrap_or_default();
        shards.is_power_of_two() && leads.get(&Slice::of(&persistence_id).shard(shards)) == Some(&true)
    }

    /// Rewrites the replay requests in a chunk from a client. A request that spans two chunks is left unchanged.
    fn weaken_requests(&self, piece: &mut [u8]) {
        for start in PREFIX_BYTES..piece.len() {
            let (before, rest) = piece.split_at_mut(start);
            let Some([0, length @ ..]) = before.last_chunk::<PREFIX_BYTES>() else { continue };
            let length = u32::from_be_bytes(*length) as usize;
            let Some(message) = rest.get_mut(..length).filter(|message| !message.is_empty()) else { continue };
            for (original, replacement) in replays_in(message).into_iter().filter_map(|replay| self.weakened(replay)) {
                if let Some(at) = message.windows(original.len()).position(|bytes| bytes == original) {
                    message[at..at + original.len()].copy_from_slice(&replacement);
                }
            }
        }
    }

    /// If the request should be weakened, returns its encoding and a replacement of equal length.
    fn weakened(&self, replay: v1::ReplayRequest) -> Option<(Vec<u8>, Vec<u8>)> {
        let is_changed = replay.freshness == Some(Freshness::Strong.into()) && self.leads(replay.persistence_id.clone());
        let freshness = Some(Freshness::Local.into());
        is_changed.then(|| (replay.encode_to_vec(), v1::ReplayRequest { freshness, ..replay }.encode_to_vec()))
    }
}

/// The replay requests in a message, whether a standalone RPC or part of a pipeline.
fn replays_in(message: &[u8]) -> Vec<v1::ReplayRequest> {
    let pipelined = v1::PipelineRequest::decode(message).unwrap_or_default().requests;
    let inline = pipelined.into_iter().filter_map(|request| match request.kind {
        Some(v1::pipeline_request::request::Kind::Replay(replay)) => Some(replay),
        _ => None,
    });
    inline.chain(v1::ReplayRequest::decode(message)).collect()
}

struct LeadershipObserver {
    real: Option<Arc<dyn AppliedObserver>>,
    leadership: Arc<Leadership>,
}

impl AppliedObserver for LeadershipObserver {
    fn applied(&self, entry: &AppliedEntry<'_>) {
        let leads = entry.entry.leader == self.leadership.node && self.leadership.is_serving.load(Ordering::Relaxed);
        self.leadership.lock().insert(entry.shard, leads);
        if let Some(real) = &self.real {
            real.applied(entry);
        }
    }
}

struct BrokenNetwork {
    real: Arc<dyn Network>,
    leadership: Arc<Leadership>,
}

#[async_trait]
impl Network for BrokenNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let real = self.real.listen(address).await?;
        if !address.ends_with(&format!(":{CLIENT_PORT}")) {
            return Ok(real);
        }
        Ok(Box::new(BrokenListener { real, leadership: self.leadership.clone() }))
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        self.real.connect(address).await
    }
}

struct BrokenListener {
    real: Box<dyn Listener>,
    leadership: Arc<Leadership>,
}

#[async_trait]
impl Listener for BrokenListener {
    fn address(&self) -> String {
        self.real.address()
    }

    async fn accept(&mut self) -> io::Result<Io> {
        self.leadership.is_serving.store(true, Ordering::Relaxed);
        let (stream, leadership) = (self.real.accept().await?, self.leadership.clone());
        Ok(Box::new(Edited { stream, edit: move |piece: &mut [u8]| leadership.weaken_requests(piece) }))
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::v1::pipeline_request::{Request, request};

    use super::*;

    #[test]
    fn replay_is_weakened_as_an_rpc_and_within_a_pipeline() {
        let sent = |freshness: Freshness| {
            let replay =
                v1::ReplayRequest { persistence_id: "a".into(), freshness: Some(freshness.into()), ..Default::default() };
            let requests = vec![Request { request_id: 1, kind: Some(request::Kind::Replay(replay.clone())) }; 2];
            let messages = [replay.encode_to_vec(), v1::PipelineRequest { requests }.encode_to_vec()];
            messages.map(|message| [vec![0, 0, 0, 0, message.len() as u8], message].concat()).concat()
        };
        let leadership =
            Leadership { node: 1, is_serving: AtomicBool::new(true), leads: Mutex::new([(ShardId(0), true)].into()) };
        let mut piece = sent(Freshness::Strong);
        leadership.weaken_requests(&mut piece);
        assert_eq!(piece, sent(Freshness::Local));
    }
}
