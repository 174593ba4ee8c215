//! The consumer group workload: two groups that consume what the built-in workload writes, on a client host of their own.
//!
//! Each group has a few [`member`]s, which fail, hang, stall, leave and die, and an [`operator`], which releases parked ids, and
//! pauses, moves and deletes the group. After the faults they behave, and must drain the group. The [`drill`] follows, with a third
//! group. The properties are in [`crate::check::groups`].
//!
//! Invariant: only [`Plan::groups`] starts any of this, so other runs are unaffected.

pub(crate) mod drill;
mod member;
mod operator;
pub(crate) mod record;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use cairn_api::v1::GroupSettings;
use cairn_api::v1::consumers_client::ConsumersClient;
use cairn_machine::ShardId;
use futures::future::{join, join_all};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::check::invariants::InvariantChecker;
use crate::history::now;
use crate::plan::{FAULTS_FROM, Plan};
use crate::rng::SimRng;
use crate::workload::{self, Until, payload, thin};

/// The host of all members and operators.
pub(crate) const HOST: &str = "groups";
/// The error of a member that fails a batch.
pub(crate) const ERROR: &str = "injected";
/// The longest outage of the destination, and the longest time for which a member hangs.
const TROUBLE_MAX: Duration = Duration::from_secs(8);
/// The receive limit that the protocol requires.
const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One group of a run, shared by its host and the simulator.
pub(crate) struct Group {
    pub name: String,
    pub settings: GroupSettings,
    plan: Plan,
    rng: SimRng,
    until: Until,
    checker: InvariantChecker,
    /// One in this many runs of sequence numbers is poison, and the length of a run.
    poison: (u64, u64),
    /// Whether the first write of every id is poison too.
    starts_with_poison: bool,
    /// When every batch fails.
    outage: Range<Duration>,
    /// When the first member takes batches and answers none, also after it joins again.
    hang: Range<Duration>,
    /// Set before the operator first deletes the group.
    may_be_missing: Cell<bool>,
    /// The poison writes that members can process now, by id and first sequence number.
    cured: RefCell<BTreeSet<(String, u64)>>,
    /// Set once the writers have ended. The members then stop as soon as the group is drained.
    pub is_draining: Cell<bool>,
    pub is_drained: Cell<bool>,
}

impl Group {
    /// A group without a filter and one with a filter. Their names are in different shards, if there are several.
    pub(crate) fn generate(plan: &Plan, until: &Until, checker: &InvariantChecker) -> [Self; 2] {
        let rng = SimRng::new(plan.seed).stream("groups");
        let mut filter = rng.stream("filter");
        let tag = payload::any_tag(&mut filter);
        // The workload's hot journal has this prefix.
        let (tag, prefix) = *filter.pick(&[(tag.as_str(), ""), ("", "a"), (tag.as_str(), "a")]);
        [("all-", 0, "", ""), ("filtered-", plan.shards - 1, tag, prefix)].map(|(name, shard, tag, prefix)| {
            let mut rng = rng.stream(name);
            let settings = GroupSettings {
                tag: tag.to_owned(),
                persistence_id_prefix: prefix.to_owned(),
                ack_timeout_millis: *rng.pick(&[1_000, 3_000]),
                attempts_max: *rng.pick(&[1, 3]),
                // A group that may park only one id often stops.
                parked_max: *rng.weighted(&[(1, 1), (3, 100)]),
            };
            let [outage, hang] = [(); 2].map(|()| {
                let from = rng.time(2 * FAULTS_FROM, plan.faults_end);
                from..from + rng.time(Duration::ZERO, TROUBLE_MAX)
            });
            Self {
                poison: *rng.pick(&[(100, 1), (15, 1), (15, 4)]),
                starts_with_poison: rng.chance(0.2),
                outage,
                hang,
                may_be_missing: Cell::new(false),
                name: workload::journal_in(name, ShardId(shard), plan.shards).as_str().to_owned(),
                settings,
                plan: plan.clone(),
                rng,
                until: until.clone(),
                checker: checker.clone(),
                cured: RefCell::default(),
                is_draining: Cell::new(false),
                is_drained: Cell::new(false),
            }
        })
    }

    /// Creates the group, and consumes it until it is drained.
    pub(crate) async fn run(&self) {
        operator::create(self).await;
        let members = (0..self.rng.stream("members").number(2, 3)).map(|number| member::run(self, number));
        let drained = async {
            while !self.is_draining.get() || self.checker.why_not_drained(&self.name).is_some() {
                sleep(DRAIN_POLL_INTERVAL).await;
            }
            operator::check_figures(self).await;
        };
        tokio::select! {
            biased;
            () = drained => self.is_drained.set(true),
            _ = join(join_all(members), operator::run(self)) => unreachable!("they run until they are dropped"),
        }
    }

    /// Whether every member fails this atomic write. None is poison after the faults.
    fn is_poison(&self, id: &str, write_first: u64) -> bool {
        let (one_of, run) = self.poison;
        let is_drawn = xxh3_64_with_seed(id.as_bytes(), self.plan.seed ^ (write_first / run)).is_multiple_of(one_of);
        (is_drawn || (self.starts_with_poison && write_first == 1))
            && !self.until.is_over()
            && !self.cured.borrow().contains(&(id.to_owned(), write_first))
    }

    fn is_during(&self, trouble: &Range<Duration>) -> bool {
        trouble.contains(&now()) && !self.until.is_over()
    }

    /// A new connection to a random initial member of the cluster.
    async fn connect(&self, rng: &mut SimRng) -> Option<ConsumersClient<Channel>> {
        let channel = timeout(self.plan.load.attempt_timeout, thin::connect(rng.number(1, self.plan.nodes))).await.ok()??;
        Some(ConsumersClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }
}
