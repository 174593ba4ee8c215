//! Persistent actors in a swarm: accounts of two branches pay each other, delivering at least once, while everything fails that can. The
//! branches take the accounts from each other, and crash in the middle of payments. No money may appear or vanish, and no acknowledged
//! payment may be missing.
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
/// A branch is one process after the other: each crashes, and the next one has only the journals.
const LIVES_OF_A_BRANCH: usize = 4;
const PAYMENTS_OF_A_LIFE: usize = 15;
/// From the beginning of its last payment: some round trips.
const CRASH_AFTER_MAX: Duration = Duration::from_millis(50);
const ACCOUNTS: u64 = 4;
/// How long a branch waits for an answer.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long an account tries to find out what became of a write. By default that outlasts every outage here, and none would ever fail.
const WRITE_TIME: Duration = Duration::from_secs(2);
/// How long the last payments may take to arrive once all is healed.
const SETTLED_MAX: Duration = Duration::from_secs(120);
/// Of the payments of a world, so many are acknowledged at least: one that serves nobody loses nothing, and proves nothing.
const ACKNOWLEDGED_MIN: usize = BRANCHES * LIVES_OF_A_BRANCH * PAYMENTS_OF_A_LIFE / 3;

/// Kinds of faults, as a report names them: over all worlds, one of each row strikes at least.
const STRIKE: [&[&str]; 4] = [
    &["partition", "one-way partition", "partial partition", "bridge"],
    &["kill", "power cut", "all down", "quorum lost"],
    &["read error", "write error", "sync error"],
    &["slow disk", "stuck disk", "full disk"],
];

/// Names of payments that were acknowledged.
type Acknowledged = Arc<Mutex<BTreeSet<String>>>;
type Ended = Result<(), Box<dyn std::error::Error>>;

pub(crate) fn main() {
    let mut struck = BTreeSet::new();
    for seed in SEEDS {
        let acknowledged = Acknowledged::default();
        let mut simulation = Simulation::new(seed).shards(2).swarm();
        // How many processes of each branch have crashed.
        let crashes = [0; BRANCHES].map(watch::Sender::new);
        for (branch, crashes) in crashes.iter().enumerate() {
            for life in 0..LIVES_OF_A_BRANCH {
                let (acknowledged, crashes) = (acknowledged.clone(), crashes.clone());
                simulation = simulation.client(move |cluster| async move {
                    crashes.subscribe().wait_for(|count| *count == life).await?;
                    pay(&cluster, &format!("{branch}/{life}"), acknowledged).await?;
                    // A closure that returns is a process that is gone, whatever its actors are doing.
                    crashes.send_replace(life + 1);
                    Ok(())
                });
            }
        }
        let all = acknowledged.clone();
        let report = simulation.run(move |cluster| async move {
            for crashes in crashes {
                crashes.subscribe().wait_for(|count| *count == LIVES_OF_A_BRANCH).await?;
            }
            cluster.heal_for_good().await;
            let accounts = open(&cluster).accounts;
            settle(&accounts).await?;
            // Anew: an account that was asked early may have been paid since.
            assert_eq!(settle(&accounts).await?, ACCOUNTS * OPENING_BALANCE, "the sum of money");
            let wrong = Ledger::read(&cluster.client(), ACCOUNTS).await?.wrong(&all.lock().expect("nobody panicked"));
            assert!(wrong.is_empty(), "money appeared or vanished: {wrong:#?}");
            Ok(())
        });
        let payments = acknowledged.lock().expect("nobody panicked").len();
        assert!(payments >= ACKNOWLEDGED_MIN, "seed {seed}: only {payments} payments were acknowledged");
        println!("seed {seed}: {payments} payments acknowledged, the total is right; faults: {:?}", report.faults);
        struck.extend(report.faults.into_keys());
    }
    for kinds in STRIKE {
        assert!(kinds.iter().any(|kind| struck.contains(kind)), "none of {kinds:?} struck, so that nothing is proved of them");
    }
}

/// Pays, whatever happens, and returns in the middle of the last payment: before it is stored, or before the money has arrived.
async fn pay(cluster: &Cluster, process: &str, acknowledged: Acknowledged) -> Ended {
    let (here, mut dice) = (open(cluster), cluster.rng("payments"));
    let cut_off_at = dice.count(2, PAYMENTS_OF_A_LIFE / 2);
    for payment in 1..=PAYMENTS_OF_A_LIFE {
        // The swarm mostly hits processes that do not run. This one comes back to accounts that the other branch has taken.
        if payment == cut_off_at {
            cluster.cut_off_here_for(dice.time(Duration::from_secs(1), PATIENCE / 2)).await;
        }
        tokio::time::sleep(dice.time(Duration::from_millis(50), Duration::from_millis(1_500))).await;
        let (from, to, amount) = (dice.number(1, ACCOUNTS), dice.number(1, ACCOUNTS), dice.number(1, 40));
        let name = format!("{process}/{payment}");
        let command = |reply_to| Command::Pay { name: name.clone(), to: account_name(to), amount, reply_to };
        let patience = if payment < PAYMENTS_OF_A_LIFE { PATIENCE } else { dice.time(Duration::ZERO, CRASH_AFTER_MAX) };
        // No answer says nothing of the payment: it may be made or not, but not by half.
        if let Ok(true) = here.accounts.get(account_name(from))?.ask(patience, command).await {
            acknowledged.lock().expect("nobody panicked").insert(name);
        }
    }
    Ok(())
}

/// The accounts as one process has them. Once a process: its seed is the same each time, and two systems must not share one.
fn open(cluster: &Cluster) -> Branch {
    let seed = cluster.rng("accounts").number(0, u64::MAX);
    Branch::open(
        &ActorSystem::builder(cluster.client()).seed(seed).build(),
        WriteRetry { time: WRITE_TIME, ..WriteRetry::default() },
    )
}

/// Waits until every payment has arrived, and its payer knows. Gives the sum of the balances that the accounts told then.
async fn settle(accounts: &Entities<Account>) -> Result<u64, Box<dyn std::error::Error>> {
    let end = tokio::time::Instant::now() + SETTLED_MAX;
    loop {
        let (mut under_way, mut sum) = (0, 0);
        for number in 1..=ACCOUNTS {
            let asked = accounts.get(account_name(number))?.ask(PATIENCE, |reply_to| Command::Look { reply_to }).await;
            sum += asked.as_ref().map_or(0, |seen| seen.balance);
            // Who gave no answer may have some.
            under_way += asked.map_or(1, |seen| seen.under_way);
        }
        if under_way == 0 {
            return Ok(sum);
        }
        assert!(tokio::time::Instant::now() < end, "{under_way} payments do not arrive");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
