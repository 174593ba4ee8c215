//! Request routing and leader discovery: sends each call to the node that can serve it, and retries until it gets a response or
//! its deadline expires.
//!
//! A discovery round requests the status of every known address and updates the shard map. Concurrent callers share one round.
//!
//! A leader that does not respond at its advertised address is reached through an endpoint: see [`fallback`].

mod fallback;
mod refusals;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use cairn_api::v1::{Failure, Reason, StatusRequest, StatusResponse};
use cairn_machine::{NodeId, ShardId, Slice};
use futures::future::Shared;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::metadata::BinaryMetadataValue;
use uuid::Uuid;

use crate::error::Error;
use crate::limits::{
    FOLLOW_IDLE_TIMEOUT, LEADER_CHECK_AFTER, LEADER_CHECK_INTERVAL_MIN, MEMBERS_INTERVAL, RECONNECT_INTERVAL_MIN,
    REFRESH_INTERVAL_MIN, RELAYED_MEMBERS_INTERVAL, STATUS_GRACE, STATUS_TIMEOUT,
};
use crate::routing::retry::Retry;
use crate::routing::shard_map::{Route, ShardMap};
use crate::timer::deadline_in;
use crate::token::Token;
use crate::transport::activity::ServerActivity;
use crate::transport::attempt::Failed;
use crate::transport::connector::{Address, Connector, Headers};
use crate::transport::node_channels::Node;
use crate::transport::pipeline::IsDeposed;
use fallback::Fallback;
use refusals::Refusals;

/// Which node can serve a call.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    /// The leader of the shard that owns a slice.
    Slice(Slice),
    /// The leader of a shard.
    Shard(ShardId),
    /// Any node.
    Any,
    /// Only the node at this address.
    Address(String),
}

/// Whether an attempt that got no response may have changed state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Read,
    Command,
}

/// Resolves when a discovery round ends. The round continues even if no caller waits for it.
type Refreshing = Shared<oneshot::Receiver<()>>;

/// Tracks the nodes and shard leaders, and routes calls to them.
pub(crate) struct Router {
    connector: Arc<dyn Connector>,
    token: Option<Arc<Token>>,
    reason: Option<BinaryMetadataValue>,
    attempt_timeout: Duration,
    random: Mutex<StdRng>,
    map: Mutex<ShardMap>,
    nodes: Mutex<BTreeMap<String, Arc<Node>>>,
    fallback: Mutex<Fallback>,
    /// The latest discovery round and its start time.
    refreshing: Mutex<Option<(Refreshing, Instant)>>,
    /// The last error in discovery, for use in error messages.
    discovery_error: Mutex<String>,
    /// The addresses whose last status was rejected, so that retries do not repeat the warning.
    rejected: Mutex<BTreeSet<String>>,
    /// Why the cluster refused the credentials in the last round, if it did.
    refusal: Mutex<Option<String>>,
    /// Lets one round at a time keep waiting for late responses.
    late_responses: Semaphore,
    may_members_change: bool,
    /// The periodic membership refresh, started by the first round.
    member_refresh: Mutex<Option<AbortOnDropHandle<()>>>,
}

fn is_finished<T: Clone>(round: &Shared<oneshot::Receiver<T>>) -> bool {
    // Not `peek`, which only sees a result that a caller has polled to completion.
    round.clone().now_or_never().is_some()
}

async fn refresh_members_periodically(router: Weak<Router>) {
    let mut waited = Duration::ZERO;
    loop {
        tokio::time::sleep(RELAYED_MEMBERS_INTERVAL).await;
        waited += RELAYED_MEMBERS_INTERVAL;
        let Some(router) = router.upgrade() else { return };
        if waited >= MEMBERS_INTERVAL || router.map().is_relaying() {
            waited = Duration::ZERO;
            drop(router.refresh());
        }
    }
}

