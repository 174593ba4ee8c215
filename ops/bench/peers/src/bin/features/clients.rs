//! The input, and the steps that each client performs on it.
//!
//! A plugin runs in a program of its own (`Features.java`, `Features.cs`), which reads a step from each line of its input and
//! prints the step's count.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use cairn_bench_peers::Content;
use cairn_bench_peers::systems::main_workspace;
use cairn_client::{
    Cairn, Deletion, Error, Event, Journal, NewSnapshot, Payload, PersistenceId, SequenceNumber, Write, WriterId,
};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::processes::Cli;

/// Events in each journal.
pub const EVENTS: u64 = 10;
pub const TAGS: u64 = 10;
const SNAPSHOT_BYTES: usize = 1024;
pub const IN_FLIGHT: usize = 128;
/// Both plugins read this serializer's payloads as byte arrays.
const BYTES_SERIALIZER: i32 = 4;

#[derive(Clone, Copy, Debug)]
pub enum Step {
    Connect,
    List,
    Recover,
    Tag,
    All,
    Save,
    Load,
    /// Deletes each journal's events up to this number.
    Delete(u64),
    Long,
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub enum Through {
    Rust,
    Pekko,
    AkkaNet,
}

pub struct Client {
    pub title: &'static str,
    runner: Runner,
}

enum Runner {
    Rust(Cairn, u64),
    Plugin(Box<Child>, Lines<BufReader<ChildStdout>>),
}

impl Through {
    pub async fn build(self) -> Result<()> {
        let words = match self {
            Self::Rust => return Ok(()),
            Self::Pekko => {
                "mvn -B -q -f jvm -pl pekko -am test-compile dependency:3.11.0:build-classpath -Dmdep.outputFile=target/classpath"
            }
            Self::AkkaNet => "dotnet build --disable-build-servers -v q -c Release dotnet/bench",
        };
        let status = command(words).stdout(std::io::stderr()).status().await.with_context(|| format!("run `{words}`"))?;
        ensure!(status.success(), "`{words}` failed");
        Ok(())
    }

