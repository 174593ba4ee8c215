//! The Rust client's runner of the fault scenarios that all clients share. See `client/scenarios/README.md`.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use cairn_client::{Batch, Cairn, Deletion, Error, Position, SequenceNumber, ShardId, StoredEvent, SubscriptionOffset, WriterId};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};

use crate::support::skip;

/// The sequence number of an event, and its word in an answer.
type Delivery = (SequenceNumber, String);

struct Runner {
    cairn: Cairn,
    /// The open subscription or member.
    batches: BoxStream<'static, Result<Vec<Delivery>, Error>>,
}

impl Runner {
    fn connect(proxies: &str, seconds: &str, nodes: &str) -> Self {
        // The client would otherwise bypass the proxy for the addresses that the nodes advertise.
        let routes = BTreeMap::from_iter(nodes.split(',').map(str::to_owned).zip(proxies.split(',').map(str::to_owned)));
        let connector = move |address: String| cairn_api::connect_tcp(routes.get(&address).cloned().unwrap_or(address));
        let builder = Cairn::builder().endpoints(proxies.split(',')).connector(connector);
        let cairn = builder.deadline(Duration::from_secs(seconds.parse().unwrap())).build().unwrap();
        Self { cairn, batches: stream::empty().boxed() }
    }

    async fn answer(&mut self, words: &[&str]) -> Result<String, Error> {
        let cairn = &self.cairn;
        let number = || SequenceNumber(words[2].parse().unwrap());
        match *words {
            ["append", id, _, writer, data] => {
                let journal = cairn.journal(id)?;
                let mut writer = match writer {
                    "any" => journal.claim().await?,
                    _ => journal.writer(WriterId::new(writer).unwrap(), None, SequenceNumber(number().0 - 1)),
                };
                assert_eq!(writer.append(data.to_owned()).await?.last, number());
                return Ok("stored".to_owned());
            }
            ["delete", id, _] => _ = cairn.journal(id)?.delete_to(number(), Deletion::Logical).await?,
            ["subscribe", id, ..] => return read(cairn, id, SubscriptionOffset::START).await,
            ["resume", id, offset] => return read(cairn, id, offset.parse()?).await,
            ["follow-shard", id, _] => {
                let events = cairn.follow_shard(ShardId(0), Position(0)).tag(id).current().start();
                return Ok(joined(events.map_ok(|event| delivery(&event.stored)).try_collect().await?));
            }
            ["follow", id, _] => {
                self.batches = cairn.journal(id)?.follow(1).map_ok(|stored| vec![delivery(&stored)]).boxed();
                return self.take(number()).await;
            }
            ["tail", id] => {
                self.batches = cairn.subscribe().prefix(id).start().map_ok(|event| vec![delivery(&event.stored)]).boxed()
            }
            ["join", group] => self.batches = cairn.consume(group).start().await?.map_ok(acknowledged).boxed(),
            ["take", _, _] => return self.take(number()).await,
            _ => panic!("not a call: {words:?}"),
        }
        Ok("done".to_owned())
    }

    async fn take(&mut self, last: SequenceNumber) -> Result<String, Error> {
        let mut events: Vec<Delivery> = Vec::new();
        while events.last().is_none_or(|(number, _)| *number < last) {
            events.extend(self.batches.try_next().await?.expect("the stream is live"));
        }
        Ok(joined(events))
    }
}

async fn read(cairn: &Cairn, id: &str, offset: SubscriptionOffset) -> Result<String, Error> {
    let mut subscription = cairn.subscribe().prefix(id).after(offset).current().start();
    let events = subscription.by_ref().map_ok(|event| delivery(&event.stored)).try_collect().await?;
    Ok(format!("{} @{}", joined(events), subscription.offset()))
}

fn delivery(stored: &StoredEvent) -> Delivery {
    (stored.event.sequence_number, stored.event.sequence_number.to_string())
}

fn acknowledged(batch: Batch) -> Vec<Delivery> {
    let events = Vec::from_iter(batch.journals.iter().flat_map(|journal| journal.keyed_events()).map(|(key, stored)| {
        let number = stored.event.sequence_number;
        (number, format!("{number}:{}:{}", key.generation, key.position.0))
    }));
    batch.ack();
    events
}

fn joined(events: Vec<Delivery>) -> String {
    Vec::from_iter(events.into_iter().map(|(_, word)| word)).join(" ")
}

fn outcome(error: &Error) -> String {
    match error {
        _ if !error.is_definite() => "unknown".to_owned(),
        Error::Rewind { offset, .. } => format!("rewind @{offset}"),
        Error::Conflict { .. } => "conflict".to_owned(),
        Error::Fenced { .. } => "fenced".to_owned(),
        _ => "failed".to_owned(),
    }
}

#[test]
fn rust_client_passes_the_shared_scenarios() {
    if !Command::new("python3").args(["-c", "import tomllib"]).output().is_ok_and(|output| output.status.success()) {
        return skip("Python is not installed");
    }
    let mut player = Command::new("python3")
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../../client/scenarios/play.py"))
        .args([env!("CARGO_BIN_EXE_cairn"), "subscribe", "follow", "follow-shard", "delete"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut answers, lines) = (player.stdin.take().unwrap(), BufReader::new(player.stdout.take().unwrap()).lines());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let mut runner = None;
    for line in lines.map(Result::unwrap) {
        let answer = match Vec::from_iter(line.split(' '))[..] {
            ["connect", proxies, seconds, nodes] => {
                runner = Some(Runner::connect(proxies, seconds, nodes));
                Ok("done".to_owned())
            }
            ref words => runtime.block_on(runner.as_mut().unwrap().answer(words)),
        };
        writeln!(answers, "{}", answer.unwrap_or_else(|error| format!("{} # {error:?}", outcome(&error)))).unwrap();
    }
    assert!(player.wait().unwrap().success(), "a scenario failed: see the standard error");
}