/// Converts a non-retryable failure into the call's error. `may_be_applied` says whether an earlier attempt may have taken
/// effect.
pub(crate) fn final_error(failure: &Failure, may_be_applied: bool) -> Error {
    match Error::from_failure(failure.clone()) {
        error if may_be_applied && error.is_per_attempt() => Error::Unknown { message: error.to_string() },
        error => error,
    }
}

/// When to check for a leader change if an attempt gets no response from now on. Never later than `deadline`.
pub(crate) fn leader_check_at(deadline: Instant) -> Instant {
    deadline.min(deadline_in(LEADER_CHECK_AFTER))
}

/// Whether `address` may have resolved to the wrong node: another member responded, or a non-member did, or the request was
/// rejected, as a node of another cluster would do.
fn is_wrong_node(address: &str, status: &Result<StatusResponse, Failed>) -> bool {
    match status {
        Ok(status) if status.nodes.is_empty() => true,
        Ok(status) => {
            // Two members share an address while one replaces the other.
            let mut there = status.nodes.iter().filter(|member| member.client_address == address).peekable();
            there.peek().is_some() && there.all(|member| member.node_id != status.node_id)
        }
        Err(failed) => matches!(failed, Failed::Responded(_) | Failed::Refused(_)),
    }
}

/// The shard whose leader is the target, if there is one and it is known.
fn shard_of(map: &ShardMap, target: &Target) -> Option<ShardId> {
    match target {
        Target::Slice(slice) => map.shard_of(*slice),
        Target::Shard(shard) => Some(*shard),
        Target::Any | Target::Address(_) => None,
    }
}

impl Router {
    pub(crate) fn new(
        endpoints: Vec<String>,
        connector: Arc<dyn Connector>,
        attempt_timeout: Duration,
        seed: u64,
        may_members_change: bool,
    ) -> Self {
        Self {
            connector,
            token: None,
            reason: None,
            attempt_timeout,
            random: Mutex::new(StdRng::seed_from_u64(seed)),
            map: Mutex::new(ShardMap::new(endpoints)),
            nodes: Mutex::default(),
            fallback: Mutex::default(),
            refreshing: Mutex::default(),
            discovery_error: Mutex::default(),
            rejected: Mutex::default(),
            refusal: Mutex::default(),
            late_responses: Semaphore::new(1),
            may_members_change,
            member_refresh: Mutex::default(),
        }
    }

    pub(crate) fn with_headers(self, token: Option<Token>, reason: Option<&str>) -> Self {
        Self { token: token.map(Arc::new), reason: reason.map(|text| BinaryMetadataValue::from_bytes(text.as_bytes())), ..self }
    }

    /// Retries `attempt` until it succeeds, fails permanently or the deadline expires.
    pub(crate) async fn call<T, Attempted>(
        self: &Arc<Self>,
        target: &Target,
        effect: Effect,
        deadline: Instant,
        attempt: impl FnMut(Arc<Node>) -> Attempted,
    ) -> Result<T, Error>
    where
        Attempted: Future<Output = Result<T, Failed>>,
    {
        self.call_as_part(target, effect, &mut false, deadline, attempt).await
    }

    /// Like [`Router::call`], for one step of a multi-step command. On entry, `may_be_applied` says whether an earlier step may
    /// have applied the command. On return, it also covers this step.
    pub(crate) async fn call_as_part<T, Attempted>(
        self: &Arc<Self>,
        target: &Target,
        effect: Effect,
        may_be_applied: &mut bool,
        deadline: Instant,
        mut attempt: impl FnMut(Arc<Node>) -> Attempted,
    ) -> Result<T, Error>
    where
        Attempted: Future<Output = Result<T, Failed>>,
    {
        // Created lazily, because most calls succeed on the first attempt.
        let mut retry = None;
        loop {
            match self.attempt_once(self.attempt_timeout, target, deadline, &mut attempt).await {
                Ok(result) => return Ok(result),
                Err(failed) => self.backoff_or_fail(&failed, effect, may_be_applied, &mut retry, deadline).await?,
            }
        }
    }

