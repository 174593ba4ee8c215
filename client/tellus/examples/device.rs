//! A tellus actor on an embedded node. A second actor system recovers the events that the first persisted.
//!
//! Run it with `cargo run --example device -p cairn-tellus [folder]`. With a folder, the events also survive across runs.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use cairn_client::Cairn;
use cairn_node::Node;
use cairn_tellus::CairnStore;
use clap::Parser;
use serde::{Deserialize, Serialize};
use tellus::{
    ActorContext, ActorSystem, Effect, EventSourced, Incoming, Nothing, Persistence, PersistenceId, ReplyTo, SchemaVersion,
    Untimed, Versioned,
};

/// Timeout for a request to the device.
const ASK_TIMEOUT: Duration = Duration::from_secs(10);

/// A device that remembers its readings.
struct Device;

enum Command {
    Record(f64),
    Read(ReplyTo<Vec<f64>>),
}

#[derive(Serialize, Deserialize)]
struct Recorded(f64);

impl Versioned for Recorded {
    const MANIFEST: &'static str = "recorded";
    const VERSION: SchemaVersion = SchemaVersion::new(1);
}

impl EventSourced for Device {
    type Command = Command;
    type Timers = Untimed;
    type Event = Recorded;
    type State = Vec<f64>;
    type Snapshot = Nothing;
    type Error = Infallible;

    fn persistence_id(&self) -> PersistenceId {
        PersistenceId::new("device", "left").expect("the segments are valid")
    }

    fn init(&self) -> Result<Vec<f64>, Infallible> {
        Ok(Vec::new())
    }

    fn init_from_snapshot(&self, snapshot: Nothing) -> Result<Vec<f64>, Infallible> {
        match snapshot {}
    }

    fn handle(&self, _: &ActorContext<Command>, incoming: Incoming<Command>, _: &Vec<f64>) -> Result<Effect<Self>, Infallible> {
        Ok(match incoming {
            Incoming::Message(Command::Record(degrees)) => Effect::persist(Recorded(degrees)),
            Incoming::Message(Command::Read(reply_to)) => {
                Effect::none().then(move |readings: &Vec<f64>| reply_to.reply(readings.clone()))
            }
            _ => Effect::none(),
        })
    }

    fn apply(&self, mut readings: Vec<f64>, Recorded(degrees): Recorded) -> Vec<f64> {
        readings.push(degrees);
        readings
    }
}

/// Runs a tellus actor twice on an embedded node.
#[derive(Parser)]
struct Arguments {
    /// Data directory of the node. Without one, all data is kept in memory.
    folder: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let node = Node::embedded(Arguments::parse().folder).await?;
    let cairn = Cairn::builder().endpoints([node.addresses().client.clone()]).connector(node.connector());
    let store = CairnStore::new(cairn.build()?);
    for (incarnation, degrees) in [("first", 21.5), ("second", 22.0)] {
        let system = ActorSystem::event_sourced(Device, Persistence::new(store.clone()));
        system.root().tell(Command::Record(degrees));
        let readings = system.root().ask(ASK_TIMEOUT, Command::Read).await?;
        println!("readings in the {incarnation} incarnation: {readings:?}");
        system.stop();
        system.terminated().await?;
    }
    node.shutdown().await;
    Ok(())
}
