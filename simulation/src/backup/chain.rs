//! A chain of dependent writes: each goes to the next shard, as soon as the one before it is acknowledged. A cut that is not
//! taken at one instant is likely to break it.

use std::time::Duration;

use cairn_client::Write;
use cairn_machine::{PersistenceId, SequenceNumber, ShardId, WriterId};

use super::Backup;
use crate::history::{Call, Response};
use crate::site::Site;
use crate::workload::payload::Stamp;
use crate::workload::recorder::written;
use crate::workload::{self, Recorder};

/// The chain's client number in the history.
pub(crate) const CHAIN_CLIENT: u16 = u16::MAX - 2;
const WRITER: &str = "chain";
/// The longest pause between two rounds over the shards.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The chain's journals, in shard order.
pub(super) fn journals(shards: u16) -> Vec<PersistenceId> {
    (0..shards).map(|shard| workload::journal_in("(chain) ", ShardId(shard), shards)).collect()
}

/// The chain's write of one event, without a condition.
pub(super) fn write(journal: &PersistenceId, number: u64, operation: u32) -> (Write, Stamp) {
    let stamp = Stamp { client: CHAIN_CLIENT, operation, index: 0, padding: 0, fold: None };
    let (writer, events) = (WriterId::new(WRITER).expect("valid writer id"), vec![stamp.event(journal, SequenceNumber(number))]);
    (Write { persistence_id: journal.clone(), writer, epoch: None, after: None, atomic_writes: vec![events] }, stamp)
}

pub(super) async fn run(backup: &Backup) {
    let Backup { plan, until, .. } = backup;
    let (mut rng, journals) = (backup.rng.stream("chain"), journals(plan.shards));
    let (cairn, recorder) =
        (Site::Simulated.connect(plan, &mut rng), Recorder::new(CHAIN_CLIENT, backup.history.clone(), plan.bug));
    let mut operations = 0..;
    for number in 1.. {
        for (journal, operation) in journals.iter().zip(&mut operations) {
            let (write, stamp) = write(journal, number, operation);
            let atomic_writes = vec![vec![(number, stamp)]];
            let call = Call::Write { writer: WRITER.to_owned(), epoch: None, after: None, atomic_writes };
            loop {
                if until.is_over() {
                    return;
                }
                let id = recorder.begin(journal.as_str(), call.clone());
                let outcome = cairn.write(&write).await;
                let is_acknowledged = outcome.is_ok();
                recorder.end(id, outcome.map(|reply| Response::Written(reply.outcomes.into_iter().map(written).collect())));
                if is_acknowledged {
                    break;
                }
                tokio::time::sleep(PAUSE_MAX).await;
            }
        }
        tokio::time::sleep(rng.time(Duration::ZERO, PAUSE_MAX)).await;
    }
}