    /// Makes one attempt, limited to `attempt_timeout`, on the node that can serve the call.
    pub(crate) async fn attempt_once<T, Attempted>(
        self: &Arc<Self>,
        attempt_timeout: Duration,
        target: &Target,
        deadline: Instant,
        attempt: impl FnOnce(Arc<Node>) -> Attempted,
    ) -> Result<T, Failed>
    where
        Attempted: Future<Output = Result<T, Failed>>,
    {
        let node = self.locate(target, deadline).await?;
        let deadline = deadline.min(deadline_in(attempt_timeout));
        let mut attempt = std::pin::pin!(attempt(node.clone()));
        let result = match tokio::time::timeout_at(leader_check_at(deadline), &mut attempt).await {
            Ok(result) => result,
            Err(_) => self.wait_for_node(target, &node, deadline, attempt).await,
        };
        let message = match result.inspect_err(|failed| self.note(target, node.address(), failed)) {
            Err(Failed::Refused(message)) => message,
            result => return result,
        };
        // Boxed, because every call's future would otherwise have room for this rare step.
        Err(Box::pin(self.classify_refusal(target, message, deadline)).await)
    }

    /// Backs off before the next attempt, or returns the call's error if there will be none.
    pub(crate) async fn backoff_or_fail(
        &self,
        failed: &Failed,
        effect: Effect,
        may_be_applied: &mut bool,
        retry: &mut Option<Retry>,
        deadline: Instant,
    ) -> Result<(), Error> {
        *may_be_applied |= effect == Effect::Command && !failed.is_not_applied();
        if let Some(failure) = failed.final_failure() {
            return Err(final_error(failure, *may_be_applied));
        }
        if failed.is_overload() {
            ServerActivity::note();
        }
        let retry = retry.get_or_insert_with(|| Retry::new(self.random_u64()));
        if retry.wait(failed, deadline).await { Ok(()) } else { Err(retry.deadline_error(failed, *may_be_applied)) }
    }

    /// Keeps waiting for a [slow](leader_check_at) attempt on `node`.
    pub(crate) async fn wait_for_node<T>(
        self: &Arc<Self>,
        target: &Target,
        node: &Node,
        deadline: Instant,
        attempt: impl Future<Output = Result<T, Failed>> + Unpin,
    ) -> Result<T, Failed> {
        // It does not matter to a relay which node leads.
        let target = if node.is_relay() { &Target::Any } else { target };
        self.wait_while_leader(target, node.address(), deadline, attempt).await
    }

    /// Waits for `attempt` until the deadline expires or another node becomes leader.
    async fn wait_while_leader<T>(
        self: &Arc<Self>,
        target: &Target,
        address: &str,
        deadline: Instant,
        mut attempt: impl Future<Output = Result<T, Failed>> + Unpin,
    ) -> Result<T, Failed> {
        loop {
            let check = tokio::time::timeout_at(deadline, self.is_led_elsewhere(target, address));
            let is_led_elsewhere = tokio::select! {
                biased;
                result = &mut attempt => return result,
                checked = check => checked,
            };
            match is_led_elsewhere {
                Ok(false) if Instant::now() < deadline => {}
                Ok(true) => return Err(Failed::Lost(format!("{address} is not responding, and another node is now the leader"))),
                Ok(false) | Err(_) => {
                    return Err(Failed::Lost(
                        self.with_discovery_error(&format!("timed out waiting for a response from {address}")),
                    ));
                }
            }
            if let Ok(result) = tokio::time::timeout_at(leader_check_at(deadline), &mut attempt).await {
                return result;
            }
        }
    }

    /// Checks with the cluster whether another node leads the target shard. Never resolves if the target is not a shard leader.
    async fn is_led_elsewhere(self: &Arc<Self>, target: &Target, address: &str) -> bool {
        let Some(shard) = shard_of(&self.map(), target) else { return std::future::pending().await };
        self.refresh_unless_recent().await;
        self.map().is_led_elsewhere(shard, address)
    }

