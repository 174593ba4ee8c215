//! The replay filter as a stream adapter.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use cairn_client::{Error, PersistenceId, StoredEvent};
use futures::Stream;

use super::{Anomaly, ReplayFilter, ReplayFilterMode, ReplayFilterSettings, Step};
use crate::store::Events;

/// A callback for each anomaly and its journal.
type Watch = Arc<dyn Fn(&PersistenceId, &Anomaly) + Send + Sync>;

/// The replay filter configuration of an actor or view kind.
#[derive(Clone, Default)]
pub(crate) struct Filtering {
    settings: Option<ReplayFilterSettings>,
    watch: Option<Watch>,
}

impl Filtering {
    pub(crate) fn set(&mut self, settings: ReplayFilterSettings) {
        self.settings = Some(settings).filter(|settings| settings.mode != ReplayFilterMode::Off);
    }

    pub(crate) fn watch(&mut self, watch: impl Fn(&PersistenceId, &Anomaly) + Send + Sync + 'static) {
        self.watch = Some(Arc::new(watch));
    }

    /// Whether a filter is enabled. It then decides which event order is valid.
    pub(crate) fn is_set(&self) -> bool {
        self.settings.is_some()
    }

    /// Applies the filter, if one is enabled.
    pub(crate) fn filtered(&self, persistence_id: &PersistenceId, events: Events) -> Events {
        let Some(settings) = self.settings else { return events };
        Box::pin(FilteredEvents { watch: self.watch.clone(), ..FilteredEvents::new(persistence_id.clone(), events, settings) })
    }
}

/// A stream of replayed events, without those that the filter drops.
///
/// In [`Fail`](ReplayFilterMode::Fail) mode, an anomaly is logged as an error and ends the stream with [`Error::Damaged`]. In
/// other modes it is logged as a warning.
pub(crate) struct FilteredEvents {
    persistence_id: PersistenceId,
    mode: ReplayFilterMode,
    source: Events,
    /// `None` once the source has ended.
    filter: Option<ReplayFilter>,
    ready: VecDeque<Result<StoredEvent, Error>>,
    pub(super) anomalies: u64,
    watch: Option<Watch>,
}

impl FilteredEvents {
    /// Filters the events of a replay.
    pub(crate) fn new(persistence_id: PersistenceId, events: Events, settings: ReplayFilterSettings) -> Self {
        Self {
            persistence_id,
            mode: settings.mode,
            source: events,
            filter: Some(ReplayFilter::new(settings)),
            ready: VecDeque::new(),
            anomalies: 0,
            watch: None,
        }
    }

    fn take(&mut self, step: Step) {
        self.ready.extend(step.released.map(Ok));
        for anomaly in &step.anomalies {
            self.anomalies += 1;
            let Self { persistence_id, mode, watch, .. } = self;
            match mode {
                ReplayFilterMode::Fail => tracing::error!(?persistence_id, %anomaly, "replay filter: failing the replay"),
                _ => tracing::warn!(?persistence_id, %mode, %anomaly, "replay filter: writers overlap"),
            }
            if let Some(watch) = watch {
                watch(persistence_id, anomaly);
            }
        }
        if let (ReplayFilterMode::Fail, Some(anomaly)) = (self.mode, step.anomalies.first()) {
            let message = format!("replay of {:?}: {anomaly}", self.persistence_id);
            self.end(Some(Error::Damaged { message }));
        }
    }

    /// Flushes the buffered events before the end of the stream or its error.
    fn end(&mut self, error: Option<Error>) {
        self.ready.extend(self.filter.take().into_iter().flat_map(ReplayFilter::finish).map(Ok));
        self.ready.extend(error.map(Err));
    }
}

impl Stream for FilteredEvents {
    type Item = Result<StoredEvent, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(next) = self.ready.pop_front() {
                return Poll::Ready(Some(next));
            }
            if self.filter.is_none() {
                return Poll::Ready(None);
            }
            match ready!(self.source.as_mut().poll_next(context)) {
                Some(Ok(event)) => {
                    tracing::trace!(persistence_id = ?self.persistence_id, number = event.event.sequence_number.0, "replayed");
                    if let Some(step) = self.filter.as_mut().map(|filter| filter.offer(event)) {
                        self.take(step);
                    }
                }
                Some(Err(error)) => self.end(Some(error)),
                None => self.end(None),
            }
        }
    }
}
