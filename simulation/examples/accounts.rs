//! Swarm test of persistent actors. Accounts in two branches pay each other with at-least-once delivery under random faults. The
//! branches fence each other's accounts and crash during payments. The total balance must not change, and no acknowledged payment
//! may be lost.
//!
//!     cargo run --profile simulation -p cairn-simulation --example accounts

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_actor::kind::WriteRetry;
use cairn_actor::{ActorSystem, Entities};
use cairn_simulation::{Cluster, Simulation};
use tokio::sync::watch;

#[path = "../../client/actor/examples/bank/account.rs"]
mod account;
#[path = "../../client/actor/examples/bank/ledger.rs"]
mod ledger;

use account::{Account, Branch, Command, OPENING_BALANCE, account_name};
use ledger::Ledger;

const SEEDS: std::ops::RangeInclusive<u64> = 1..=5;
const BRANCHES: usize = 2;
/// Each branch runs as this many consecutive processes. Each one crashes, and the next recovers from the journals.
const PROCESSES_PER_BRANCH: usize = 4;
const PAYMENTS_PER_PROCESS: usize = 15;
/// Maximum time from the start of a process's last payment to its crash: a few round trips.
const CRASH_AFTER_MAX: Duration = Duration::from_millis(50);
const ACCOUNTS: u64 = 4;
/// How long a branch waits for a reply.
const ASK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an account retries a write with an unknown outcome. The default outlasts every outage here, so no write would fail.
const WRITE_TIME: Duration = Duration::from_secs(2);
/// How long the last payments may take to arrive after all faults are healed.
const SETTLED_MAX: Duration = Duration::from_secs(120);
/// Minimum number of acknowledged payments per run. A run that serves no requests would pass vacuously.
const ACKNOWLEDGED_MIN: usize = BRANCHES * PROCESSES_PER_BRANCH * PAYMENTS_PER_PROCESS / 3;

/// Fault kinds, as named in the report. At least one kind from each row must occur in some run.
const REQUIRED_FAULTS: [&[&str]; 4] = [
    &["partition", "one-way partition", "partial partition", "bridge"],
    &["kill", "power cut", "all down", "quorum lost"],
    &["read error", "write error", "sync error"],
    &["slow disk", "stuck disk", "full disk"],
];

/// Names of payments that were acknowledged.
type Acknowledged = Arc<Mutex<BTreeSet<String>>>;
type ClientResult = Result<(), Box<dyn std::error::Error>>;

pub(crate) fn main() {
    let mut occurred = BTreeSet::new();
    for seed in SEEDS {
        let acknowledged = Acknowledged::default();
        let mut simulation = Simulation::new(seed).shards(2).swarm();
        // How many processes of each branch have crashed.
        let crashes = [0; BRANCHES].map(watch::Sender::new);
        for (branch, crashes) in crashes.iter().enumerate() {
            for generation in 0..PROCESSES_PER_BRANCH {
                let (acknowledged, crashes) = (acknowledged.clone(), crashes.clone());
                simulation = simulation.client(move |cluster| async move {
                    crashes.subscribe().wait_for(|count| *count == generation).await?;
                    pay(&cluster, &format!("{branch}/{generation}"), acknowledged).await?;
                    // Returning from the closure kills the process, whatever its actors are doing.
                    crashes.send_replace(generation + 1);
                    Ok(())
                });
            }
        }
        let all = acknowledged.clone();
        let report = simulation.run(move |cluster| async move {
            for crashes in crashes {
                crashes.subscribe().wait_for(|count| *count == PROCESSES_PER_BRANCH).await?;
            }
            cluster.heal_for_good().await;
            let accounts = open(&cluster).accounts;
            settle(&accounts).await?;
            // Query again: an account that was queried early may have received a payment since.
            assert_eq!(settle(&accounts).await?, ACCOUNTS * OPENING_BALANCE, "total balance");
            let wrong = Ledger::read(&cluster.client(), ACCOUNTS).await?.wrong(&all.lock().expect("lock is not poisoned"));
            assert!(wrong.is_empty(), "money appeared or vanished: {wrong:#?}");
            Ok(())
        });
        let payments = acknowledged.lock().expect("lock is not poisoned").len();
        assert!(payments >= ACKNOWLEDGED_MIN, "seed {seed}: only {payments} payments were acknowledged");
        println!("seed {seed}: {payments} payments acknowledged, the total is correct; faults: {:?}", report.faults);
        occurred.extend(report.faults.into_keys());
    }
    for kinds in REQUIRED_FAULTS {
        assert!(kinds.iter().any(|kind| occurred.contains(kind)), "none of {kinds:?} occurred, so they are untested");
    }
}

/// Makes payments, ignoring failures, and returns during the last one: before it is stored or before the money arrives.
async fn pay(cluster: &Cluster, process: &str, acknowledged: Acknowledged) -> ClientResult {
    let (branch, mut rng) = (open(cluster), cluster.rng("payments"));
    let cut_off_at = rng.count(2, PAYMENTS_PER_PROCESS / 2);
    for payment in 1..=PAYMENTS_PER_PROCESS {
        // Random faults mostly hit idle processes. Disconnect this one, so that it finds its accounts fenced by the other branch.
        if payment == cut_off_at {
            cluster.cut_off_here_for(rng.time(Duration::from_secs(1), ASK_TIMEOUT / 2)).await;
        }
        tokio::time::sleep(rng.time(Duration::from_millis(50), Duration::from_millis(1_500))).await;
        let (from, to, amount) = (rng.number(1, ACCOUNTS), rng.number(1, ACCOUNTS), rng.number(1, 40));
        let name = format!("{process}/{payment}");
        let command = |reply_to| Command::Pay { name: name.clone(), to: account_name(to), amount, reply_to };
        let timeout = if payment < PAYMENTS_PER_PROCESS { ASK_TIMEOUT } else { rng.time(Duration::ZERO, CRASH_AFTER_MAX) };
        // After a timeout the outcome is unknown: the payment may or may not happen, but never partially.
        if let Ok(true) = branch.accounts.get(account_name(from))?.ask(timeout, command).await {
            acknowledged.lock().expect("lock is not poisoned").insert(name);
        }
    }
    Ok(())
}

/// Opens the accounts for one process. Call it once per process: each call yields the same seed, and two actor systems must not
/// share a seed.
fn open(cluster: &Cluster) -> Branch {
    let seed = cluster.rng("accounts").number(0, u64::MAX);
    Branch::open(
        &ActorSystem::builder(cluster.client()).seed(seed).build(),
        WriteRetry { time: WRITE_TIME, ..WriteRetry::default() },
    )
}

/// Waits until every payment has arrived and been confirmed to its payer. Returns the sum of the reported balances.
async fn settle(accounts: &Entities<Account>) -> Result<u64, Box<dyn std::error::Error>> {
    let end = tokio::time::Instant::now() + SETTLED_MAX;
    loop {
        let (mut under_way, mut sum) = (0, 0);
        for number in 1..=ACCOUNTS {
            let asked = accounts.get(account_name(number))?.ask(ASK_TIMEOUT, |reply_to| Command::Look { reply_to }).await;
            sum += asked.as_ref().map_or(0, |seen| seen.balance);
            // An account that did not reply may still have payments in flight.
            under_way += asked.map_or(1, |seen| seen.under_way);
        }
        if under_way == 0 {
            return Ok(sum);
        }
        assert!(tokio::time::Instant::now() < end, "{under_way} payments did not arrive in time");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