    /// Returns the node believed to serve `target`, running a discovery round if none is known.
    pub(crate) async fn locate(self: &Arc<Self>, target: &Target, deadline: Instant) -> Result<Arc<Node>, Failed> {
        if let Some(node) = self.connected(target) {
            return Ok(node);
        }
        // An advertised address may drop packets. A round moves `Target::Any` to one that responds.
        let is_doubtful = |address: &str| matches!(target, Target::Any) && !self.map().is_trusted(address);
        if self.address_of(target).is_none_or(|address| is_doubtful(&address)) {
            self.check_exists(target)?;
            // A suspected leader may be running, but unreachable at its address.
            drop(self.probe_leader(target));
            if tokio::time::timeout_at(deadline, self.refresh()).await.is_err() {
                return Err(self.not_located(target, "no response from the cluster"));
            }
            self.check_not_refused()?;
            self.check_exists(target)?;
        }
        match (self.address_of(target), target) {
            (Some(address), Target::Any | Target::Address(_)) => self.node(&address),
            // Boxed, because every call's future would otherwise have room for this rare step.
            (Some(address), _) => Box::pin(self.reach_leader(target, &address, deadline)).await,
            (None, _) => Err(self.not_located(target, "the shard has no reachable leader")),
        }
    }

    /// Adds the last known leader to the error. A leader that drops packets, as behind a firewall, never appears as a discovery
    /// error, because the round ends before its request times out.
    fn not_located(&self, target: &Target, what: &str) -> Failed {
        let (discovery_error, map) = (self.with_discovery_error(what), self.map());
        let leader = shard_of(&map, target).and_then(|shard| map.last_leader_id(shard).zip(map.last_leader(shard)));
        let Some((id, address)) = leader else { return Failed::NotSent(discovery_error) };
        let why = self.fallback().failure_of(id).map(|why| format!(": {why}")).unwrap_or_default();
        Failed::NotSent(format!("{discovery_error}; the last known leader is at {address}{why}"))
    }

    /// Fails immediately for a shard that does not exist. The number of shards never changes.
    fn check_exists(&self, target: &Target) -> Result<(), Failed> {
        match (target, self.shards()) {
            (Target::Shard(shard), Some(shards)) if shard.0 >= shards => {
                let message = format!("there is no shard {shard}: the cluster has {shards}");
                Err(Failed::Responded(Box::new(Failure::new(Reason::NotFound, message))))
            }
            _ => Ok(()),
        }
    }

    /// The fast path: returns the shard's leader, or the relay to it, if it is known and has usable channels.
    pub(crate) fn connected(&self, target: &Target) -> Option<Arc<Node>> {
        let map = self.map();
        let shard = shard_of(&map, target)?;
        let address = map.leader(shard, Instant::now)?;
        match map.route(shard)? {
            Route::Direct => self.usable(address),
            Route::Relayed => self.fallback().usable_relay(),
        }
    }

    fn usable(&self, address: &str) -> Option<Arc<Node>> {
        self.nodes().get(address).filter(|node| node.is_usable()).cloned()
    }

    fn address_of(&self, target: &Target) -> Option<String> {
        let map = self.map();
        match target {
            Target::Slice(_) | Target::Shard(_) => map.leader(shard_of(&map, target)?, Instant::now).map(str::to_owned),
            Target::Any => map.any(),
            Target::Address(address) => Some(address.clone()),
        }
    }

