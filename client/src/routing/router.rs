//! Brings each call to the node that can serve it, and again, until it is answered or its deadline ends.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use cairn_api::v1::{Failure, Reason, StatusRequest, StatusResponse};
use cairn_machine::{ShardId, Slice};
use futures::future::Shared;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use crate::error::Error;
use crate::limits::{
    DOUBT_INTERVAL_MIN, FOLLOW_SILENCE_MAX, MEMBERS_INTERVAL, RECONNECT_INTERVAL_MIN, REFRESH_INTERVAL_MIN, SILENCE_DOUBTED,
    STATUS_GRACE, STATUS_TIMEOUT,
};
use crate::routing::attempt::Failed;
use crate::routing::retry::Retry;
use crate::routing::shard_map::ShardMap;
use crate::timer::deadline_in;
use crate::transport::activity::ServerActivity;
use crate::transport::connector::{Address, Connector};
use crate::transport::node_channels::Node;
use crate::transport::pipeline::IsDeposed;

/// Who can serve a call.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    /// The leader of the shard that owns a slice.
    Slice(Slice),
    /// The leader of a shard.
    Shard(ShardId),
    /// Any node.
    Any,
    /// This node alone.
    Address(String),
}

/// Whether a try without an answer may have changed something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Read,
    Command,
}

/// A round of questions under way; it goes on also if nobody waits for it any more.
type Refreshing = Shared<oneshot::Receiver<()>>;

/// Knows the nodes and who leads.
pub(crate) struct Router {
    connector: Arc<dyn Connector>,
    attempt_timeout: Duration,
    random: Mutex<StdRng>,
    map: Mutex<ShardMap>,
    nodes: Mutex<BTreeMap<String, Arc<Node>>>,
    /// The last round, and when it began.
    refreshing: Mutex<Option<(Refreshing, Instant)>>,
    /// What the last round met, for messages.
    obstacle: Mutex<String>,
    /// For the one round that waits on for late answers.
    waiting_on: Semaphore,
    may_members_change: bool,
    /// Asks for the members from time to time, from the first round on.
    asking_for_members: Mutex<Option<AbortOnDropHandle<()>>>,
}

fn is_over(round: &Refreshing) -> bool {
    // Not `peek`: that knows only what somebody has waited for to its end.
    round.clone().now_or_never().is_some()
}

async fn ask_for_members(router: Weak<Router>) {
    loop {
        tokio::time::sleep(MEMBERS_INTERVAL).await;
        let Some(router) = router.upgrade() else { return };
        drop(router.refresh());
    }
}

/// The error of a call whose last try was answered so, after tries of which one may have taken effect.
pub(crate) fn final_error(failure: &Failure, may_be_applied: bool) -> Error {
    match Error::from_failure(failure.clone()) {
        error if may_be_applied && error.is_of_one_try() => Error::Unknown { message: error.to_string() },
        error => error,
    }
}

/// When there is reason to ask whether the node of a try that says nothing from now on still leads; at its deadline at the latest.
pub(crate) fn doubted_at(deadline: Instant) -> Instant {
    deadline.min(deadline_in(SILENCE_DOUBTED))
}

/// Whether a name may have led to somebody else: another member answers there, or a node that is none yet, or somebody refuses to, as a node
/// of another cluster does.
fn is_misled(address: &str, status: &Result<StatusResponse, Failed>) -> bool {
    match status {
        Ok(status) if status.nodes.is_empty() => true,
        Ok(status) => {
            // Two, while one replaces the other.
            let mut there = status.nodes.iter().filter(|member| member.client_address == address).peekable();
            there.peek().is_some() && there.all(|member| member.node_id != status.node_id)
        }
        Err(failed) => matches!(failed, Failed::Answered(_)),
    }
}

