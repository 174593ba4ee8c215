//! A cluster whose state is its log. A base has one frame for each entry.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_api::v1::{EntriesResponse, LogEntry, MarkResponse, ShardPoint};
use cairn_client::Error;
use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::agent::source::{FrameStream, Source};
use crate::tests::Logs;

pub(super) const SHARDS: usize = 2;
const LATENCY: Duration = Duration::from_millis(1);
const CLIENT_DEADLINE: Duration = Duration::from_secs(30);

pub(super) struct Model {
    started: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    pub id: Uuid,
    /// Part of every new payload.
    pub history: u8,
    pub logs: [Vec<Bytes>; SHARDS],
    /// The entries up to here are dropped, which happens as soon as they are acknowledged.
    pub dropped: [u64; SHARDS],
    pub is_down: bool,
    pub fails_marks: bool,
    /// Marks and the entries of this shard fail at their deadline.
    pub leaderless: Option<u16>,
    /// Deferrable bases are refused.
    pub is_low_on_space: bool,
    pub refused_bases: u32,
    /// The errors of the clocks, in seconds.
    pub agent_skew: i64,
    pub node_skew: i64,
    pub witness_skew: Option<i64>,
    /// How many more bases break before their last frame.
    pub failing_bases: u32,
    pub frame_delay: Duration,
}

pub(super) fn hash_of(log: &[Bytes]) -> u128 {
    xxhash_rust::xxh3::xxh3_128(&log.concat())
}

fn unavailable() -> Error {
    Error::Unavailable { message: "no leader".to_owned() }
}

async fn expire<T>(deadline: Option<Duration>) -> Result<T, Error> {
    sleep(deadline.unwrap_or(CLIENT_DEADLINE)).await;
    Err(unavailable())
}

impl State {
    fn point(&self, shard: usize) -> ShardPoint {
        let log = &self.logs[shard];
        ShardPoint { shard: shard as u32, index: log.len() as u64, state_hash: hash_of(log).to_be_bytes().to_vec().into() }
    }
}

impl Model {
    pub(super) fn new(started: Instant) -> Self {
        Self { started, state: Mutex::default() }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(super) fn logs(&self) -> Logs {
        self.state().logs.to_vec()
    }

    pub(super) fn write(&self, entries: usize) {
        (0..SHARDS).for_each(|shard| self.write_to(shard, entries));
    }

    pub(super) fn write_to(&self, shard: usize, entries: usize) {
        let mut state = self.state();
        let (history, length) = (state.history, state.logs[shard].len());
        state.logs[shard].extend((1..=entries).map(|new| Bytes::from(format!("{history}/{shard}/{:05}", length + new))));
    }

    /// Drops a shard's whole log, as when the hold ends.
    pub(super) fn drop_log(&self, shard: usize) {
        let mut state = self.state();
        state.dropped[shard] = state.logs[shard].len() as u64;
    }

    async fn call(&self) -> Result<MutexGuard<'_, State>, Error> {
        sleep(LATENCY).await;
        Some(self.state()).filter(|state| !state.is_down).ok_or_else(unavailable)
    }
}

#[async_trait]
impl Source for Model {
    async fn identity(&self) -> Result<(Uuid, u16), Error> {
        Ok((self.call().await?.id, SHARDS as u16))
    }

    async fn base(&self, shard: u16, is_deferrable: bool) -> Result<(ShardPoint, FrameStream), Error> {
        let mut state = self.call().await?;
        if is_deferrable && state.is_low_on_space {
            state.refused_bases += 1;
            return Err(unavailable());
        }
        let mut frames: Vec<_> = state.logs[usize::from(shard)].iter().cloned().map(Ok).collect();
        if state.failing_bases > 0 {
            state.failing_bases -= 1;
            *frames.last_mut().unwrap() = Err(unavailable());
        }
        let delay = state.frame_delay;
        let frames = stream::iter(frames).then(move |frame| async move {
            sleep(delay).await;
            frame
        });
        Ok((state.point(shard.into()), frames.boxed()))
    }

    async fn entries(
        &self,
        shard: u16,
        after: u64,
        acknowledged: u64,
        _: Duration,
        deadline: Option<Duration>,
    ) -> Result<EntriesResponse, Error> {
        if self.state().leaderless == Some(shard) {
            return expire(deadline).await;
        }
        let (mut state, shard) = (self.call().await?, usize::from(shard));
        assert!(acknowledged <= after);
        state.dropped[shard] = state.dropped[shard].max(acknowledged);
        let gap = after < state.dropped[shard];
        let entries = (1..).zip(&state.logs[shard]).skip(after as usize).take(if gap { 0 } else { 7 });
        let entries = entries.map(|(index, payload)| LogEntry { index, term: 1, leader: 1, payload: payload.clone() }).collect();
        Ok(EntriesResponse { entries, applied: Some(state.point(shard)), gap })
    }

    async fn mark(&self, deadline: Option<Duration>) -> Result<MarkResponse, Error> {
        if self.state().leaderless.is_some() {
            return expire(deadline).await;
        }
        let state = self.call().await?;
        let shards = (0..SHARDS).map(|shard| state.point(shard)).collect();
        if state.fails_marks {
            Err(unavailable())
        } else {
            let time = |skew: i64| self.started.elapsed().as_millis() as i64 + skew * 1_000;
            Ok(MarkResponse { shards, unix_millis: time(state.node_skew), witness_unix_millis: state.witness_skew.map(time) })
        }
    }
}
