//! Reaches a leader through an endpoint if it does not respond at its advertised address, as behind a tunnel or a load balancer.
//!
//! A probe requests the leader's status at that address and, failing that, through the endpoints. It runs before the first call
//! to a leader that has never responded, and while a leader is suspected. Discovery rounds restore the direct route.
//!
//! Invariants:
//! - Calls are relayed only to a leader that has responded through an endpoint. A dead leader is therefore never a reason to
//!   relay, and failover does not involve the endpoints.
//! - A direct route that has worked is not given up merely because it is slower than a relay.
//! - Relays have their own connections, because an endpoint may also be a member's advertised address.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_api::v1::StatusResponse;
use cairn_machine::{NodeId, ShardId};
use futures::future::Shared;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{Router, Target, is_finished, leader_check_at, shard_of};
use crate::limits::{PROBE_INTERVAL_MIN, RELAY_AFTER, RELAY_RECONNECT_INTERVAL_MIN, STATUS_GRACE, STATUS_TIMEOUT};
use crate::routing::shard_map::{Route, ShardMap};
use crate::transport::attempt::Failed;
use crate::transport::connector::{Address, Headers};
use crate::transport::node_channels::Node;
use crate::transport::pipeline::IsDeposed;

/// Resolves when a probe ends, with the reason if the leader is unreachable. The probe continues even if no caller waits for it.
type Probe = Shared<oneshot::Receiver<Result<(), String>>>;

/// The relays and the probes of one client.
#[derive(Default)]
pub(super) struct Fallback {
    /// The channels that ask for forwarding, by endpoint index.
    relays: BTreeMap<usize, Arc<Node>>,
    /// The index of the endpoint that relays calls.
    current: usize,
    /// Running and recent probes, with their start times.
    probes: BTreeMap<NodeId, (Probe, Instant)>,
    /// Why the last probe failed, if it did, and which leader it was for.
    failure: Option<(NodeId, String)>,
}

impl Fallback {
    pub(super) fn usable_relay(&self) -> Option<Arc<Node>> {
        self.relays.get(&self.current).filter(|relay| relay.is_usable()).cloned()
    }

    /// Why the last probe failed, if it was for `leader`.
    pub(super) fn failure_of(&self, leader: NodeId) -> Option<String> {
        self.failure.clone().filter(|(id, _)| *id == leader).map(|(_, why)| why)
    }

    /// Drops the channels of a failing relay unless they are new, because a load balancer may pick a better node next time.
    /// Returns whether it did.
    fn reconnect(&mut self, index: usize) -> bool {
        let is_due = self.relays.get(&index).is_some_and(|relay| relay.age() >= RELAY_RECONNECT_INTERVAL_MIN);
        is_due && self.relays.remove(&index).is_some()
    }
}

impl Router {
    /// The route to the last known leader of `target`.
    pub(crate) fn route(&self, target: &Target) -> Option<Route> {
        let map = self.map();
        map.route(shard_of(&map, target)?)
    }

    /// Returns the channels that lead to the leader of `target`, which advertises `address`.
    pub(super) async fn reach_leader(
        self: &Arc<Self>,
        target: &Target,
        address: &str,
        deadline: Instant,
    ) -> Result<Arc<Node>, Failed> {
        if self.route(target).is_none()
            && let Some(probe) = self.probe_leader(target)
        {
            // A probe that ended with its runtime says nothing about the leader.
            let mut probe = probe.map(|ended| ended.unwrap_or(Ok(())).map_err(Failed::NotSent));
            let probed = match timeout_at(leader_check_at(deadline), &mut probe).await {
                Ok(probed) => probed,
                Err(_) => self.wait_while_leader(target, address, deadline, probe).await,
            };
            // Only status requests were sent.
            let probed = probed.map_err(|failed| Failed::NotSent(failed.message().to_owned()));
            probed.inspect_err(|failed| self.note(target, address, failed))?;
        }
        if self.route(target) != Some(Route::Relayed) {
            return self.node(address);
        }
        let current = self.fallback().current;
        self.relay(current)
    }

    /// Probes the last known leader of `target`, if there is one. A running or recent probe is reused.
    pub(super) fn probe_leader(self: &Arc<Self>, target: &Target) -> Option<Probe> {
        let (id, address) = {
            let map = self.map();
            let shard = shard_of(&map, target)?;
            (map.last_leader_id(shard)?, map.last_leader(shard)?.to_owned())
        };
        let (mut fallback, now) = (self.fallback(), Instant::now());
        let is_recent = |started: Instant| now.checked_duration_since(started).is_some_and(|ago| ago < PROBE_INTERVAL_MIN);
        fallback.probes.retain(|_, (probe, started)| is_recent(*started) || !is_finished(probe));
        let (probe, _) = fallback.probes.entry(id).or_insert_with(|| {
            let (router, (ended, probe)) = (self.clone(), oneshot::channel());
            tokio::spawn(async move {
                let probed = router.run_probe(id, &address).await;
                router.fallback().failure = probed.clone().err().map(|why| (id, why));
                ended.send(probed)
            });
            (probe.shared(), now)
        });
        Some(probe.clone())
    }