/// The shard whose leader is asked, if it is one and known.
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
            attempt_timeout,
            random: Mutex::new(StdRng::seed_from_u64(seed)),
            map: Mutex::new(ShardMap::new(endpoints)),
            nodes: Mutex::default(),
            refreshing: Mutex::default(),
            obstacle: Mutex::default(),
            waiting_on: Semaphore::new(1),
            may_members_change,
            asking_for_members: Mutex::default(),
        }
    }

    /// Calls until there is an answer or the deadline ends.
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

    /// As [`Router::call`], for a command that takes several calls: `may_be_applied` says whether an earlier one may have carried it out, and
    /// then whether this one may have.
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
        // Most calls are answered at the first try, and need none.
        let mut retry = None;
        loop {
            match self.try_once(self.attempt_timeout, target, deadline, &mut attempt).await {
                Ok(result) => return Ok(result),
                Err(failed) => self.wait_for_next_try(&failed, effect, may_be_applied, &mut retry, deadline).await?,
            }
        }
    }

    /// One try of a call, which may take so long, at the node that can serve it.
    pub(crate) async fn try_once<T, Attempted>(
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
        let tried = match tokio::time::timeout_at(doubted_at(deadline), &mut attempt).await {
            Ok(tried) => tried,
            Err(_) => self.wait_in_doubt(target, node.address(), deadline, attempt).await,
        };
        tried.inspect_err(|failed| self.note(target, node.address(), failed))
    }

    /// Waits until a call may be tried again after this try; its error if it is not to be.
    pub(crate) async fn wait_for_next_try(
        &self,
        failed: &Failed,
        effect: Effect,
        may_be_applied: &mut bool,
        retry: &mut Option<Retry>,
        deadline: Instant,
    ) -> Result<(), Error> {
        *may_be_applied |= effect == Effect::Command && !failed.is_not_applied();
        if let Some(failure) = failed.final_answer() {
            return Err(final_error(failure, *may_be_applied));
        }
        if failed.is_overload() {
            ServerActivity::note();
        }
        let retry = retry.get_or_insert_with(|| Retry::new(self.random_u64()));
        if retry.wait(failed, deadline).await { Ok(()) } else { Err(failed.at_the_deadline(*may_be_applied)) }
    }

    /// Waits on for a try that is [doubted](doubted_at), as long as the node that was asked may be the one to answer it.
    pub(crate) async fn wait_in_doubt<T>(
        self: &Arc<Self>,
        target: &Target,
        address: &str,
        deadline: Instant,
        mut attempt: impl Future<Output = Result<T, Failed>> + Unpin,
    ) -> Result<T, Failed> {
        loop {
            let asked = tokio::time::timeout_at(deadline, self.is_led_elsewhere(target, address));
            let is_led_elsewhere = tokio::select! {
                biased;
                result = &mut attempt => return result,
                asked = asked => asked,
            };
            match is_led_elsewhere {
                Ok(false) if Instant::now() < deadline => {}
                Ok(true) => return Err(Failed::Lost(format!("{address} says nothing, and another node leads by now"))),
                Ok(false) | Err(_) => return Err(Failed::Lost(self.obstacle(&format!("no answer from {address} in time")))),
            }
            if let Ok(result) = tokio::time::timeout_at(doubted_at(deadline), &mut attempt).await {
                return result;
            }
        }
    }

    /// Asks around whether another node leads the shard that is meant, if a leader is. What any node can answer, or one alone, is
    /// waited for.
    async fn is_led_elsewhere(self: &Arc<Self>, target: &Target, address: &str) -> bool {
        let Some(shard) = shard_of(&self.map(), target) else { return std::future::pending().await };
        self.ask_after_silence().await;
        self.map().is_led_elsewhere(shard, address)
    }

    /// The node that can serve a call, as far as is known; asks around if it is not known.
    pub(crate) async fn locate(self: &Arc<Self>, target: &Target, deadline: Instant) -> Result<Arc<Node>, Failed> {
        if let Some(node) = self.connected(target) {
            return Ok(node);
        }
        if let Some(address) = self.address_of(target) {
            return self.node(&address);
        }
        self.check_exists(target)?;
        if tokio::time::timeout_at(deadline, self.refresh()).await.is_err() {
            return Err(self.not_located(target, "the cluster does not answer"));
        }
        self.check_exists(target)?;
        match self.address_of(target) {
            Some(address) => self.node(&address),
            None => Err(self.not_located(target, "the shard has no leader that can be reached")),
        }
    }

    /// A leader that is silent, as behind a firewall, is no obstacle of any round: that has ended before it is given up.
    fn not_located(&self, target: &Target, what: &str) -> Failed {
        let (obstacle, map) = (self.obstacle(what), self.map());
        Failed::NotSent(match shard_of(&map, target).and_then(|shard| map.last_leader(shard)) {
            Some(address) => format!("{obstacle}; the last leader known is at {address}"),
            None => obstacle,
        })
    }

    /// A shard that the cluster does not have is not waited for: their number is fixed for ever.
    fn check_exists(&self, target: &Target) -> Result<(), Failed> {
        match (target, self.shards()) {
            (Target::Shard(shard), Some(shards)) if shard.0 >= shards => {
                let message = format!("there is no shard {shard}: the cluster has {shards}");
                Err(Failed::Answered(Box::new(Failure::new(Reason::NotFound, message))))
            }
            _ => Ok(()),
        }
    }

    /// The shard's leader, if it is known and there are connections to it: what nearly every call finds.
    pub(crate) fn connected(&self, target: &Target) -> Option<Arc<Node>> {
        let map = self.map();
        let address = map.leader(shard_of(&map, target)?, Instant::now)?;
        self.usable(address)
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

    /// Learns from a failure who leads, or who does not.
    pub(crate) fn note(&self, target: &Target, address: &str, failed: &Failed) {
        let mut map = self.map();
        if let Target::Any = target {
            map.pass_over(address);
        }
        let Some(shard) = shard_of(&map, target) else { return };
        match failed {
            Failed::Answered(failure) => match (&failure.leader, failure.reason()) {
                (Some(leader), _) if !leader.client_address.is_empty() && leader.client_address != address => {
                    map.hint(shard, &leader.client_address);
                }
                // Another one than the leader has answered at its address, perhaps on one connection alone.
                (Some(leader), Reason::NotLeader) if leader.client_address == address => {
                    map.suspect(shard, address, Instant::now());
                    self.reconnect(address);
                }
                (_, Reason::NotLeader | Reason::NoLeader | Reason::Unavailable) => map.suspect(shard, address, Instant::now()),
                _ => {}
            },
            Failed::NotSent(_) | Failed::Lost(_) => map.suspect(shard, address, Instant::now()),
        }
    }

    /// Asks every known address who leads; joins the round that is under way, if there is one.
    pub(crate) fn refresh(self: &Arc<Self>) -> Refreshing {
        let mut refreshing = self.refreshing.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let begin = match refreshing.as_ref() {
            Some((round, _)) if !is_over(round) => return round.clone(),
            // However many callers look for a leader, the nodes are not asked more often than this. The clock of another runtime may have leapt.
            Some((_, begun)) => (*begun + REFRESH_INTERVAL_MIN).clamp(now, now + REFRESH_INTERVAL_MIN),
            None => now,
        };
        let (ended, round) = oneshot::channel();
        let round = round.shared();
        *refreshing = Some((round.clone(), begin));
        let router = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep_until(begin).await;
            router.keep_asking_for_members();
            router.ask_around(ended).await;
        });
        round
    }

    /// Else a client whose leaders stay would know no node that is left when they fail.
    fn keep_asking_for_members(self: &Arc<Self>) {
        let mut asking = self.asking_for_members.lock().unwrap_or_else(PoisonError::into_inner);
        // It ends with its runtime.
        if self.may_members_change && asking.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            *asking = Some(AbortOnDropHandle::new(tokio::spawn(ask_for_members(Arc::downgrade(self)))));
        }
    }

    /// Asks who leads, on behalf of those whom a leader does not answer: what the last round has brought does for a while, however many
    /// they are.
    async fn ask_after_silence(self: &Arc<Self>) {
        let has_just_asked = {
            let refreshing = self.refreshing.lock().unwrap_or_else(PoisonError::into_inner);
            refreshing.as_ref().is_some_and(|(round, begun)| {
                is_over(round) && Instant::now().checked_duration_since(*begun).is_some_and(|ago| ago < DOUBT_INTERVAL_MIN)
            })
        };
        if !has_just_asked {
            drop(self.refresh().await);
        }
    }

    /// One round, which has `ended` when enough have answered.
    async fn ask_around(self: &Arc<Self>, ended: oneshot::Sender<()>) {
        let addresses = self.map().addresses();
        let ask = |address: String| async move {
            let status = tokio::time::timeout(STATUS_TIMEOUT, self.status_of(&address)).await;
            (status.unwrap_or_else(|_| Err(Failed::Lost(format!("{address} does not answer in time")))), address)
        };
        let mut asked: FuturesUnordered<_> = addresses.into_iter().map(ask).collect();
        let (count, mut answered, mut believed) = (asked.len(), 0, Vec::new());
        let mut enough_at = Instant::now() + STATUS_TIMEOUT;
        let mut is_hindered = false;
        // The node for what any can answer gets its time of grace: changes of the cluster stay with it, which makes one at a time, as long as that answers.
        let mut awaited = self.map().any();
        while let Ok(Some((status, address))) = tokio::time::timeout_at(enough_at, asked.next()).await {
            awaited.take_if(|awaited| *awaited == address);
            let learnt = match status {
                Ok(status) => {
                    // One that does not answer must not hold up what another one knows.
                    enough_at = enough_at.min(Instant::now() + STATUS_GRACE);
                    answered += 1;
                    self.learn(&address, &status)
                }
                Err(failed) => Err(failed.message().to_owned()),
            };
            match learnt {
                Ok(()) => believed.push(address),
                Err(obstacle) => {
                    tracing::debug!(obstacle, "status is of no use");
                    *self.obstacle.lock().unwrap_or_else(PoisonError::into_inner) = obstacle;
                    is_hindered = true;
                }
            }
            // One alone may be cut off from the others, and still believe that it leads.
            if 2 * answered > count && self.map().is_complete(Instant::now()) && awaited.is_none() {
                break;
            }
        }
        self.map().stay_among(&believed);
        // A round in which nobody answered does not say that nothing stands in the way any more.
        if answered > 0 {
            self.sum_up_obstacle(is_hindered, count - answered - asked.len(), count);
        }
        drop(ended);
        // The few that are near may be cut off from the others, which are too far away to be heard within any round.
        if let Ok(_turn) = self.waiting_on.try_acquire() {
            while let Some((status, _)) = asked.next().await {
                // What is not believed has been told, or is by a round that it answers in time.
                drop(status.map(|status| self.map().learn(&status)));
            }
        }
    }

    fn learn(&self, address: &str, status: &StatusResponse) -> Result<(), String> {
        self.map().learn(status).map_err(|reason| {
            // That a node waits for its cluster is no news. Another cluster refuses later calls, which name this one.
            if !status.nodes.is_empty() {
                tracing::warn!(address, reason, "what a node says is not believed");
            }
            format!("{address}: {reason}")
        })
    }

    /// What stands in the way after a round in which so many of all addresses have failed.
    fn sum_up_obstacle(&self, is_hindered: bool, failed: usize, count: usize) {
        let mut obstacle = self.obstacle.lock().unwrap_or_else(PoisonError::into_inner);
        if !is_hindered {
            obstacle.clear();
        } else if 2 * failed >= count {
            // Else the one that is left, and cannot serve alone, would be blamed.
            *obstacle = format!("{failed} of {count} known addresses cannot be reached; {obstacle}");
        }
    }

    /// What one node knows of the cluster, whenever it says so. If it says something else, the failure names its address.
    pub(crate) async fn status_of(self: &Arc<Self>, address: &str) -> Result<StatusResponse, Failed> {
        let status =
            self.node(address)?.cluster().status(StatusRequest {}).await.map(tonic::Response::into_inner).map_err(Failed::from);
        if is_misled(address, &status) {
            self.reconnect(address);
        }
        status.map_err(|failed| match failed {
            // A node gives reasons. A connection that breaks gives none either, but not for long.
            Failed::Lost(message) => {
                Failed::Lost(format!("{address} does not answer as a node does: is it one's port for clients? ({message})"))
            }
            failed => failed,
        })
    }

    /// Has a name looked up again by the next call: connections to somebody else are healthy, and would last for ever.
    fn reconnect(&self, address: &str) {
        self.nodes().retain(|kept, node| kept != address || node.age() < RECONNECT_INTERVAL_MIN);
    }

    /// How long one try of a call may take.
    pub(crate) fn attempt_timeout(&self) -> Duration {
        self.attempt_timeout
    }

    /// How long a node may say nothing to a read that has so much time. The other half is for another node; and who gives a read more time
    /// does not want to wait longer for one that hangs.
    pub(crate) fn silence_max(&self, time: Duration) -> Duration {
        (time / 2).min(FOLLOW_SILENCE_MAX.max(self.attempt_timeout))
    }

    /// The shards that the cluster has, once known.
    pub(crate) fn shards(&self) -> Option<u16> {
        self.map().shards()
    }

    /// The connections to an address.
    pub(crate) fn node(self: &Arc<Self>, address: &str) -> Result<Arc<Node>, Failed> {
        if let Some(node) = self.usable(address) {
            return Ok(node);
        }
        // On a new runtime there may be no round for a long time.
        if self.shards().is_some() {
            self.keep_asking_for_members();
        }
        let (cluster, known, is_learnt) = {
            let map = self.map();
            (map.cluster(), map.addresses(), map.has_learnt(address))
        };
        let named = Address { host_and_port: address.to_owned(), is_learnt };
        let node = Node::new(&named, &self.connector, &cluster, self.attempt_timeout, self.is_deposed(address))
            .map_err(|error| Failed::NotSent(error.to_string()))?;
        let mut nodes = self.nodes();
        // Connections to nodes that left the cluster go.
        nodes.retain(|kept, node| node.is_usable() && (known.contains(kept) || kept == address));
        // Another caller may have been faster.
        Ok(nodes.entry(address.to_owned()).or_insert(node).clone())
    }

    /// Asks around whether the node at an address leads nothing any more.
    fn is_deposed(self: &Arc<Self>, address: &str) -> IsDeposed {
        // Nodes belong to the router.
        let (router, address) = (Arc::downgrade(self), address.to_owned());
        Arc::new(move || {
            let (router, address) = (router.upgrade(), address.clone());
            let asked = async move {
                let Some(router) = router else { return false };
                router.ask_after_silence().await;
                router.map().is_deposed(&address)
            };
            asked.boxed()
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

    /// Whoever holds both locks took the map's first.
    fn nodes(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Node>>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn map(&self) -> MutexGuard<'_, ShardMap> {
        self.map.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What stands in the way, with what the last round of questions met.
    pub(crate) fn obstacle(&self, what: &str) -> String {
        let obstacle = self.obstacle.lock().unwrap_or_else(PoisonError::into_inner);
        if obstacle.is_empty() { what.to_owned() } else { format!("{what} ({obstacle})") }
    }
}

#[cfg(test)]
mod tests;
