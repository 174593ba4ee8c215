//! The settings of a node that finds its cluster through a list of peers.

use std::net::{Ipv6Addr, SocketAddr};

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::validate::is_unspecified;
use super::{Addresses, ListenSettings, Problem, Settings, is_loopback};

const NAME_BYTES_MAX: usize = 128;

/// Finds the cluster through a list of peers, in place of `cluster.founders`. The node takes its cluster id, node id and shard
/// count from its data directory or from the peers, and replaces itself if it loses its data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct DiscoverySettings {
    /// The cluster's name, the same on every node. Required with `peers`. Default: none.
    pub cluster_name: String,
    /// The peer addresses of the nodes that form the cluster, as `host` (port 7201) or `host:port`, the same on every node. A
    /// file may give them as one comma-separated string. Default: empty, which turns discovery off.
    #[serde(deserialize_with = "list_or_comma_separated")]
    pub peers: Vec<String>,
    /// The host name or IP address at which others reach this node, on the ports of `listen`. `advertise` overrides it.
    /// Default: none.
    pub advertise_host: Option<String>,
}

impl DiscoverySettings {
    /// Whether the node finds its cluster through `peers`.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        !self.peers.is_empty()
    }

    /// The peers with their ports, sorted, so that all nodes agree on the list however it was written.
    pub(crate) fn peer_addresses(&self) -> Vec<String> {
        let mut addresses: Vec<_> = self.peers.iter().map(|peer| with_default_port(peer)).collect();
        addresses.sort();
        addresses
    }
}

impl Settings {
    /// Sets the advertised addresses that follow from `discovery.advertise_host`. A node does so itself when it starts.
    pub fn apply_advertise_host(&mut self) {
        let Some(host) = self.discovery.advertise_host.as_deref().filter(|host| is_host(host)) else { return };
        for (advertised, listen) in
            [(&mut self.advertise.client, &self.listen.client), (&mut self.advertise.peer, &self.listen.peer)]
        {
            if let Some(port) = port_of(listen) {
                advertised.get_or_insert_with(|| address(host, port));
            }
        }
    }

    /// Replaces port 0 with the ports that were bound, so that the node gets the same ones when it binds them again.
    pub(crate) fn keep_ports(&mut self, bound: &Addresses) {
        let (client, peer) = (self.client_address().to_owned(), self.peer_address().to_owned());
        for (advertised, set, listen, bound) in [
            (&mut self.advertise.client, client, &mut self.listen.client, Some(&bound.client)),
            (&mut self.advertise.peer, peer, &mut self.listen.peer, Some(&bound.peer)),
            (&mut None, String::new(), &mut self.listen.http, bound.http.as_ref()),
        ] {
            if let Some(bound) = bound.filter(|_| port_of(listen) == Some(0)) {
                if set == *listen {
                    *advertised = Some(bound.clone());
                }
                listen.clone_from(bound);
            }
        }
    }

    /// The problems of the `discovery` section, before [`Self::apply_advertise_host`].
    pub(super) fn discovery_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut report = |key: &str, reason: String| problems.push(Problem { key: key.to_owned(), beside: None, reason });
        let DiscoverySettings { cluster_name, advertise_host, .. } = &self.discovery;
        if let Some(host) = advertise_host.as_ref().filter(|host| !is_host(host)) {
            let reason = format!("{host:?} is not a host name or IP address that others can reach; the ports come from listen");
            report("discovery.advertise_host", reason);
        }
        for (key, listen, advertised) in
            [("client", &self.listen.client, &self.advertise.client), ("peer", &self.listen.peer, &self.advertise.peer)]
        {
            let host = advertise_host.as_deref().filter(|host| is_host(host) && advertised.is_none());
            if let Some(host) = host.filter(|host| is_loopback(listen) && !is_loopback(&address(host, 1))) {
                let reason = format!(
                    "{listen} is on loopback, but others connect to {host}: listen on 0.0.0.0, or set advertise.{key} behind a proxy"
                );
                report(&format!("listen.{key}"), reason);
            }
            if (self.discovery.is_enabled() || host.is_some()) && advertised.is_none() && port_of(listen) == Some(0) {
                report(&format!("listen.{key}"), format!("{listen} needs a fixed port, because the members record it"));
            }
        }
        if !self.discovery.is_enabled() {
            if !cluster_name.is_empty() {
                report("discovery.peers", "must be set with a cluster name: list the nodes' peer addresses (--peers)".to_owned());
            }
            return problems;
        }
        if cluster_name.is_empty() {
            report("discovery.cluster_name", "must be set with peers: give every node the same (--cluster-name)".to_owned());
        } else if cluster_name.len() > NAME_BYTES_MAX || cluster_name.contains(char::is_control) {
            report("discovery.cluster_name", format!("must be printable text of at most {NAME_BYTES_MAX} bytes"));
        }
        let peers = self.discovery.peer_addresses();
        for peer in &self.discovery.peers {
            let address = with_default_port(peer);
            if !cairn_api::is_address(&address) || is_unspecified(&address) || port_of(&address) == Some(0) {
                report("discovery.peers", format!("{peer:?} is not the host or host:port of a node"));
            }
        }
        if let Some(pair) = peers.windows(2).find(|pair| pair[0] == pair[1]) {
            report("discovery.peers", format!("{} is listed twice", pair[0]));
        }
        if advertise_host.is_none() && (is_unspecified(self.client_address()) || is_unspecified(self.peer_address())) {
            let reason = "must be set to the host name or IP address at which others reach this node (--advertise-host)";
            report("discovery.advertise_host", reason.to_owned());
        }
        if !self.cluster.founders.is_empty() {
            report("cluster.founders", "cannot be set with peers: remove it; a member does not need it".to_owned());
        }
        problems
    }
}

fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}

fn address(host: &str, port: u16) -> String {
    match host.parse::<Ipv6Addr>() {
        Ok(ip) => SocketAddr::from((ip, port)).to_string(),
        Err(_) => format!("{host}:{port}"),
    }
}

fn is_host(host: &str) -> bool {
    let address = address(host, 1);
    !has_port(host) && cairn_api::is_address(&address) && !is_unspecified(&address)
}

fn has_port(peer: &str) -> bool {
    peer.contains(':') && !peer.ends_with(']') && peer.parse::<Ipv6Addr>().is_err()
}

fn with_default_port(peer: &str) -> String {
    let default_port = || port_of(&ListenSettings::default().peer).expect("the default has a port");
    if has_port(peer) { peer.to_owned() } else { address(peer, default_port()) }
}

pub(super) fn list_or_comma_separated<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    struct List;

    impl<'de> Visitor<'de> for List {
        type Value = Vec<String>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a list of addresses, or a string of them with commas")
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
            Ok(text.split(',').map(str::trim).filter(|peer| !peer.is_empty()).map(str::to_owned).collect())
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            std::iter::from_fn(|| list.next_element().transpose()).collect()
        }
    }

    deserializer.deserialize_any(List)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::FounderSettings;

    fn good() -> Settings {
        let text = r#"
            cluster.secret = "known to the nodes alone"
            auth.allow_anonymous = true
            listen = { client = "0.0.0.0:7101", peer = "0.0.0.0:7202" }
            discovery = { cluster_name = "orders", peers = "db-2:7202, db-1,::1,[::2],", advertise_host = "db-2" }
        "#;
        toml::from_str(text).expect("the text holds settings")
    }

    #[test]
    fn peers_get_the_default_port_and_the_host_gets_the_listen_ports() {
        let mut settings = good();
        assert_eq!(settings.validate(), []);
        assert_eq!(settings.discovery.peer_addresses(), ["[::1]:7201", "[::2]:7201", "db-1:7201", "db-2:7202"]);
        settings.advertise.client = Some("proxy:443".to_owned());
        settings.apply_advertise_host();
        assert_eq!((settings.client_address(), settings.peer_address()), ("proxy:443", "db-2:7202"));
    }

    #[test]
    fn each_mistake_is_one_problem_with_its_key() {
        type Mistake = (&'static str, fn(&mut Settings));
        let mistakes: [Mistake; 12] = [
            ("discovery.cluster_name", |s| s.discovery.cluster_name.clear()),
            ("discovery.cluster_name", |s| s.discovery.cluster_name.push('\n')),
            ("discovery.peers", |s| s.discovery.peers.push("db-1:7201".into())),
            ("discovery.peers", |s| s.discovery.peers.push("http://db-3".into())),
            ("discovery.peers", |s| s.discovery.peers.push("0.0.0.0".into())),
            ("discovery.advertise_host", |s| s.discovery.advertise_host = None),
            ("discovery.advertise_host", |s| s.discovery.advertise_host = Some("db-2:7201".into())),
            ("listen.peer", |s| s.listen.peer = "127.0.0.1:7201".into()),
            ("listen.peer", |s| s.listen.peer = "0.0.0.0:0".into()),
            ("listen.peer", |s| s.cluster.secret = "".into()),
            ("listen.client", |s| s.auth.allow_anonymous = false),
            ("cluster.founders", |s| s.cluster.founders.push(FounderSettings::default())),
        ];
        for (key, mistake) in mistakes {
            let mut settings = good();
            mistake(&mut settings);
            let problems = settings.validate();
            assert!(matches!(&problems[..], [problem] if problem.key == key), "{key}: {problems:?}");
        }
    }
}