    pub async fn start(self, cli: &Cli, journals: u64) -> Result<Client> {
        let plugin = |command: &mut Command| {
            let command = command.arg(&cli.endpoints).arg(journals.to_string());
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let counts = BufReader::new(child.stdout.take().context("no output")?).lines();
            anyhow::Ok(Runner::Plugin(Box::new(child), counts))
        };
        let (title, runner) = match self {
            Self::Rust => ("Rust", Runner::Rust(cli.connect().await?, journals)),
            Self::Pekko => {
                let libraries = std::fs::read_to_string(main_workspace().join("client/jvm/pekko/target/classpath"))?;
                let path = format!("jvm/pekko/target/classes:jvm/pekko/target/test-classes:{libraries}");
                let mut java = command("java --enable-native-access=ALL-UNNAMED --sun-misc-unsafe-memory-access=allow -cp");
                ("Pekko", plugin(java.args([&path, "cairn.pekko.Features"]))?)
            }
            Self::AkkaNet => {
                ("Akka.NET", plugin(&mut command("dotnet dotnet/artifacts/bin/Cairn.Bench/release/Cairn.Bench.dll features"))?)
            }
        };
        let mut client = Client { title, runner };
        client.run(Step::Connect).await?;
        Ok(client)
    }
}

fn command(words: &str) -> Command {
    let (program, arguments) = words.split_once(' ').expect("it has arguments");
    let mut command = Command::new(program);
    command.args(arguments.split(' ')).current_dir(main_workspace().join("client")).kill_on_drop(true);
    command
}

impl Client {
    /// Returns the number of events, snapshots or journals that the step handled.
    pub async fn run(&mut self, step: Step) -> Result<u64> {
        match &mut self.runner {
            Runner::Rust(cairn, journals) => Ok(run(cairn, *journals, step).await?),
            Runner::Plugin(child, counts) => {
                let line = if let Step::Delete(to) = step { format!("Delete {to}\n") } else { format!("{step:?}\n") };
                child.stdin.as_mut().context("no input")?.write_all(line.as_bytes()).await?;
                let line = counts.next_line().await?.context("the program exited")?;
                line.parse().with_context(|| format!("the program printed: {line}"))
            }
        }
    }
}

async fn run(cairn: &Cairn, journals: u64, step: Step) -> Result<u64, Error> {
    let recover = async |journal: Journal| journal.recover().without_claim().start().await;
    match step {
        Step::Connect => cairn.shards().await.map(u64::from),
        Step::List => count(cairn.journals("").into_stream()).await,
        Step::Recover => sum(cairn, journals, async |journal| count(recover(journal).await?.events).await).await,
        Step::Tag => count(cairn.subscribe().tag("tag-0").current().start()).await,
        Step::All => count(cairn.subscribe().current().start()).await,
        Step::Save => {
            let save = async |journal: Journal| {
                let payload = payload(Content::Random(SNAPSHOT_BYTES), journal.persistence_id().as_str(), EVENTS);
                let snapshot = NewSnapshot { sequence_number: SequenceNumber(EVENTS), payload, ..NewSnapshot::default() };
                journal.save_snapshot(snapshot).await.map(|_| 1)
            };
            sum(cairn, journals, save).await
        }
        Step::Load => {
            let is_whole = |snapshot: cairn_client::Snapshot| snapshot.bytes.len() == SNAPSHOT_BYTES;
            sum(cairn, journals, async |journal| Ok(recover(journal).await?.snapshot.is_some_and(is_whole).into())).await
        }
        Step::Delete(to) => {
            sum(cairn, journals, async |journal| journal.delete_to(SequenceNumber(to), Deletion::Permanent).await.map(|_| 1))
                .await
        }
        Step::Long => count(recover(cairn.journal("Long")?).await?.events).await,
    }
}

/// Writes one event to each journal in turn, as actors would, and in another order than the steps read them.
pub async fn fill(cairn: &Cairn, journals: u64) -> Result<(), Error> {
    for number in 1..=EVENTS {
        let scattered = stream::iter((0..journals).map(|ordinal| Ok(ordinal * 1_000_000_007 % journals)));
        let append = async |journal| {
            let (id, tags) = (cart(journal), vec![format!("tag-{}", journal % TAGS)]);
            write(cairn, &id, vec![vec![Event { tags, ..event(&id, number) }]]).await
        };
        scattered.try_for_each_concurrent(8 * IN_FLIGHT, append).await?;
    }
    Ok(())
}

/// Writes one journal with as many events as all the others have together.
pub async fn fill_long(cairn: &Cairn, journals: u64) -> Result<(), Error> {
    let numbers = Vec::from_iter(1..=journals * EVENTS);
    for numbers in numbers.chunks(1000) {
        write(cairn, "Long", numbers.iter().map(|number| vec![event("Long", *number)]).collect()).await?;
    }
    Ok(())
}

pub fn event(id: &str, number: u64) -> Event {
    Event { sequence_number: SequenceNumber(number), payload: payload(Content::Json, id, number), ..Event::default() }
}

fn payload(content: Content, id: &str, number: u64) -> Payload {
    Payload { serializer_id: BYTES_SERIALIZER, bytes: content.payload(id, number), ..Payload::default() }
}

fn cart(number: u64) -> String {
    format!("Cart|{number}")
}

pub async fn write(cairn: &Cairn, id: &str, atomic_writes: Vec<Vec<Event>>) -> Result<(), Error> {
    let (persistence_id, writer) = (PersistenceId::new(id)?, WriterId::new("features")?);
    cairn.write(&Write { persistence_id, writer, epoch: None, after: None, atomic_writes }).await.map(drop)
}

async fn count<T>(items: impl Stream<Item = Result<T, Error>>) -> Result<u64, Error> {
    items.try_fold(0, async |count, _| Ok(count + 1)).await
}

async fn sum(cairn: &Cairn, journals: u64, each: impl AsyncFn(Journal) -> Result<u64, Error>) -> Result<u64, Error> {
    let counts = stream::iter(0..journals).map(async |number| each(cairn.journal(cart(number))?).await);
    counts.buffer_unordered(IN_FLIGHT).try_fold(0, async |sum, count| Ok(sum + count)).await
}