    /// Updates the shard map from a failed attempt.
    pub(crate) fn note(&self, target: &Target, address: &str, failed: &Failed) {
        let mut map = self.map();
        if let Target::Any = target {
            map.skip_address(address);
            if failed.is_node_fault() && map.may_be_load_balancer(address) {
                self.reconnect(address);
            }
        }
        let Some(shard) = shard_of(&map, target) else { return };
        if map.route(shard) == Some(Route::Relayed) && map.is_endpoint(address) {
            return self.note_relayed(&mut map, shard, address, failed);
        }
        match failed {
            Failed::Responded(failure) => match (&failure.leader, failure.reason()) {
                (Some(leader), _) if !leader.client_address.is_empty() && leader.client_address != address => {
                    map.hint(shard, NodeId(leader.node_id), &leader.client_address);
                }
                // A node other than the leader responded at the leader's address, possibly on this connection only.
                (Some(leader), Reason::NotLeader) if leader.client_address == address => {
                    map.suspect(shard, address, Instant::now());
                    self.reconnect(address);
                }
                (_, Reason::NotLeader | Reason::NoLeader | Reason::Unavailable) => map.suspect(shard, address, Instant::now()),
                _ => {}
            },
            Failed::Refused(_) | Failed::NotSent(_) | Failed::Lost(_) => map.suspect(shard, address, Instant::now()),
        }
    }

