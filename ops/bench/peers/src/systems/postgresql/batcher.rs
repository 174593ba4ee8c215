//! Batches the events of many writers into one statement, like the JDBC journal of Akka and Pekko. A few connections each take
//! everything that is queued, without lingering. One rejected event fails its whole statement.

use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio_postgres::{Client, Statement};

use super::{connect, jdbc};
use crate::shape;

/// Concurrent statements: the JDBC journal's default `parallelism`. One, two and four perform about the same.
const CONNECTIONS: usize = 8;
/// Maximum events per statement and in the queue: the JDBC journal's default `batchSize`.
const EVENTS_MAX: usize = 400;

const INSERT: &str =
    "INSERT INTO event (persistence_id, number, payload) SELECT * FROM unnest($1::text[], $2::bigint[], $3::bytea[])";

/// The tables that a batcher writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tables {
    Plain,
    Jdbc,
}

struct Waiting {
    journal: String,
    number: i64,
    payload: Bytes,
    stored: oneshot::Sender<Result<(), String>>,
}

/// Handle to the queue. Its tasks end when the last handle is dropped.
#[derive(Clone)]
pub(super) struct Batcher(mpsc::Sender<Waiting>);

impl Batcher {
    pub async fn start(port: u16, tables: Tables) -> Result<Self> {
        let (queue, waiting) = mpsc::channel(EVENTS_MAX);
        let waiting = Arc::new(Mutex::new(waiting));
        for _ in 0..CONNECTIONS {
            let client = connect(port).await.context("connect")?;
            let insert = client.prepare(if tables == Tables::Jdbc { jdbc::INSERT } else { INSERT }).await?;
            tokio::spawn(serve(client, insert, tables, Arc::clone(&waiting)));
        }
        Ok(Self(queue))
    }

    /// Returns when the event is committed.
    pub async fn store(&self, journal: &str, number: i64, payload: &Bytes) -> Result<()> {
        let (stored, response) = oneshot::channel();
        let waiting = Waiting { journal: journal.to_owned(), number, payload: payload.clone(), stored };
        self.0.send(waiting).await.ok().context("the connections have ended")?;
        response.await?.map_err(|rejection| anyhow!(rejection))
    }
}

async fn serve(client: Client, insert: Statement, tables: Tables, waiting: Arc<Mutex<mpsc::Receiver<Waiting>>>) {
    let mut events = Vec::new();
    while waiting.lock().await.recv_many(&mut events, EVENTS_MAX).await > 0 {
        let journals: Vec<_> = events.iter().map(|event| &event.journal).collect();
        let numbers: Vec<_> = events.iter().map(|event| event.number).collect();
        let payloads: Vec<_> = events.iter().map(|event| &event.payload[..]).collect();
        let outcome = match tables {
            Tables::Plain => client.execute(&insert, &[&journals, &numbers, &payloads]).await,
            Tables::Jdbc => {
                let writers: Vec<_> = journals.iter().map(|journal| shape::uuid_of(journal).to_string()).collect();
                let tags: Vec<_> = journals.iter().map(|journal| shape::tag_of(journal)).collect();
                let manifests: Vec<_> = journals.iter().map(|journal| shape::manifest_of(journal)).collect();
                client
                    .execute(&insert, &[&journals, &numbers, &payloads, &writers, &tags, &manifests, &shape::SERIALIZER_ID])
                    .await
            }
        };
        let outcome = outcome.map(drop).map_err(|error| error.to_string());
        for event in events.drain(..) {
            // The writer may have timed out.
            drop(event.stored.send(outcome.clone()));
        }
    }
}
