//! Clock exchange: responses to probes and to vote requests carry the responder's time.
//!
//! Every leader has received a vote, so it has read a peer's clock before its first proposal. Requests carry no time, because
//! their receiver cannot know how long they were in transit.

use std::time::Duration;

use cairn_machine::Timestamp;

use crate::identity::NodeInfo;

/// What a node reports about the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReport {
    /// Its own wall clock.
    pub own: Timestamp,
    /// The cluster's time, if two clocks have confirmed it since the node started.
    pub confirmed: Option<Timestamp>,
}

impl ClockReport {
    /// Decodes the two fields of a response. `None` if the responder exchanges no clocks.
    pub(crate) fn take(own_micros: Option<i64>, confirmed_micros: Option<i64>) -> Option<Self> {
        Some(Self { own: Timestamp(own_micros?), confirmed: confirmed_micros.map(Timestamp) })
    }

    /// Encodes the two fields of a response.
    pub(crate) fn put(report: Option<Self>) -> (Option<i64>, Option<i64>) {
        (report.map(|report| report.own.0), report.and_then(|report| report.confirmed).map(|time| time.0))
    }
}

/// The node's side of the exchange. Raft itself never uses wall time.
pub trait ClockExchange: Send + Sync + 'static {
    /// The report for a response that is sent now.
    fn report(&self) -> ClockReport;

    /// Takes a report that `member` made within the last `round_trip`.
    fn observe(&self, member: &NodeInfo, report: ClockReport, round_trip: Duration);
}