    /// Starts a discovery round, or joins the one in progress.
    pub(crate) fn refresh(self: &Arc<Self>) -> Refreshing {
        let mut refreshing = self.refreshing.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let begin = match refreshing.as_ref() {
            Some((round, _)) if !is_finished(round) => return round.clone(),
            // Rate-limit rounds, however many callers need one. Clamped because the clock of an earlier runtime may have jumped
            // ahead.
            Some((_, started)) => (*started + REFRESH_INTERVAL_MIN).clamp(now, now + REFRESH_INTERVAL_MIN),
            None => now,
        };
        let (ended, round) = oneshot::channel();
        let round = round.shared();
        *refreshing = Some((round.clone(), begin));
        let router = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep_until(begin).await;
            router.ensure_member_refresh();
            router.run_discovery_round(ended).await;
        });
        round
    }

    /// Starts the periodic membership refresh. Without it, a client whose leaders stay stable might know no current member when
    /// they fail.
    fn ensure_member_refresh(self: &Arc<Self>) {
        let mut task = self.member_refresh.lock().unwrap_or_else(PoisonError::into_inner);
        // The task ends when its runtime shuts down.
        if self.may_members_change && task.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            *task = Some(AbortOnDropHandle::new(tokio::spawn(refresh_members_periodically(Arc::downgrade(self)))));
        }
    }

    /// Runs a discovery round because a leader is unresponsive. A recent round is reused, however many callers are waiting.
    async fn refresh_unless_recent(self: &Arc<Self>) {
        let is_recent = {
            let refreshing = self.refreshing.lock().unwrap_or_else(PoisonError::into_inner);
            refreshing.as_ref().is_some_and(|(round, started)| {
                is_finished(round)
                    && Instant::now().checked_duration_since(*started).is_some_and(|ago| ago < LEADER_CHECK_INTERVAL_MIN)
            })
        };
        if !is_recent {
            drop(self.refresh().await);
        }
    }

    /// Runs one discovery round, and drops `ended` once enough nodes have responded.
    async fn run_discovery_round(self: &Arc<Self>, ended: oneshot::Sender<()>) {
        self.reconnect_load_balancers();
        let (addresses, mut endpoints_left) = {
            let map = self.map();
            (map.addresses(), map.endpoints().len())
        };
        let query = |address: String| async move {
            let status = tokio::time::timeout(STATUS_TIMEOUT, self.status_of(&address)).await;
            (status.unwrap_or_else(|_| Err(Failed::Lost(format!("the status request to {address} timed out")))), address)
        };
        let mut queries: FuturesUnordered<_> = addresses.into_iter().map(query).collect();
        let (count, mut responded, mut accepted) = (queries.len(), 0, Vec::new());
        let mut round_deadline = Instant::now() + STATUS_TIMEOUT;
        let (mut has_error, mut refusals, endpoints) = (false, Refusals::default(), endpoints_left);
        // Give the current `Target::Any` node its grace period. Cluster changes should stay on that node while it responds,
        // because it serializes them.
        let mut awaited = self.map().any();
        while let Ok(Some((status, address))) = tokio::time::timeout_at(round_deadline, queries.next()).await {
            awaited.take_if(|awaited| *awaited == address);
            endpoints_left -= usize::from(self.map().is_endpoint(&address));
            // If the endpoints failed, try them again soon. The advertised addresses may never respond.
            if endpoints_left == 0 && self.map().is_relaying() {
                round_deadline = round_deadline.min(Instant::now() + STATUS_GRACE);
            }
            let outcome = match status {
                Ok(status) => {
                    // An unresponsive node must not delay what the others have reported.
                    round_deadline = round_deadline.min(Instant::now() + STATUS_GRACE);
                    responded += 1;
                    self.learn(&address, &status)
                }
                Err(Failed::Refused(message)) => {
                    refusals.add(&message, self.map().is_endpoint(&address));
                    Err(message)
                }
                Err(failed) => Err(failed.message().to_owned()),
            };
            match outcome {
                Ok(()) => accepted.push(address),
                Err(discovery_error) => {
                    tracing::debug!(discovery_error, "ignoring unusable node status");
                    *self.discovery_error.lock().unwrap_or_else(PoisonError::into_inner) = discovery_error;
                    has_error = true;
                }
            }
            // Require a majority: a single node may be partitioned and still believe that it leads.
            if 2 * responded > count && self.map().is_complete(Instant::now()) && awaited.is_none() {
                break;
            }
        }
        self.map().prefer_responders(&accepted);
        let refusal = refusals.of_majority(count, endpoints).filter(|_| responded == 0);
        *self.refusal.lock().unwrap_or_else(PoisonError::into_inner) = refusal;
        // If no node responded, keep the previous error.
        if responded > 0 {
            self.summarize_round(has_error, count - responded - queries.len(), count);
        }
        drop(ended);
        // Collect late responses. The nearby nodes may be partitioned from the rest, which may be too far away to respond within
        // a round.
        if let Ok(_permit) = self.late_responses.try_acquire() {
            while let Some((status, address)) = queries.next().await {
                // A rejected status was already reported, or will be by a round in which it arrives in time.
                drop(status.map(|status| self.map().learn_from(&address, &status)));
            }
        }
    }

    fn learn(&self, address: &str, status: &StatusResponse) -> Result<(), String> {
        let learned = self.map().learn_from(address, status);
        let mut rejected = self.rejected.lock().unwrap_or_else(PoisonError::into_inner);
        learned.inspect(|()| _ = rejected.remove(address)).map_err(|reason| {
            // A node that is waiting to join needs no warning. Another cluster rejects later calls, which carry this cluster's
            // id.
            if !status.nodes.is_empty() && rejected.insert(address.to_owned()) {
                tracing::warn!(address, reason, "rejected a node's status response");
            }
            format!("{address}: {reason}")
        })
    }

    /// Updates the discovery error after a round in which `failed` of `count` addresses failed.
    fn summarize_round(&self, has_error: bool, failed: usize, count: usize) {
        let mut discovery_error = self.discovery_error.lock().unwrap_or_else(PoisonError::into_inner);
        if !has_error {
            discovery_error.clear();
        } else if 2 * failed >= count {
            // Otherwise the error would seem to blame the remaining node, which cannot serve without a quorum.
            *discovery_error = format!("{failed} of {count} known addresses cannot be reached; {discovery_error}");
        }
    }

    /// Requests a node's status, without a timeout. If the peer does not respond like a node, the failure names its address.
    pub(crate) async fn status_of(self: &Arc<Self>, address: &str) -> Result<StatusResponse, Failed> {
        let status =
            self.node(address)?.cluster().status(StatusRequest {}).await.map(tonic::Response::into_inner).map_err(Failed::from);
        if is_wrong_node(address, &status) {
            self.reconnect(address);
        }
        status.map_err(|failed| match failed {
            // A node always attaches a reason. A connection failure has none either, but is transient.
            Failed::Lost(message) => Failed::Lost(format!(
                "{address} did not respond like a Cairn node; check that this is a node's client port ({message})"
            )),
            failed => failed,
        })
    }

    /// Drops the channels to `address`, so that the next call resolves it again. Healthy connections to the wrong node would
    /// otherwise stay open indefinitely.
    fn reconnect(&self, address: &str) {
        self.nodes().retain(|kept, node| kept != address || node.age() < RECONNECT_INTERVAL_MIN);
    }

    pub(crate) fn attempt_timeout(&self) -> Duration {
        self.attempt_timeout
    }

    /// The idle timeout of a read that has `time` left. Half of the time is reserved for another node, and the cap keeps a long
    /// deadline from prolonging the wait for a stalled node.
    pub(crate) fn idle_timeout(&self, time: Duration) -> Duration {
        (time / 2).min(FOLLOW_IDLE_TIMEOUT.max(self.attempt_timeout))
    }

    /// The number of shards, once known.
    pub(crate) fn shards(&self) -> Option<u16> {
        self.map().shards()
    }

    pub(crate) fn cluster_id(&self) -> Option<String> {
        self.map().cluster_id()
    }

    /// Returns the channels to an address, creating them if necessary.
    pub(crate) fn node(self: &Arc<Self>, address: &str) -> Result<Arc<Node>, Failed> {
        if let Some(node) = self.usable(address) {
            return Ok(node);
        }
        // On a new runtime, no discovery round may restart the refresh task for a long time.
        if self.shards().is_some() {
            self.ensure_member_refresh();
        }
        let (cluster, known, is_advertised) = {
            let map = self.map();
            (map.cluster(), map.addresses(), map.is_advertised(address))
        };
        let named = Address { host_and_port: address.to_owned(), is_advertised };
        let node = Node::new(
            &named,
            &self.connector,
            &Headers { cluster, forward: false, token: self.token.clone(), reason: self.reason.clone() },
            self.attempt_timeout,
            self.is_deposed(address),
        )
        .map_err(|error| Failed::NotSent(error.to_string()))?;
        let mut nodes = self.nodes();
        // Drop the connections to nodes that have left the cluster.
        nodes.retain(|kept, node| node.is_usable() && (known.contains(kept) || kept == address));
        // Another caller may have inserted the node first.
        Ok(nodes.entry(address.to_owned()).or_insert(node).clone())
    }

    /// Returns a callback that checks with the cluster whether the node at `address` has lost all its leaderships.
    fn is_deposed(self: &Arc<Self>, address: &str) -> IsDeposed {
        // Weak, because the router owns the nodes.
        let (router, address) = (Arc::downgrade(self), address.to_owned());
        Arc::new(move || {
            let (router, address) = (router.upgrade(), address.clone());
            let check = async move {
                let Some(router) = router else { return false };
                router.refresh_unless_recent().await;
                router.map().is_deposed(&address)
            };
            check.boxed()
        })
    }

    pub(crate) fn random_u64(&self) -> u64 {
        self.random.lock().unwrap_or_else(PoisonError::into_inner).next_u64()
    }

    pub(crate) fn random_uuid(&self) -> Uuid {
        let mut bytes = [0; 16];
        self.random.lock().unwrap_or_else(PoisonError::into_inner).fill_bytes(&mut bytes);
        uuid::Builder::from_random_bytes(bytes).into_uuid()
    }

    /// Lock order: `map` before `nodes` or `fallback`.
    fn nodes(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Node>>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn map(&self) -> MutexGuard<'_, ShardMap> {
        self.map.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends the last discovery error, if any, to `what`.
    pub(crate) fn with_discovery_error(&self, what: &str) -> String {
        let discovery_error = self.discovery_error.lock().unwrap_or_else(PoisonError::into_inner);
        if discovery_error.is_empty() { what.to_owned() } else { format!("{what} ({discovery_error})") }
    }
}

#[cfg(test)]
mod tests;
