//! Divides the open file limit between storage and the ports.
//!
//! A failed `open` in a flush or in the WAL stops the node. So storage and outgoing connections get what they can need, and each
//! port gets a fixed share of the rest, which a flood on another port cannot take.

mod listener;

use std::net::SocketAddr;

use crate::network::{Listener, REFUSALS_MAX};
use crate::settings::Settings;
use listener::LimitedListener;

/// For the standard streams, the runtimes, the listeners, locks, name lookups and the node's small files.
const OF_PROCESS: usize = 32;
/// For the files that a shard writes while it installs a checkpoint.
const PER_SHARD: usize = 2;
/// Outgoing connections per peer: for Raft, checkpoints, forwarding and monitoring.
const PER_PEER: usize = 4;
/// Members can be added later, so descriptors are reserved for at least this many peers.
const PEERS_MIN: usize = 8;
/// Per port, for connections that are rejected or evicted but not closed yet.
const CLOSING_MAX: usize = REFUSALS_MAX + 1;
const PORTS: usize = 3;

/// Lower bounds on the connection limits. Members keep their connections open, and a checkpoint needs one more.
const PEER_CONNECTIONS_MIN: usize = 32;
const HTTP_CONNECTIONS_MIN: usize = 8;
const CLIENT_CONNECTIONS_MIN: usize = 16;
/// When descriptors are short, the peer and HTTP ports each get this fraction of those for connections.
const MINOR_PORT_DIVISOR: usize = 8;

/// The connection limit of each port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionLimits {
    pub client: usize,
    pub peer: usize,
    pub http: usize,
}

/// The open file limit that applies to a node's listeners.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Descriptors(Option<usize>);

impl Descriptors {
    /// A listener with a socket reports an IP address. An in-process one has a name, and uses no descriptors.
    pub(crate) fn new(open_files_max: Option<usize>, listener: &dyn Listener) -> Self {
        Self(open_files_max.filter(|_| listener.address().parse::<SocketAddr>().is_ok()))
    }

    /// The connection limits. Logs them if they are below the configured one.
    pub(crate) fn connection_limits(self, settings: &Settings) -> ConnectionLimits {
        let wanted = wanted(settings);
        let Some(limit) = self.0 else { return wanted };
        let lowest =
            |is_enough: &dyn Fn(Option<ConnectionLimits>) -> bool| lowest_limit(|limit| is_enough(divide(settings, limit)));
        let Some(limits) = divide(settings, limit) else {
            // A small data set needs far less than the reserve, so the node still starts.
            tracing::warn!(
                "the open file limit of {limit} is too low for storage, and the node may stop: raise it to at least {} \
                 (`ulimit -n`, or LimitNOFILE under systemd)",
                lowest(&|limits| limits.is_some())
            );
            let client = wanted.client.min(CLIENT_CONNECTIONS_MIN.max(limit / 4));
            return ConnectionLimits { client, peer: PEER_CONNECTIONS_MIN, http: wanted.http.min(HTTP_CONNECTIONS_MIN) };
        };
        if limits != wanted {
            let (ConnectionLimits { client, peer, http }, needed) = (limits, lowest(&|limits| limits == Some(wanted)));
            tracing::warn!(
                limit,
                needed,
                client,
                peer,
                http,
                "the open file limit caps connections below limits.connections_max: raise the hard limit (ulimit -Hn)"
            );
        }
        limits
    }

    /// Keeps a port within its share. The connection limit alone does not, because an evicted connection closes only when its
    /// task runs.
    pub(crate) fn confine(self, listener: Box<dyn Listener>, connections_max: usize) -> Box<dyn Listener> {
        if self.0.is_some() { Box::new(LimitedListener::new(listener, connections_max + CLOSING_MAX)) } else { listener }
    }
}

fn wanted(settings: &Settings) -> ConnectionLimits {
    let each = settings.limits.connections_max;
    let http = if settings.listen.http.is_empty() { 0 } else { each };
    ConnectionLimits { client: each, peer: each.max(PEER_CONNECTIONS_MIN), http }
}

