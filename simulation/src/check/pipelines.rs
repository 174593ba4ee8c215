//! Forwarding checkers: compare what the [thin client](crate::workload::thin) sent with what reached the log. One property per
//! file.
//!
//! The history alone is not enough, because the state machine answers a repeated write like the original, and rejects one that
//! was overtaken.

mod f1_proposed_once;
mod f2_pipeline_order;
mod f3_highest_is_final;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use cairn_machine::{Command, Reply, WriteOutcome};
use cairn_node::internals::AppliedEntry;

use crate::check::Finding;
use crate::history::{Call, Operation};
use crate::machine::host_name;
use crate::workload::thin::{JOURNAL_PREFIX, THIN_CLIENT};

/// The thin client's writes in the committed log: by journal, in log order.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoggedWrites(BTreeMap<String, Vec<Logged>>);

/// One occurrence of a write in the log.
#[derive(Clone, Copy, Debug)]
struct Logged {
    number: u64,
    /// The index of its entry.
    index: u64,
    is_stored: bool,
    /// Whether it was proposed by another node than the one that received it.
    is_forwarded: bool,
}

impl LoggedWrites {
    /// Adds an entry that no node has applied before. `proposer` is the machine of its leader.
    pub(crate) fn add(&mut self, applied: &AppliedEntry<'_>, proposer: u64) {
        let commands = applied.batch.into_iter().flat_map(|batch| &batch.commands);
        for (command, decision) in commands.zip(applied.decisions) {
            if let (Command::Write(write), Reply::Write(reply)) = (command, &decision.reply)
                && write.persistence_id.as_str().starts_with(JOURNAL_PREFIX)
                && let Some(atomic_write) = write.atomic_writes.first()
            {
                self.0.entry(write.persistence_id.as_str().to_owned()).or_default().push(Logged {
                    number: atomic_write.first().0,
                    index: applied.entry.index,
                    is_stored: matches!(reply.outcomes[..], [WriteOutcome::Stored { .. }]),
                    is_forwarded: write.writer.as_str() != host_name(proposer),
                });
            }
        }
    }

    /// The number of writes that reached the log through a relay.
    pub(crate) fn forwarded(&self) -> u64 {
        self.0.values().flatten().filter(|logged| logged.is_forwarded).count() as u64
    }
}

/// One journal of one pipeline.
struct Journal<'a> {
    /// Its operations with their ids, in send order.
    sent: Vec<(usize, &'a Operation)>,
    logged: &'a [Logged],
}

impl Journal<'_> {
    /// Where an operation appears in the log. A read never does.
    fn occurrences(&self, operation: &Operation) -> Vec<Logged> {
        let Call::Write { atomic_writes, .. } = &operation.call else { return Vec::new() };
        self.logged.iter().filter(|logged| logged.number == atomic_writes[0][0].0).copied().collect()
    }
}

/// A property's name and its checker, which returns a description of the violation.
type Property = (&'static str, fn(&Journal<'_>) -> Result<(), String>);

const PROPERTIES: [Property; 3] =
    [("F1", f1_proposed_once::check), ("F2", f2_pipeline_order::check), ("F3", f3_highest_is_final::check)];

/// Checks every property, once all entries are applied.
pub(crate) fn check_all(operations: &[Operation], log: &LoggedWrites) -> Result<(), Finding> {
    let mut journals = BTreeMap::new();
    for (id, operation) in operations.iter().enumerate().filter(|(_, operation)| operation.client == THIN_CLIENT) {
        let name = operation.persistence_id.as_str();
        let empty = || Journal { sent: Vec::new(), logged: log.0.get(name).map_or(&[], Vec::as_slice) };
        journals.entry(name).or_insert_with(empty).sent.push((id, operation));
    }
    for (property, check) in PROPERTIES {
        for (name, journal) in &journals {
            check(journal).map_err(|what| (property, format!("{name:?}: {what}")))?;
        }
    }
    Ok(())
}
