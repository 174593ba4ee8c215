//! Batches the events of many writers into one statement, like the JDBC journal of Akka and Pekko. A few connections each take
//! everything that is queued, without lingering. One rejected event fails its whole statement.

use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio_postgres::{Client, Statement};

use super::connect;
use crate::shape::{self, Shape};

/// Concurrent statements: the JDBC journal's default `parallelism`. One, two and four perform about the same.
const CONNECTIONS: usize = 8;
/// Maximum events per statement and in the queue: the JDBC journal's default `batchSize`.
const EVENTS_MAX: usize = 400;

const INSERT: &str =
    "INSERT INTO event (persistence_id, number, payload) SELECT * FROM unnest($1::text[], $2::bigint[], $3::bytea[])";
/// One statement for both tables, where the JDBC journal needs two and a transaction.
const INSERT_REAL: &str = "WITH new AS (
    SELECT nextval('event_journal_ordering_seq') AS ordering, *
    FROM unnest($1::text[], $2::bigint[], $3::bytea[], $4::text[], $5::text[]) AS given (id, number, payload, writer, tag)
), stored AS (
    INSERT INTO event_journal (
        ordering, persistence_id, sequence_number, writer, write_timestamp, adapter_manifest, event_ser_id, event_ser_manifest,
        event_payload
    )
    SELECT ordering, id, number, writer, (SELECT (extract(epoch FROM now()) * 1000)::bigint), '', $6::integer, $7::text, payload
    FROM new
)
INSERT INTO event_tag SELECT ordering, tag FROM new";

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
    pub async fn start(port: u16, shape: Shape) -> Result<Self> {
        let (queue, waiting) = mpsc::channel(EVENTS_MAX);
        let waiting = Arc::new(Mutex::new(waiting));
        for _ in 0..CONNECTIONS {
            let client = connect(port).await.context("connect")?;
            let insert = client.prepare(if shape == Shape::Real { INSERT_REAL } else { INSERT }).await?;
            tokio::spawn(serve(client, insert, shape, Arc::clone(&waiting)));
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

async fn serve(client: Client, insert: Statement, shape: Shape, waiting: Arc<Mutex<mpsc::Receiver<Waiting>>>) {
    let mut events = Vec::new();
    while waiting.lock().await.recv_many(&mut events, EVENTS_MAX).await > 0 {
        let journals: Vec<_> = events.iter().map(|event| &event.journal).collect();
        let numbers: Vec<_> = events.iter().map(|event| event.number).collect();
        let payloads: Vec<_> = events.iter().map(|event| &event.payload[..]).collect();
        let outcome = match shape {
            Shape::Bare => client.execute(&insert, &[&journals, &numbers, &payloads]).await,
            Shape::Real => {
                let writers: Vec<_> = journals.iter().map(|journal| shape::uuid_of(journal).to_string()).collect();
                let tags: Vec<_> = journals.iter().map(|journal| shape::tag_of(journal)).collect();
                let (serializer_id, manifest) = (shape::SERIALIZER_ID, shape::MANIFEST);
                client.execute(&insert, &[&journals, &numbers, &payloads, &writers, &tags, &serializer_id, &manifest]).await
            }
        };
        let outcome = outcome.map(drop).map_err(|error| error.to_string());
        for event in events.drain(..) {
            // The writer may have timed out.
            drop(event.stored.send(outcome.clone()));
        }
    }
}