/// The descriptors that are not available for accepted connections.
fn reserved(settings: &Settings, limit: usize) -> usize {
    let engine = settings.of_engine().descriptors_max(limit);
    let storage = cairn_storage::log::DESCRIPTORS_MAX + engine + PER_SHARD * usize::from(settings.cluster.shard_count());
    let outgoing = PER_PEER * settings.cluster.founders.len().max(settings.discovery.peers.len()).max(PEERS_MIN);
    OF_PROCESS + outgoing + PORTS * CLOSING_MAX + if settings.data_dir.is_some() { storage } else { 0 }
}

/// The connection limits under an open file limit, or `None` if it is too low.
fn divide(settings: &Settings, limit: usize) -> Option<ConnectionLimits> {
    let (wanted, available) = (wanted(settings), limit.checked_sub(reserved(settings, limit))?);
    // The minor ports also share what the client port does not need.
    let minor = (available / MINOR_PORT_DIVISOR).max(available.saturating_sub(wanted.client) / 2);
    let http = wanted.http.min(minor.max(HTTP_CONNECTIONS_MIN));
    let peer = wanted.peer.min(minor.max(available.saturating_sub(wanted.client + http)).max(PEER_CONNECTIONS_MIN));
    let client = wanted.client.min(available.checked_sub(peer + http)?);
    (client >= wanted.client.min(CLIENT_CONNECTIONS_MIN)).then_some(ConnectionLimits { client, peer, http })
}

/// The lowest open file limit that is enough, by binary search.
fn lowest_limit(is_enough: impl Fn(usize) -> bool) -> usize {
    let (mut low, mut high) = (0, usize::MAX);
    while low < high {
        let middle = low.midpoint(high);
        (low, high) = if is_enough(middle) { (low, middle) } else { (middle + 1, high) };
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::{DuplexNetwork, Network};

    fn settings(shards: u16, connections_max: usize) -> Settings {
        let mut settings = Settings { data_dir: Some("data".into()), ..Settings::default() };
        (settings.cluster.shards, settings.limits.connections_max) = (Some(shards), connections_max);
        settings
    }

    #[test]
    fn ports_never_take_reserved_descriptors_and_a_higher_limit_never_fails() {
        for settings in [settings(2, 4_096), settings(64, 4_096), settings(1, 1), settings(2, 100)] {
            let lowest = lowest_limit(|limit| divide(&settings, limit).is_some());
            assert!(lowest < 1_024, "the common default is enough to start");
            for limit in 0..15_000 {
                let limits = divide(&settings, limit);
                assert_eq!(limits.is_some(), limit >= lowest, "at {limit}");
                let Some(ConnectionLimits { client, peer, http }) = limits else { continue };
                assert!(client + peer + http + reserved(&settings, limit) <= limit, "{limits:?} at {limit}");
                assert!(client > 0 && http > 0 && peer >= PEER_CONNECTIONS_MIN, "{limits:?} at {limit}");
            }
            assert_eq!(divide(&settings, 15_000), Some(wanted(&settings)));
        }
    }

    #[test]
    fn documented_figures_hold_for_the_defaults() {
        let settings = settings(2, 4_096);
        let lowest = lowest_limit(|limit| divide(&settings, limit).is_some());
        let ample = lowest_limit(|limit| divide(&settings, limit) == Some(wanted(&settings)));
        assert_eq!((lowest, ample), (509, 13_190));
        assert_eq!(divide(&settings, 1_024), Some(ConnectionLimits { client: 380, peer: 63, http: 63 }));
    }

    #[tokio::test]
    async fn in_process_network_ignores_the_limit() {
        let (listener, settings) = (DuplexNetwork::new().listen("node:1").await.expect("listens"), settings(2, 4_096));
        assert_eq!(Descriptors::new(Some(16), &*listener).connection_limits(&settings), wanted(&settings));
    }
}
