//! Swarm test of a ledger. Tellers fence each other and transfer money under random faults. In every run the total balance must
//! not change, no account may be overdrawn, and no acknowledged transfer may be lost.
//!
//!     cargo run --profile simulation -p cairn-simulation --example ledger

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_client::{Cairn, Error, StoredEvent};
use cairn_simulation::{Cluster, SimRng, Simulation};

const SEEDS: std::ops::RangeInclusive<u64> = 1..=3;
const TELLERS: u64 = 3;
const TRANSFERS_PER_TELLER: u64 = 120;
const ACCOUNTS: u64 = 4;
const OPENING_BALANCE: i64 = 100;
/// Minimum number of acknowledged transfers per run. A run that serves no requests would pass vacuously.
const ACKNOWLEDGED_MIN: u64 = TELLERS * TRANSFERS_PER_TELLER / 3;

/// Names of transfers that were acknowledged.
type Acknowledged = Arc<Mutex<BTreeSet<String>>>;
type ClientResult = Result<(), Box<dyn std::error::Error>>;

pub(crate) fn main() {
    for seed in SEEDS {
        let acknowledged = Acknowledged::default();
        let mut simulation = Simulation::new(seed).swarm();
        let (done, mut tellers_done) = tokio::sync::watch::channel(0);
        for number in 1..=TELLERS {
            let (acknowledged, done) = (acknowledged.clone(), done.clone());
            simulation = simulation.client(move |cluster| async move {
                teller(cluster, number, acknowledged).await?;
                done.send_modify(|count| *count += 1);
                Ok(())
            });
        }
        let all = acknowledged.clone();
        let report = simulation.run(move |cluster| async move {
            // Wait for the tellers: the audit would miss a transfer that is acknowledged after it starts.
            tellers_done.wait_for(|count| *count == TELLERS).await?;
            cluster.heal_for_good().await;
            audit(&cluster.client(), &all).await
        });
        let transfers = acknowledged.lock().expect("lock is not poisoned").len() as u64;
        assert!(transfers >= ACKNOWLEDGED_MIN, "seed {seed}: only {transfers} transfers were acknowledged");
        println!("seed {seed}: {transfers} transfers acknowledged, the total is correct; faults: {:?}", report.faults);
    }
}

/// Attempts `TRANSFERS_PER_TELLER` transfers, recovering after each failure.
async fn teller(cluster: Cluster, number: u64, acknowledged: Acknowledged) -> ClientResult {
    let (cairn, mut rng) = (cluster.client(), cluster.rng("transfers"));
    let mut transfers = 0;
    while transfers < TRANSFERS_PER_TELLER {
        match shift(&cairn, &mut rng, number, &mut transfers, &acknowledged).await {
            Ok(()) => {}
            // Another teller claimed the ledger, or the outcome of the last transfer is unknown. Recover and continue.
            Err(Error::Fenced { .. } | Error::Conflict { .. } | Error::EpochMoved { .. }) => {}
            Err(Error::Unknown { .. } | Error::Unavailable { .. } | Error::ReadOnly { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(rng.time(Duration::from_millis(50), Duration::from_millis(2_000))).await;
    }
    Ok(())
}

/// Claims the ledger, recovers the balances, and makes up to eight transfers. Fails if another teller claims it.
async fn shift(
    cairn: &Cairn,
    rng: &mut SimRng,
    teller: u64,
    transfers: &mut u64,
    acknowledged: &Acknowledged,
) -> Result<(), Error> {
    let recovered = cairn.journal("ledger")?.recover().start().await?;
    let mut ledger = recovered.writer.expect("recovery claims the journal by default");
    let mut balances = Balances::default();
    for stored in recovered.events.collect_all().await? {
        balances.post(&stored);
    }
    for _ in 0..rng.number(1, 8) {
        if *transfers >= TRANSFERS_PER_TELLER {
            return Ok(());
        }
        let (from, to) = (rng.number(1, ACCOUNTS), rng.number(1, ACCOUNTS));
        let amount = i64::try_from(rng.number(1, 40)).expect("the amount is small");
        if balances.of(from) < amount {
            continue;
        }
        let name = format!("{teller}/{transfers}");
        // Count every attempt, so that no name is reused.
        *transfers += 1;
        // Both postings go in one atomic write, so the ledger never shows only one.
        ledger.append_all([format!("{name} {from} {}", -amount), format!("{name} {to} {amount}")]).await?;
        acknowledged.lock().expect("lock is not poisoned").insert(name);
        balances.move_money(from, to, amount);
    }
    Ok(())
}

/// Checks the ledger against the acknowledged transfers.
async fn audit(cairn: &Cairn, acknowledged: &Acknowledged) -> ClientResult {
    let (mut balances, mut names) = (Balances::default(), BTreeMap::<String, u32>::new());
    for stored in cairn.journal("ledger")?.replay(..).start().collect_all().await? {
        *names.entry(balances.post(&stored)).or_default() += 1;
        assert!(balances.0.values().all(|balance| *balance >= -OPENING_BALANCE), "overdrawn: {balances:?}");
    }
    assert!(names.values().all(|postings| *postings == 2), "partial or duplicate transfer: {names:?}");
    assert_eq!(balances.0.values().sum::<i64>(), 0, "money appeared or vanished: {balances:?}");
    let acknowledged = acknowledged.lock().expect("lock is not poisoned");
    let missing: Vec<_> = acknowledged.iter().filter(|name| !names.contains_key(*name)).collect();
    assert!(missing.is_empty(), "acknowledged transfers were lost: {missing:?}");
    Ok(())
}

/// Each account's change from its opening balance.
#[derive(Debug, Default)]
struct Balances(BTreeMap<u64, i64>);

impl Balances {
    /// Applies a posting and returns the name of its transfer.
    fn post(&mut self, stored: &StoredEvent) -> String {
        let text = String::from_utf8_lossy(&stored.event.payload.bytes).into_owned();
        let words: Vec<_> = text.split(' ').collect();
        let [name, account, amount] = words[..] else { panic!("not a posting: {text:?}") };
        *self.0.entry(account.parse().expect("a number")).or_default() += amount.parse::<i64>().expect("a number");
        name.to_owned()
    }

    fn of(&self, account: u64) -> i64 {
        OPENING_BALANCE + self.0.get(&account).copied().unwrap_or_default()
    }

    fn move_money(&mut self, from: u64, to: u64, amount: i64) {
        *self.0.entry(from).or_default() -= amount;
        *self.0.entry(to).or_default() += amount;
    }
}
