//! Command dispatch: checks and admits commands, then hands them to the shard's proposer, or to its relay if another node leads.

use std::collections::VecDeque;

use cairn_api::readiness::NotReady;
use cairn_api::v1::{Failure, Reason, Retry};
use cairn_machine::{Command, Refusal, Repair, Revision, TooMany};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::{Core, Shard};
use crate::error::rpc_error::{self, RETRY_LATER, RETRY_SOON};
use crate::limits::admission::Admitted;
use crate::write::forwarding::Routing;
use crate::write::outcome::Outcome;
use crate::write::proposer::{CommandPermits, Item, Responses, Submission, Ticket};

/// Limit on atomic write outcomes per response message. Each may carry an error text.
pub(crate) const OUTCOMES_MAX: usize = 4096;

/// A command of a stream, with the id of its response.
pub(crate) fn item(request_id: u64, command: Command) -> Item {
    let outcomes = command.as_write().map_or(1, |write| write.atomic_writes.len().max(1));
    Item { ticket: Ticket { request_id, outcomes }, bytes: command.encoded_len(), command }
}

/// Fails commands of a stream.
pub(crate) fn reject(responses: &mpsc::UnboundedSender<Responses>, items: &VecDeque<Item>, failure: Failure) {
    reject_tickets(responses, items.iter().map(|item| item.ticket).collect(), failure);
}

fn reject_tickets(responses: &mpsc::UnboundedSender<Responses>, tickets: Vec<Ticket>, failure: Failure) {
    // The client may be gone.
    let _ = responses.send(Responses { tickets, outcome: Err(failure) });
}

/// Splits a proposer's responses by command.
pub(crate) fn for_each_outcome(Responses { tickets, outcome }: Responses, mut take: impl FnMut(Ticket, Outcome)) {
    match outcome {
        Ok(replies) => tickets.into_iter().zip(replies).for_each(|(ticket, reply)| take(ticket, reply.into())),
        Err(failure) => tickets.into_iter().for_each(|ticket| take(ticket, Outcome::Failure(failure.clone()))),
    }
}

/// Checks commands for a shard that this node leads.
struct Gate<'a> {
    core: &'a Core,
    shard: &'a Shard,
    /// The error for commands that need disk space, if the shard is read-only.
    no_space: Option<Failure>,
}

impl Gate<'_> {
    /// Checks that a command is within its limits and that the disk and the shard have space for it. Deletions, claims and records
    /// need almost none and are how a full disk is freed, so they are always allowed.
    fn check_command(&self, command: &Command) -> Result<(), Failure> {
        // A committed command must be applied, so limits are enforced here and never later.
        command.check()?;
        self.shard.admit_version(command, true)?;
        if let Some(write) = command.as_write()
            && write.has_origins()
        {
            let now = self.core.clock.now();
            write.atomic_writes.iter().try_for_each(|atomic_write| atomic_write.check_times(now))?;
        }
        let grows = match command {
            Command::Write(write) => !write.atomic_writes.is_empty(),
            Command::SourcedWrite(_) | Command::SnapshotChunk(_) | Command::SaveSnapshot(_) => true,
            Command::Revise(revise) => matches!(revise.revision, Revision::Repair(Repair { content: Some(_), .. })),
            Command::Claim(_)
            | Command::AbortUpload(_)
            | Command::MarkSource(_)
            | Command::DeleteTo(_)
            | Command::DeleteSnapshot(_)
            | Command::DeleteSnapshots(_)
            | Command::PutRecord(_)
            | Command::FinishUpgrade(_)
            | Command::Audit(_) => false,
        };
        if grows && let Some(failure) = &self.no_space {
            return Err(failure.clone());
        }
        // The state machine would reject it too, but only after each attempt had written the whole chunk to the log.
        if let Command::SnapshotChunk(chunk) = command
            && chunk.index == 0
            && !self.shard.store().accepts_upload(chunk.save_id, self.core.clock.now())
        {
            return Err(Refusal::TooMany { what: TooMany::Uploads }.into());
        }
        Ok(())
    }
}

impl Core {
    /// Runs one command and waits for its response.
    pub(crate) async fn execute<Response>(
        &self,
        command: Command,
        routing: Routing,
        deadline: Instant,
    ) -> Result<Response, Failure>
    where
        Response: TryFrom<Outcome, Error = Failure>,
    {
        let shard = self.shard_of(command.persistence_id());
        let outcome = async {
            if routing.forwards(&shard.group) {
                let (sender, outcome) = oneshot::channel();
                let mut sender = Some(sender);
                // The caller may be gone.
                self.forward(shard, [item(0, command)].into(), move |_, outcome| drop(sender.take().map(|to| to.send(outcome))));
                return outcome.await.map_err(|_| Failure::unknown("the node is stopping"));
            }
            self.gate(shard)?.check_command(&command)?;
            let bytes = command.encoded_len();
            let (submission, reply) = Submission::of_one(command, bytes, self.admit_proposal(shard, 1, bytes)?);
            shard.proposer.submit(submission);
            reply.await.map_err(|_| Failure::unknown("the node is stopping"))?.map(Outcome::from)
        };
        let outcome = tokio::time::timeout_at(deadline, outcome).await;
        outcome.map_err(|_| Failure::unknown("the command timed out waiting for its reply"))??.try_into()
    }

    /// Runs a command that is safe to repeat on its shard's leader, and retries until the deadline.
    pub(crate) async fn execute_with_retries<Response>(&self, command: Command, deadline: Instant) -> Result<Response, Failure>
    where
        Response: TryFrom<Outcome, Error = Failure>,
    {
        loop {
            match self.execute(command.clone(), Routing::Forward, deadline).await {
                Err(failure) if failure.retry() == Retry::Yes && Instant::now() + RETRY_LATER < deadline => {
                    self.stopping.run_until_cancelled(tokio::time::sleep(RETRY_LATER)).await.ok_or(failure)?;
                }
                outcome => return outcome,
            }
        }
    }

