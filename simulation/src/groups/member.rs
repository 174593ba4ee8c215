//! A member of a group: a raw `Consumers.Consume` stream to one node at a time.
//!
//! It processes its batches concurrently and answers them in any order. Under faults it also fails batches, hangs, stalls, leaves and
//! dies.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::v1::consume_request::{Fail, Join, Kind};
use cairn_api::v1::{ConsumeRequest, ConsumeResponse};
use cairn_machine::StoredEvent;
use futures::channel::mpsc::{self, UnboundedSender};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::{Code, Status, Streaming};

use super::{ERROR, Group};
use crate::check::groups::{Batch, Event, StreamId};
use crate::history::now;
use crate::injected_bugs;
use crate::rng::SimRng;

/// The longest pause before a member joins again.
const PAUSE_MAX: Duration = Duration::from_millis(600);
const JOIN_MAX: Duration = Duration::from_secs(3);
/// A stream has a heartbeat every 5 s.
const SILENCE_MAX: Duration = Duration::from_secs(7);
/// The longest time from a join, or the end of a stall, to the next mishap.
const MISHAP_WITHIN: Duration = Duration::from_secs(10);
/// The longest time to process a batch.
const PROCESSING_MAX: Duration = Duration::from_millis(150);

/// What happens to a member under faults.
#[derive(Clone, Copy)]
enum Mishap {
    /// It closes its side, and reads to the end.
    Leaves,
    /// Its connection closes.
    Dies,
    /// It neither reads nor answers for up to three ack timeouts, and then continues as if it still had its batches.
    Stalls,
}

/// Joins again and again.
pub(super) async fn run(group: &Group, number: u64) {
    let mut rng = group.rng.stream(&format!("member-{number}"));
    loop {
        sleep(rng.time(Duration::ZERO, PAUSE_MAX)).await;
        // A correct member is admitted, or told to try again.
        if let Err(status) = consume(group, number, &mut rng).await
            && (status.code() == Code::InvalidArgument || (status.code() == Code::NotFound && !group.may_be_missing.get()))
        {
            group.checker.report(("G1", format!("group {}: a correct member was refused: {}", group.name, status.message())));
        }
    }
}

/// One stream, from its join to its end.
async fn consume(group: &Group, number: u64, rng: &mut SimRng) -> Result<(), Status> {
    let Some(mut client) = group.connect(rng).await else { return Ok(()) };
    let batch_events_max = if group.until.is_over() { 500 } else { *rng.pick(&[1, 8, 500]) };
    let window = *rng.pick(&[1, 4]);
    let join = Join { group: group.name.clone(), member: format!("member-{number}"), batch_events_max, window };
    let (id, (requests, stream)) = (StreamId { member: number, opened: now() }, mpsc::unbounded());
    requests.unbounded_send(ConsumeRequest { kind: Some(Kind::Join(join)) }).expect("the receiver exists");
    let Ok(response) = timeout(JOIN_MAX, client.consume(stream)).await else { return Ok(()) };
    let responses = response?.into_inner();
    group.checker.check_group(&group.name, |checker, _| {
        checker.joined(id, window as usize);
        Ok(())
    });
    // Some members have a destination that is down.
    let fail_chance = *rng.weighted(&[(8, 0.0), (8, 0.05), (1, 1.0)]);
    Member { group, id, requests, fail_chance, is_paused: false, processing: BTreeMap::new(), rng }.run(responses).await
}

struct Member<'a> {
    group: &'a Group,
    id: StreamId,
    requests: UnboundedSender<ConsumeRequest>,
    fail_chance: f64,
    /// Whether the last heartbeat said that the group is paused.
    is_paused: bool,
    /// Whether each unanswered batch has poison, by the time of its answer and its id.
    processing: BTreeMap<(Instant, u64), bool>,
    rng: &'a mut SimRng,
}

