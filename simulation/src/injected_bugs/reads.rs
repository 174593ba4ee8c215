//! A leader that answers reads by itself: it takes a replay that is to be linearizable for one that wants whatever it has.
//!
//! The request is changed on its way into the node. A true leader has applied all that was ever acknowledged, and answers rightly
//! all the same; one that was cut off or paused while another one was elected does not.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use cairn_api::{Freshness, v1};
use cairn_machine::{PersistenceId, ShardId, Slice};
use cairn_node::{AppliedEntry, AppliedObserver, Components, Io, Listener, Network};
use prost::Message;

use super::Bug;
use super::wire::Edited;
use crate::network::CLIENT_PORT;

/// What stands before each message on a stream: whether it is compressed, and its length.
const PREFIX_BYTES: usize = 5;

/// A wrong network in the place of the real one, if the bug is one of reads.
pub(super) fn wrap(bug: Bug, node: u64, parts: Components) -> Components {
    if bug != Bug::DeposedRead {
        return parts;
    }
    let reign = Arc::new(Reign { node, is_serving: AtomicBool::new(false), leads: Mutex::default() });
    Components {
        network: Arc::new(BrokenNetwork { real: parts.network, reign: reign.clone() }),
        applied: Some(Arc::new(Heard { real: parts.applied, reign })),
        ..parts
    }
}

/// What a node leads, as far as it can tell without asking anybody: the shards where it proposed what it applied last.
struct Reign {
    node: u64,
    /// Before that it applies what is in its log, which says nothing of who leads now.
    is_serving: AtomicBool,
    leads: Mutex<BTreeMap<ShardId, bool>>,
}

impl Reign {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<ShardId, bool>> {
        self.leads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn leads(&self, persistence_id: String) -> bool {
        let Ok(persistence_id) = PersistenceId::new(persistence_id) else { return false };
        let leads = self.lock();
        // Every shard applies something as soon as it has a leader.
        let shards = u16::try_from(leads.len()).unwrap_or_default();
        shards.is_power_of_two() && leads.get(&Slice::of(&persistence_id).shard(shards)) == Some(&true)
    }

    /// Changes the requests in what a client has sent; one that comes in two pieces stays as it is.
    fn take_for_granted(&self, piece: &mut [u8]) {
        for start in PREFIX_BYTES..piece.len() {
            let (before, behind) = piece.split_at_mut(start);
            let Some([0, length @ ..]) = before.last_chunk::<PREFIX_BYTES>() else { continue };
            let length = u32::from_be_bytes(*length) as usize;
            let Some(message) = behind.get_mut(..length).filter(|message| !message.is_empty()) else { continue };
            for (asked, taken) in replays_in(message).into_iter().filter_map(|replay| self.weakened(replay)) {
                if let Some(at) = message.windows(asked.len()).position(|bytes| bytes == asked) {
                    message[at..at + asked.len()].copy_from_slice(&taken);
                }
            }
        }
    }

    /// The bytes of a request that is changed, and the equally many that take their place.
    fn weakened(&self, replay: v1::ReplayRequest) -> Option<(Vec<u8>, Vec<u8>)> {
        let is_changed = replay.freshness == Some(Freshness::Strong.into()) && self.leads(replay.persistence_id.clone());
        let freshness = Some(Freshness::Local.into());
        is_changed.then(|| (replay.encode_to_vec(), v1::ReplayRequest { freshness, ..replay }.encode_to_vec()))
    }
}

/// The replays that a message asks for: as a call, or within a pipeline.
fn replays_in(message: &[u8]) -> Vec<v1::ReplayRequest> {
    let pipelined = v1::PipelineRequest::decode(message).unwrap_or_default().requests;
    let short = pipelined.into_iter().filter_map(|request| match request.kind {
        Some(v1::pipeline_request::request::Kind::Replay(replay)) => Some(replay),
        _ => None,
    });
    short.chain(v1::ReplayRequest::decode(message)).collect()
}

struct Heard {
    real: Option<Arc<dyn AppliedObserver>>,
    reign: Arc<Reign>,
}

impl AppliedObserver for Heard {
    fn applied(&self, entry: &AppliedEntry<'_>) {
        let leads = entry.entry.leader == self.reign.node && self.reign.is_serving.load(Ordering::Relaxed);
        self.reign.lock().insert(entry.shard, leads);
        if let Some(real) = &self.real {
            real.applied(entry);
        }
    }
}

struct BrokenNetwork {
    real: Arc<dyn Network>,
    reign: Arc<Reign>,
}

#[async_trait]
impl Network for BrokenNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let real = self.real.listen(address).await?;
        if !address.ends_with(&format!(":{CLIENT_PORT}")) {
            return Ok(real);
        }
        Ok(Box::new(BrokenListener { real, reign: self.reign.clone() }))
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        self.real.connect(address).await
    }
}

struct BrokenListener {
    real: Box<dyn Listener>,
    reign: Arc<Reign>,
}

#[async_trait]
impl Listener for BrokenListener {
    fn address(&self) -> String {
        self.real.address()
    }

    async fn accept(&mut self) -> io::Result<Io> {
        self.reign.is_serving.store(true, Ordering::Relaxed);
        let (stream, reign) = (self.real.accept().await?, self.reign.clone());
        Ok(Box::new(Edited { stream, edit: move |piece: &mut [u8]| reign.take_for_granted(piece) }))
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::v1::pipeline_request::{Request, request};

    use super::*;

    #[test]
    fn a_replay_is_weakened_as_a_call_and_within_a_pipeline() {
        let sent = |freshness: Freshness| {
            let replay =
                v1::ReplayRequest { persistence_id: "a".into(), freshness: Some(freshness.into()), ..Default::default() };
            let requests = vec![Request { request_id: 1, kind: Some(request::Kind::Replay(replay.clone())) }; 2];
            let messages = [replay.encode_to_vec(), v1::PipelineRequest { requests }.encode_to_vec()];
            messages.map(|message| [vec![0, 0, 0, 0, message.len() as u8], message].concat()).concat()
        };
        let reign = Reign { node: 1, is_serving: AtomicBool::new(true), leads: Mutex::new([(ShardId(0), true)].into()) };
        let mut piece = sent(Freshness::Strong);
        reign.take_for_granted(&mut piece);
        assert_eq!(piece, sent(Freshness::Local));
    }
}