    /// Proposes commands that arrived together on a stream. `term` is the term that a forwarding stream is bound to.
    pub(crate) fn submit(
        &self,
        shard: &Shard,
        mut items: VecDeque<Item>,
        term: Option<u64>,
        responses: &mpsc::UnboundedSender<Responses>,
    ) {
        // A client's stream may be older than the doubt. A forwarding one comes from a member of this cluster.
        let confirmed = if term.is_none() { self.check_directory() } else { Ok(()) };
        let gate = match confirmed.and_then(|()| self.gate(shard)) {
            Ok(gate) => gate,
            Err(failure) => return reject(responses, &items, failure),
        };
        items.retain(|item| {
            gate.check_command(&item.command).map_err(|failure| reject_tickets(responses, vec![item.ticket], failure)).is_ok()
        });
        if items.is_empty() {
            return;
        }
        match self.admit_proposal(shard, items.len(), items.iter().map(|item| item.bytes).sum()) {
            // Checked after admission, which fixes the term of the proposal.
            Ok(_) if term.is_some_and(|term| !shard.relay.accepts_term(term)) => {
                reject(responses, &items, rpc_error::not_leader(None));
            }
            Ok(permits) => shard.proposer.submit(Submission::of_stream(items, permits, responses.clone())),
            Err(failure) => reject(responses, &items, failure),
        }
    }

    /// Forwards commands that arrived together to the shard's leader. They count as in flight here too.
    pub(crate) fn forward(
        &self,
        shard: &Shard,
        mut items: VecDeque<Item>,
        mut respond: impl FnMut(Ticket, Outcome) + Send + 'static,
    ) {
        // The leader could not decode an invalid or newer command, and would close the stream that all clients share.
        items.retain(|item| {
            let checked = item.command.check().map_err(Failure::from).and_then(|()| shard.admit_version(&item.command, false));
            checked.map_err(|failure| respond(item.ticket, Outcome::Failure(failure))).is_ok()
        });
        if items.is_empty() {
            return;
        }
        let admitted = self
            .check_directory()
            .and_then(|()| shard.check_is_replica())
            .and_then(|()| self.admit(shard, items.len(), items.iter().map(|item| item.bytes).sum()));
        let admitted = match admitted {
            Ok(admitted) => admitted,
            Err(failure) => return items.iter().for_each(|item| respond(item.ticket, Outcome::Failure(failure.clone()))),
        };
        self.metrics.forwarded.inc_by(items.len() as u64);
        let (tickets, commands): (Vec<_>, Vec<_>) = items.into_iter().map(|item| (item.ticket, item.command)).unzip();
        let respond = move |index: usize, outcome| {
            let _held_until_all_have_outcomes = &admitted;
            respond(tickets[index], outcome);
        };
        shard.relay.forward(commands, Box::new(respond));
    }

    /// Rejects commands early if this node is not the leader. Raft checks again.
    pub(crate) fn may_propose(&self, shard: &Shard) -> Result<(), Failure> {
        if shard.group.is_leader() {
            return Ok(());
        }
        Err(match shard.group.leader_elsewhere() {
            None if self.stopping.is_cancelled() => rpc_error::stopping(),
            leader => rpc_error::not_leader(leader),
        })
    }

    /// A restored cluster starts with one voter. A write there would be on fewer disks than a quorum of the listed peers.
    pub(crate) fn too_few_voters(&self, shard: &Shard) -> Option<NotReady> {
        let (voters, needed) = (shard.group.voter_count(), self.settings.discovery.peers.len() / 2 + 1);
        let is_restored = || cairn_raft::restore::ancestors(shard.store()).is_ok_and(|ancestors| !ancestors.is_empty());
        (voters < needed && is_restored()).then_some(NotReady::TooFewVoters { voters, needed })
    }

    /// Checks leadership and disk space once for commands that arrived together. Otherwise a node that became leader or writable
    /// between two of them would store the second without the first.
    fn gate<'a>(&'a self, shard: &'a Shard) -> Result<Gate<'a>, Failure> {
        // Leadership first, so that a node that transferred it because of a full disk redirects to the new leader.
        self.may_propose(shard)?;
        if let Some(reason) = self.too_few_voters(shard) {
            return Err(Failure::new(Reason::Unavailable, reason.to_string()));
        }
        let no_space = self.disk.borrow().refusal(&shard.group, self.identity.node_id).map(|failure| {
            let retry_after_millis = self.settings.disk.check_interval_ms;
            self.busy(std::slice::from_ref(shard), Failure { retry_after_millis, ..failure })
        });
        Ok(Gate { core: self, shard, no_space })
    }

    /// Admits commands for a shard, unless the node's in-flight limits are reached.
    fn admit(&self, shard: &Shard, commands: usize, bytes: usize) -> Result<Admitted, Failure> {
        self.limits.admission.admit(commands, bytes).ok_or_else(|| {
            self.metrics.overloaded.inc_by(commands as u64);
            self.full(std::slice::from_ref(shard), "commands awaiting a response", RETRY_SOON)
        })
    }

    /// Like [`Self::admit`], for commands that this node proposes.
    fn admit_proposal(&self, shard: &Shard, commands: usize, bytes: usize) -> Result<CommandPermits, Failure> {
        Ok(CommandPermits { admitted: self.admit(shard, commands, bytes)?, pending_proposal: shard.group.register_proposal() })
    }
}