    /// Finds a route to a leader, and records it in the shard map.
    async fn run_probe(self: &Arc<Self>, id: NodeId, address: &str) -> Result<(), String> {
        let head_start = {
            let map = self.map();
            match map.route_to(id) {
                Some(Route::Direct) => Duration::MAX,
                _ if map.is_relaying() => Duration::ZERO,
                _ => RELAY_AFTER,
            }
        };
        let relayed = async {
            sleep(head_start).await;
            while self.find_relay(id).await.is_err() {
                sleep(PROBE_INTERVAL_MIN).await;
            }
        };
        let direct = tokio::select! {
            biased;
            direct = timeout(self.attempt_timeout.max(STATUS_TIMEOUT), self.status_of(address)) => direct,
            () = relayed => return Ok(()),
        };
        let why = match direct {
            Ok(Ok(status)) if self.accept_route(id, Route::Direct, &status).is_ok() => return Ok(()),
            // Another node of this cluster is at the address. Without a relay, it can still serve reads.
            Ok(Ok(_)) => return self.find_relay(id).await.or(Ok(())),
            Ok(Err(failed)) => failed.message().to_owned(),
            Err(_) => format!("the status request to {address} timed out"),
        };
        self.find_relay(id).await.map_err(|reason| format!("{why}; no endpoint can relay to node {} ({reason})", id.0))
    }

    /// Selects the first endpoint through which the leader responds. The current relay gets a head start.
    async fn find_relay(&self, id: NodeId) -> Result<(), String> {
        let endpoints = self.map().endpoints().to_vec();
        let current = self.fallback().current;
        let query = |(index, rank): (usize, u32)| async move {
            sleep(STATUS_GRACE * rank).await;
            (index, self.status_through(index, id).await)
        };
        let order = (current..endpoints.len()).chain(0..current);
        let mut queries: FuturesUnordered<_> = order.zip(0..).map(query).collect();
        let mut reason = String::new();
        while let Some((index, status)) = queries.next().await {
            match status.and_then(|status| self.accept_route(id, Route::Relayed, &status)) {
                Ok(()) => {
                    self.fallback().current = index;
                    return Ok(());
                }
                Err(why) => {
                    self.fallback().reconnect(index);
                    reason = format!("{}: {why}", endpoints[index]);
                }
            }
        }
        Err(reason)
    }

    async fn status_through(&self, index: usize, id: NodeId) -> Result<StatusResponse, String> {
        let status = timeout(STATUS_TIMEOUT, async { self.relay(index)?.status_of(id).await }).await;
        status.map_err(|_| "the status request timed out".to_owned())?.map_err(|failed| failed.message().to_owned())
    }

    /// Records that `route` works, provided that `status` came from the member `id`.
    fn accept_route(&self, id: NodeId, route: Route, status: &StatusResponse) -> Result<(), String> {
        if status.node_id != id.0 {
            return Err(format!("node {} responded instead", status.node_id));
        }
        let mut map = self.map();
        map.learn(status)?;
        map.set_route(id, route);
        Ok(())
    }

    /// Returns the forwarding channels to an endpoint, creating them if necessary.
    fn relay(&self, index: usize) -> Result<Arc<Node>, Failed> {
        let map = self.map();
        let mut fallback = self.fallback();
        if let Some(relay) = fallback.relays.get(&index).filter(|relay| relay.is_usable()) {
            return Ok(relay.clone());
        }
        let address = Address { host_and_port: map.endpoints()[index].clone(), is_advertised: false };
        let headers = Headers { cluster: map.cluster(), forward: true, token: self.token.clone(), reason: self.reason.clone() };
        let never_deposed: IsDeposed = Arc::new(|| std::future::ready(false).boxed());
        let relay = Node::new(&address, &self.connector, &headers, self.attempt_timeout, never_deposed)
            .map_err(|error| Failed::NotSent(error.to_string()))?;
        fallback.relays.insert(index, relay.clone());
        Ok(relay)
    }

    /// Like [`Router::note`], for an attempt through the relay at `address`. Either the relay or the leader may be at fault.
    pub(super) fn note_relayed(&self, map: &mut ShardMap, shard: ShardId, address: &str, failed: &Failed) {
        if !failed.is_node_fault() {
            return;
        }
        if let Some(leader) = map.last_leader(shard).map(str::to_owned) {
            map.suspect(shard, &leader, Instant::now());
        }
        let mut fallback = self.fallback();
        let current = fallback.current;
        if map.endpoints()[current] == address && fallback.reconnect(current) {
            fallback.current = (current + 1) % map.endpoints().len();
        }
    }

    /// Lets discovery see other nodes while a leader is missing. The node behind a connection may be cut off from the rest.
    pub(super) fn reconnect_load_balancers(&self) {
        let map = self.map();
        if map.shards().is_some() && !map.is_complete(Instant::now()) {
            map.endpoints()
                .iter()
                .filter(|endpoint| map.may_be_load_balancer(endpoint))
                .for_each(|endpoint| self.reconnect(endpoint));
        }
    }

    pub(super) fn fallback(&self) -> MutexGuard<'_, Fallback> {
        self.fallback.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
