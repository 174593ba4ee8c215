//! Scripted test. The leader is partitioned during a series of writes. No acknowledged write is lost or duplicated.
//!
//!     cargo run --profile simulation -p cairn-simulation --example partition

use std::time::Duration;

use cairn_client::Submitted;
use cairn_simulation::{Cluster, Cut, Simulation, Who};

const DEPOSITS: usize = 200;
/// Delay between deposits. It is shorter than a write's latency, so when the partition starts some deposits are acknowledged,
/// some are only stored, and some are in flight.
const PAUSE: Duration = Duration::from_millis(1);

pub(crate) fn main() {
    let report = Simulation::new(7).nodes(3).client(follow).run(write);
    println!(
        "{DEPOSITS} deposits acknowledged and found exactly once; faults: {:?}; simulated time: {:?}",
        report.faults, report.elapsed
    );
}

/// Pipelines writes, and isolates the leader after half of them are submitted.
async fn write(cluster: Cluster) -> Result<(), Box<dyn std::error::Error>> {
    let mut account = cluster.client().journal("account-1")?.claim().await?;
    let mut in_flight: Vec<Submitted> = Vec::new();
    for number in 0..DEPOSITS {
        if number == DEPOSITS / 2 {
            in_flight.remove(0).await?;
            let leader = cluster.partition(Who::Leader(0), Cut::Isolate).await;
            println!("isolated node {leader}, the leader, after {number} deposits were submitted");
        }
        in_flight.push(account.submit(format!("deposited {number}")).await?);
        tokio::time::sleep(PAUSE).await;
    }
    for acknowledged in in_flight {
        acknowledged.await?;
    }
    cluster.heal().await;
    let events = account.journal().replay(..).start().collect_all().await?;
    let found: Vec<_> = events.iter().map(|stored| String::from_utf8_lossy(&stored.event.payload.bytes).into_owned()).collect();
    let wanted: Vec<_> = (0..DEPOSITS).map(|number| format!("deposited {number}")).collect();
    assert_eq!(found, wanted);
    Ok(())
}

/// Tails the same journal from another client host, and expects no gap or duplicate.
async fn follow(cluster: Cluster) -> Result<(), Box<dyn std::error::Error>> {
    let mut events = cluster.client().journal("account-1")?.follow(1);
    for number in 0..DEPOSITS {
        let stored = events.next().await?.expect("a follow stream never ends");
        assert_eq!(stored.event.payload.bytes, format!("deposited {number}").as_bytes());
    }
    Ok(())
}