impl Member<'_> {
    async fn run(mut self, mut responses: Streaming<ConsumeResponse>) -> Result<(), Status> {
        let Group { checker, until, settings, .. } = self.group;
        let mut mishap_at = (!until.is_over()).then(|| Instant::now() + self.rng.time(Duration::ZERO, MISHAP_WITHIN));
        let mut heard_at = Instant::now();
        loop {
            let answers = !self.requests.is_closed() && (self.id.member > 0 || !self.group.is_during(&self.group.hang));
            let answer_at = self.processing.first_key_value().map(|((at, _), _)| *at).filter(|_| answers);
            tokio::select! {
                biased;
                () = sleep_until(answer_at.unwrap_or(heard_at)), if answer_at.is_some() => self.answer(),
                response = responses.message() => {
                    let Some(response) = response? else { return Ok(()) };
                    heard_at = Instant::now();
                    self.receive(injected_bugs::consumed(self.group.plan.bug, response));
                }
                () = sleep_until(mishap_at.unwrap_or(heard_at)), if mishap_at.is_some() => {
                    mishap_at = None;
                    // After the faults it joins once more, with batches that are large enough to drain the group.
                    let mishaps = [Mishap::Leaves, Mishap::Dies, Mishap::Stalls];
                    match if until.is_over() { Mishap::Leaves } else { *self.rng.pick(&mishaps) } {
                        Mishap::Leaves => {
                            checker.mark("group member left");
                            self.requests.close_channel();
                        }
                        Mishap::Dies => {
                            checker.mark("group member died");
                            return Ok(());
                        }
                        Mishap::Stalls => {
                            checker.mark("group member stalled");
                            sleep(self.rng.time(Duration::ZERO, Duration::from_millis(3 * settings.ack_timeout_millis))).await;
                            mishap_at = Some(Instant::now() + self.rng.time(Duration::ZERO, MISHAP_WITHIN));
                        }
                    }
                }
                () = sleep_until(heard_at + SILENCE_MAX) => return Ok(()),
            }
        }
    }

    fn receive(&mut self, ConsumeResponse { batch_id, epoch, journals, paused }: ConsumeResponse) {
        let Group { checker, name, plan, .. } = self.group;
        if batch_id == 0 {
            self.is_paused = !paused.is_empty();
            return;
        } else if self.is_paused {
            return checker.report(("G10", format!("group {name} said that it is paused, and then sent batch {batch_id}")));
        }
        let event = |event| Event::of(&StoredEvent::try_from(event).expect("a delivered event is well formed"));
        let journals = journals.into_iter().map(|part| (part.persistence_id, part.events.into_iter().map(event).collect()));
        let batch = Batch { id: batch_id, epoch, journals: journals.collect() };
        let has_poison =
            batch.journals.iter().any(|(id, events)| events.iter().any(|event| self.group.is_poison(id, event.write_first)));
        self.processing.insert((Instant::now() + self.rng.time(Duration::ZERO, PROCESSING_MAX), batch_id), has_poison);
        checker.check_group(name, |checker, log| {
            let epoch = injected_bugs::batch_epoch(plan.bug, epoch, checker.coordinator_of(epoch));
            checker.delivered(log, self.id, Batch { epoch, ..batch })
        });
    }

    fn answer(&mut self) {
        let Some(((_, batch_id), has_poison)) = self.processing.pop_first() else { return };
        let Group { checker, until, name, outage, .. } = self.group;
        let fails = has_poison || self.group.is_during(outage) || (!until.is_over() && self.rng.chance(self.fail_chance));
        checker.check_group(name, |checker, _| {
            checker.answered(self.id, batch_id, !fails, now());
            Ok(())
        });
        checker.mark(if fails { "group batch failed" } else { "group batch acknowledged" });
        let kind = if fails { Kind::Fail(Fail { batch_id, error: ERROR.to_owned() }) } else { Kind::Ack(batch_id) };
        // If the stream has ended, its responses end too.
        let _ = self.requests.unbounded_send(ConsumeRequest { kind: Some(kind) });
    }
}
