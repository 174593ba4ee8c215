//! Settings validation. Reports all problems together, each with its key.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use cairn_machine::limits::SHARDS_MAX;
use cairn_storage::log::{SEGMENT_ALIGNMENT, SEGMENT_BYTES_MAX};
use tokio::sync::Semaphore;

use super::{SECRET_CHARACTERS_MIN, Settings, TlsMode};

/// 1.5 times the space that a compaction leaves free.
const RESERVE_BYTES_MIN: u64 = 96 * 1024 * 1024;

/// An invalid setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The key as written in the file, such as `limits.replays_max`.
    pub key: String,
    /// The other key if two settings conflict. It may be the only one that the user set.
    pub beside: Option<&'static str>,
    /// What is wrong, including the value found.
    pub reason: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.reason)
    }
}

impl Settings {
    /// Returns all problems with these settings. Empty if they are valid.
    #[must_use]
    pub fn validate(&self) -> Vec<Problem> {
        let mut problems = Problems(self.discovery_problems());
        self.validate_cluster(&mut problems);
        let mut advertised = self.clone();
        advertised.apply_advertise_host();
        advertised.validate_addresses(&mut problems);
        problems.0.extend(self.tls.problems());
        self.validate_access(&mut problems);
        self.validate_limits(&mut problems);
        self.validate_raft(&mut problems);
        self.validate_storage(&mut problems);
        self.validate_backup(&mut problems);
        problems.0
    }

    /// Checks the disk reserve of a node on a real disk. It must hold what is still written after writes are rejected, and leave
    /// deletions enough space to compact. A reserve of 0 is not checked.
    #[must_use]
    pub fn validate_reserve(&self) -> Vec<Problem> {
        let mut problems = Problems::default();
        let reserve = self.disk.read_only_below_bytes;
        if reserve == 0 {
            return problems.0;
        }
        let threshold = ("disk.read_only_below_bytes", reserve);
        problems.require(
            reserve >= RESERVE_BYTES_MIN,
            threshold.0,
            format_args!("must be 0, or at least {RESERVE_BYTES_MIN}, not {reserve}"),
        );
        let (segment, memtable) = (u64::from(self.storage.segment_bytes), self.store_memory().memtable_bytes as u64);
        problems.require_relation(reserve >= 2 * segment, threshold, "at least twice", ("storage.segment_bytes", segment));
        let shards = self.cluster.shard_count();
        let holds_all = reserve >= memtable.saturating_mul(shards.into());
        problems.require_relation(
            holds_all,
            threshold,
            &format!("at least {shards} (shards) times"),
            ("storage.memtable_bytes", memtable),
        );
        problems.0
    }

    fn validate_cluster(&self, problems: &mut Problems) {
        let cluster = &self.cluster;
        // A name without peers is reported as such.
        let discovers = self.discovery.is_enabled() || !self.discovery.cluster_name.is_empty();
        problems.require(
            discovers || !cluster.id.is_nil(),
            "cluster.id",
            "must be set: choose a UUID once and give it to every node, or start them with --peers",
        );
        let shards = cluster.shard_count();
        problems.require(
            shards.is_power_of_two() && shards <= SHARDS_MAX,
            "cluster.shards",
            format_args!("must be a power of two from 1 to {SHARDS_MAX}, not {shards}"),
        );
        problems.require(self.node.id != 0, "node.id", "must be at least 1");
        for (key, secret) in [("cluster.secret", &cluster.secret), ("cluster.secret_accepted", &cluster.secret_accepted)] {
            let long_enough = secret.is_empty() || secret.reveal().chars().count() >= SECRET_CHARACTERS_MIN;
            problems.require(long_enough, key, format_args!("must have at least {SECRET_CHARACTERS_MIN} characters"));
        }
        problems.require(
            cluster.secret_accepted.is_empty() || !cluster.secret.is_empty(),
            "cluster.secret_accepted",
            "requires cluster.secret to be set",
        );
        // A secret in the settings could not be dropped without a restart.
        problems.require(
            self.auth.cluster_secret_file.is_none() || cluster.secret.is_empty(),
            "cluster.secret",
            "cannot be set with auth.cluster_secret_file: move the secret into that file",
        );
        if discovers {
            return;
        }
        if cluster.join {
            problems.require(cluster.founders.is_empty(), "cluster.founders", "must be empty for a node that joins");
            return;
        }
        problems.require(
            !cluster.founders.is_empty(),
            "cluster.founders",
            "must list the initial members, unless cluster.join is set",
        );
        let mut ids = BTreeSet::new();
        for (index, founder) in cluster.founders.iter().enumerate() {
            let key = |name: &str| format!("cluster.founders[{index}].{name}");
            problems.require(founder.node_id != 0, &key("node_id"), "must be at least 1");
            problems.require(ids.insert(founder.node_id), &key("node_id"), format_args!("{} is used twice", founder.node_id));
            problems.address(&key("peer_address"), &founder.peer_address);
            problems.address(&key("client_address"), &founder.client_address);
            let (own, first) = (&founder.peer_address, &cluster.founders[0].peer_address);
            let reason = format_args!("only one of {own} and {first} is on loopback, which nodes on other machines cannot reach");
            problems.require(is_loopback(own) == is_loopback(first), &key("peer_address"), reason);
        }
        let addresses = cluster.founders.iter().enumerate().flat_map(|(index, founder)| {
            let both = [("peer_address", &founder.peer_address), ("client_address", &founder.client_address)];
            // If `advertise.client` is set, the client addresses in the list may be placeholders.
            let in_use = if self.advertise.client.is_some() { 1 } else { 2 };
            both.into_iter().take(in_use).map(move |(name, address)| (format!("cluster.founders[{index}].{name}"), address))
        });
        problems.distinct(addresses);
        if !cluster.founders.is_empty() {
            problems.require(
                ids.contains(&self.node.id),
                "node.id",
                format_args!("{} is not among cluster.founders; set cluster.join on a node that joins later", self.node.id),
            );
        }
    }

    fn validate_addresses(&self, problems: &mut Problems) {
        problems.address("listen.client", &self.listen.client);
        problems.address("listen.peer", &self.listen.peer);
        if !self.listen.http.is_empty() {
            problems.address("listen.http", &self.listen.http);
        }
        problems.distinct([
            ("listen.client", &self.listen.client),
            ("listen.peer", &self.listen.peer),
            ("listen.http", &self.listen.http),
        ]);
        for (key, address) in [("advertise.client", &self.advertise.client), ("advertise.peer", &self.advertise.peer)] {
            if let Some(address) = address {
                problems.address(key, address);
            }
        }
        for address in &self.addresses.overrides {
            problems.address("addresses.overrides", address);
        }
        for (key, reached) in [("client", self.client_address()), ("peer", self.peer_address())] {
            let is_reported = problems.0.iter().any(|problem| problem.key == "discovery.advertise_host");
            problems.require(
                !is_unspecified(reached) || is_reported,
                &format!("advertise.{key}"),
                format_args!("must be set to an address that others can reach: {reached} is a wildcard address"),
            );
        }
        // An explicit loopback address is allowed, for example when several nodes publish their ports on one machine.
        let (client, peer) = (self.client_address(), self.peer_address());
        problems.require(
            self.advertise.client.is_some() || !is_loopback(client) || is_loopback(peer),
            "advertise.client",
            format_args!(
                "must be set to an address that clients can reach: {client} is on loopback, but the peer address is {peer}"
            ),
        );
        problems.require(
            self.advertise.client.is_some() || is_loopback(client) || !is_loopback(&self.listen.client),
            "listen.client",
            format_args!(
                "{} is on loopback, but the advertised client address is {client}; behind a proxy, set advertise.client",
                self.listen.client
            ),
        );
        // A sole initial member has no peers.
        problems.require(
            self.advertise.peer.is_some()
                || is_loopback(peer)
                || !is_loopback(&self.listen.peer)
                || self.cluster.founders.len() < 2,
            "listen.peer",
            format_args!(
                "{} is on loopback, but the other initial members connect to {peer}; behind a proxy, set advertise.peer",
                self.listen.peer
            ),
        );
        problems.require(
            self.insecure
                || !self.cluster.secret.is_empty()
                || self.auth.cluster_secret_file.is_some()
                || is_loopback(&self.listen.peer),
            "listen.peer",
            format_args!(
                "{} can be reached from other machines: set cluster.secret or auth.cluster_secret_file on every node, \
                 listen on loopback, or set insecure",
                self.listen.peer
            ),
        );
    }

    fn validate_access(&self, problems: &mut Problems) {
        let Some(file) = &self.auth.file else {
            let requires_certificates = self.tls.mode() == TlsMode::Required && self.tls.client_ca_file.is_some();
            return problems.require(
                is_loopback(&self.listen.client) || requires_certificates || self.auth.allow_anonymous,
                "listen.client",
                format_args!(
                    "{} can be reached from other machines: set auth.file, or let anyone read and delete everything with \
                     --allow-anonymous",
                    self.listen.client
                ),
            );
        };
        problems.require(!file.as_os_str().is_empty(), "auth.file", "must not be empty");
        problems.require(
            !self.cluster.secret.is_empty() || self.auth.cluster_secret_file.is_some(),
            "auth.file",
            "requires auth.cluster_secret_file or cluster.secret, because the peer port carries forwarded calls",
        );
    }

    fn validate_limits(&self, problems: &mut Problems) {
        let limits = &self.limits;
        for (key, value) in [
            ("limits.in_flight_commands_max", limits.in_flight_commands_max),
            ("limits.pipeline_requests_max", limits.pipeline_requests_max),
            ("limits.replays_max", limits.replays_max),
            ("limits.follows_max", limits.follows_max),
            ("limits.connections_max", limits.connections_max),
            ("limits.proposals_in_flight_max", limits.proposals_in_flight_max),
            ("storage.heads_cached_max", self.store_memory().heads_max),
        ] {
            problems.require(value >= 1, key, "must be at least 1");
            problems.require(value <= Semaphore::MAX_PERMITS, key, format_args!("must be at most {}", Semaphore::MAX_PERMITS));
        }
        problems.require(limits.client_threads <= Some(64), "limits.client_threads", "must be at most 64");
        problems.at_least("raft.log_entries_max", self.raft.log_entries_max as u64, 100_000);
        problems.at_least("storage.mass_deletion_events_min", self.storage.mass_deletion_events_min, 1);
        problems.at_least("storage.scrub_interval_ms", self.storage.scrub_interval_ms, 1);
        problems.at_least("limits.in_flight_bytes_max", limits.in_flight_bytes_max as u64, 8 * 1024 * 1024);
        // One connection's part of each share must fit the largest message.
        problems.at_least("memory.buffer_bytes_max", self.memory.buffer_bytes_max as u64, 64 * 1024 * 1024);
        problems.at_least("memory.consumer_bytes_max", self.memory.consumer_bytes_max as u64, 16 * 1024 * 1024);
        if let Some(bytes) = self.memory.store_bytes {
            problems.at_least("memory.store_bytes", bytes as u64, super::memory::STORE_BYTES_MIN as u64);
        }
        problems.at_least("limits.header_bytes_max", u64::from(limits.header_bytes_max), 1024);
        for (key, value) in [
            ("limits.request_deadline_ms", limits.request_deadline_ms),
            ("limits.handshake_deadline_ms", limits.handshake_deadline_ms),
            ("limits.keepalive_interval_ms", limits.keepalive_interval_ms),
            ("limits.keepalive_timeout_ms", limits.keepalive_timeout_ms),
            ("limits.stalled_reader_ms", limits.stalled_reader_ms),
            ("disk.check_interval_ms", self.disk.check_interval_ms),
            ("shutdown_deadline_ms", self.shutdown_deadline_ms),
        ] {
            problems.at_least(key, value, 1);
        }
    }

    fn validate_raft(&self, problems: &mut Problems) {
        let raft = &self.raft;
        problems.at_least("raft.heartbeat_interval_ms", raft.heartbeat_interval_ms, 5);
        for (key, value) in [
            ("raft.heartbeat_interval_ms", raft.heartbeat_interval_ms),
            ("raft.election_timeout_ms_min", raft.election_timeout_ms_min),
            ("raft.election_timeout_ms_max", raft.election_timeout_ms_max),
        ] {
            problems.require(value <= RAFT_MS_MAX, key, format_args!("must be at most {RAFT_MS_MAX}, not {value}"));
        }
        problems.require_relation(
            raft.election_timeout_ms_min.saturating_mul(4) > raft.heartbeat_interval_ms.saturating_mul(5),
            ("raft.election_timeout_ms_min", raft.election_timeout_ms_min),
            "more than 1.25 times",
            ("raft.heartbeat_interval_ms", raft.heartbeat_interval_ms),
        );
        problems.require_relation(
            raft.election_timeout_ms_max > raft.election_timeout_ms_min,
            ("raft.election_timeout_ms_max", raft.election_timeout_ms_max),
            "above",
            ("raft.election_timeout_ms_min", raft.election_timeout_ms_min),
        );
    }

    fn validate_backup(&self, problems: &mut Problems) {
        for (key, value, most) in [
            ("backup.agent_timeout_ms", self.backup.agent_timeout_ms, 24 * 60 * 60 * 1_000),
            // Half of the time after which the proposer rejects a waiting command.
            ("backup.pause_ms_max", self.backup.pause_ms_max, 1_000),
        ] {
            problems.require((1..=most).contains(&value), key, format_args!("must be from 1 to {most}, but is {value}"));
        }
    }

    fn validate_storage(&self, problems: &mut Problems) {
        // An unset variable could produce this, and it would resolve to the working directory.
        problems.require(self.data_dir.as_ref().is_none_or(|dir| !dir.as_os_str().is_empty()), "data_dir", "must not be empty");
        let segment_bytes = self.storage.segment_bytes;
        problems.at_least("storage.segment_bytes", u64::from(segment_bytes), 8 * 1024 * 1024);
        problems.require(
            segment_bytes.is_multiple_of(SEGMENT_ALIGNMENT) && segment_bytes <= SEGMENT_BYTES_MAX,
            "storage.segment_bytes",
            format_args!("must be a multiple of {SEGMENT_ALIGNMENT} and at most {SEGMENT_BYTES_MAX}, not {segment_bytes}"),
        );
        problems.at_least("storage.memtable_bytes", self.store_memory().memtable_bytes as u64, 64 * 1024);
        problems.require_relation(
            self.disk.writable_above_bytes >= self.disk.read_only_below_bytes,
            ("disk.writable_above_bytes", self.disk.writable_above_bytes),
            "at least",
            ("disk.read_only_below_bytes", self.disk.read_only_below_bytes),
        );
    }
}

/// Upper bound on Raft intervals and timeouts: one hour.
const RAFT_MS_MAX: u64 = 3_600_000;

#[derive(Default)]
struct Problems(Vec<Problem>);

impl Problems {
    fn require(&mut self, holds: bool, key: &str, reason: impl fmt::Display) {
        if !holds {
            self.0.push(Problem { key: key.to_owned(), beside: None, reason: reason.to_string() });
        }
    }

    /// Checks a relation between two settings, which `how` describes.
    fn require_relation(&mut self, hold: bool, (key, value): (&str, u64), how: &str, (beside, other): (&'static str, u64)) {
        if !hold {
            let reason = format!("{value} must be {how} {beside}, which is {other}");
            self.0.push(Problem { key: key.to_owned(), beside: Some(beside), reason });
        }
    }

    fn at_least(&mut self, key: &str, value: u64, least: u64) {
        self.require(value >= least, key, format_args!("must be at least {least}, not {value}"));
    }

    fn address(&mut self, key: &str, address: &str) {
        // Uses the same parser as callers, who will connect to it.
        self.require(cairn_api::is_address(address), key, format_args!("{address:?} is not host:port"));
    }

    /// Rejects duplicate addresses. Port 0 is exempt.
    fn distinct<'a>(&mut self, addresses: impl IntoIterator<Item = (impl AsRef<str>, &'a String)>) {
        let mut seen = BTreeSet::new();
        for (key, address) in addresses.into_iter().filter(|(_, address)| !address.is_empty() && !address.ends_with(":0")) {
            self.require(seen.insert(address), key.as_ref(), format_args!("{address} is used twice"));
        }
    }
}

/// Whether an address is a wildcard (`0.0.0.0` or `[::]`), which cannot be connected to.
pub(super) fn is_unspecified(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified())
}

/// Whether an address is reachable from this machine only.
pub(crate) fn is_loopback(address: &str) -> bool {
    if let Ok(address) = address.parse::<SocketAddr>() {
        return address.ip().is_loopback();
    }
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{ClusterSettings, FounderSettings};

    fn good() -> Settings {
        let mut settings = Settings::default();
        settings.cluster.id = uuid::Uuid::from_u128(7);
        settings.auth.allow_anonymous = true;
        settings.cluster.founders =
            vec![FounderSettings { node_id: 1, peer_address: "127.0.0.1:7201".into(), client_address: "127.0.0.1:7101".into() }];
        settings
    }

    fn check(change: impl FnOnce(&mut Settings), key: &str) {
        let mut settings = good();
        change(&mut settings);
        let problems = settings.validate();
        assert!(problems.iter().any(|problem| problem.key == key), "{key} is not among {problems:?}");
    }

    #[test]
    fn valid_settings_have_no_problems() {
        assert_eq!(good().validate(), vec![]);
    }

    #[test]
    fn each_problem_names_its_key() {
        check(|settings| settings.backup.pause_ms_max = 1_001, "backup.pause_ms_max");
        check(|settings| settings.backup.agent_timeout_ms = 0, "backup.agent_timeout_ms");
        check(|s| s.cluster.id = uuid::Uuid::nil(), "cluster.id");
        check(|s| s.cluster.shards = Some(0), "cluster.shards");
        check(|s| s.cluster.shards = Some(3), "cluster.shards");
        check(|s| s.cluster.shards = Some(128), "cluster.shards");
        check(|s| s.node.id = 0, "node.id");
        check(|s| s.node.id = 9, "node.id");
        check(|s| s.cluster.founders.clear(), "cluster.founders");
        check(|s| s.cluster.join = true, "cluster.founders");
        check(|s| s.cluster.founders[0].peer_address = "nowhere".into(), "cluster.founders[0].peer_address");
        check(|s| s.cluster.founders.push(s.cluster.founders[0].clone()), "cluster.founders[1].node_id");
        check(|s| s.cluster.founders.push(s.cluster.founders[0].clone()), "cluster.founders[1].peer_address");
        check(|s| s.listen.http = s.listen.client.clone(), "listen.http");
        check(|s| s.cluster.founders[0].client_address = "db-1.example:7101".into(), "listen.client");
        let far = FounderSettings { node_id: 2, peer_address: "db-2:7201".into(), client_address: "db-2:7101".into() };
        check(|s| s.cluster.founders.push(far), "cluster.founders[1].peer_address");
        check(|s| s.listen.client = "127.0.0.1:99999".into(), "listen.client");
        for address in ["http://db-1:7101", "db 1:7101", "::1:7101", ":7101", "me@db-1:7101"] {
            check(|s| s.advertise.client = Some(address.into()), "advertise.client");
        }
        check(|s| s.addresses.overrides = vec!["2=db-2".into()], "addresses.overrides");
        check(|s| s.data_dir = Some("".into()), "data_dir");
        check(|s| (s.auth.file, s.insecure) = (Some("auth.toml".into()), true), "auth.file");
        check(|s| s.limits.replays_max = 0, "limits.replays_max");
        check(|s| s.raft.election_timeout_ms_min = 10, "raft.election_timeout_ms_min");
        check(|s| s.raft.election_timeout_ms_max = 10, "raft.election_timeout_ms_max");
        check(|s| s.disk.writable_above_bytes = 1, "disk.writable_above_bytes");
        for segment_bytes in [1, 100_000_000, 1 << 31] {
            check(|s| s.storage.segment_bytes = segment_bytes, "storage.segment_bytes");
        }
        check(|s| s.cluster.secret = "guessed soon".into(), "cluster.secret");
        check(|s| s.cluster.secret_accepted = "long enough to be one".into(), "cluster.secret_accepted");
        check(|s| s.limits.connections_max = usize::MAX, "limits.connections_max");
    }

    #[test]
    fn nonzero_reserve_must_fit_two_segments_all_memtables_and_a_compaction() {
        const MIB: u32 = 1024 * 1024;
        let besides = |change: fn(&mut Settings)| {
            let mut settings = good();
            change(&mut settings);
            settings.validate_reserve().iter().map(|problem| problem.beside).collect::<Vec<_>>()
        };
        assert_eq!(besides(|s| s.cluster.shards = Some(SHARDS_MAX)), []);
        assert_eq!(besides(|s| (s.disk.read_only_below_bytes, s.storage.segment_bytes) = (0, 1024 * MIB)), []);
        assert_eq!(besides(|s| s.disk.read_only_below_bytes = u64::from(64 * MIB)), [None]);
        assert_eq!(besides(|s| s.storage.segment_bytes = 512 * MIB), [Some("storage.segment_bytes")]);
        let many = |s: &mut Settings| (s.cluster.shards, s.storage.memtable_bytes) = (Some(16), Some(64 * MIB as usize));
        assert_eq!(besides(many), [Some("storage.memtable_bytes")]);
    }

    #[test]
    fn wildcard_listen_address_requires_an_advertised_address() {
        let mut settings = good();
        settings.listen.client = "0.0.0.0:7101".into();
        assert_eq!(settings.validate(), vec![], "taken from cluster.founders");
        assert_eq!(settings.client_address(), "127.0.0.1:7101");
        settings.cluster = ClusterSettings { id: settings.cluster.id, join: true, ..ClusterSettings::default() };
        let problems = settings.validate();
        assert!(matches!(&problems[..], [problem] if problem.key == "advertise.client"), "{problems:?}");
        settings.advertise.client = Some("db-4.example:7101".into());
        assert_eq!(settings.validate(), vec![]);
    }

    #[test]
    fn loopback_client_address_must_be_explicit_if_the_peer_address_is_remote() {
        let mut joining = good();
        joining.cluster = ClusterSettings {
            id: joining.cluster.id,
            join: true,
            secret: "known to the nodes alone".into(),
            ..ClusterSettings::default()
        };
        joining.listen.peer = "10.0.0.4:7201".into();
        let mut founder = good();
        founder.cluster.founders[0].peer_address = "db-1.example:7201".into();
        for mut settings in [joining, founder] {
            let problems = settings.validate();
            assert!(matches!(&problems[..], [problem] if problem.key == "advertise.client"), "{problems:?}");
            for advertised in ["db-4.example:7101", "localhost:7101"] {
                settings.advertise.client = Some(advertised.into());
                assert_eq!(settings.validate(), vec![], "{advertised}");
            }
        }
    }

    #[test]
    fn loopback_peer_listener_requires_advertise_peer_if_other_members_are_remote() {
        let founder = |node_id| FounderSettings {
            node_id,
            peer_address: format!("db-{node_id}:7201"),
            client_address: format!("db-{node_id}:7101"),
        };
        let mut settings = good();
        (settings.listen.client, settings.cluster.founders) = ("0.0.0.0:7101".into(), vec![founder(1)]);
        assert_eq!(settings.validate(), vec![], "a sole member has no peers");
        settings.cluster.founders.extend([founder(2), founder(3)]);
        let problems = settings.validate();
        assert!(matches!(&problems[..], [problem] if problem.key == "listen.peer"), "{problems:?}");
        settings.advertise.peer = Some("db-1:7201".into());
        assert_eq!(settings.validate(), vec![]);
    }

    #[test]
    fn client_port_beyond_loopback_requires_credentials_or_consent_in_every_mode() {
        let modes: [fn(&mut Settings); 3] = [
            |_| {},
            |s| (s.cluster.founders, s.cluster.join) = (Vec::new(), true),
            |s| (s.cluster.founders, s.discovery.peers, s.discovery.cluster_name) = (Vec::new(), vec!["a".into()], "a".into()),
        ];
        for mode in modes {
            let mut settings = good();
            mode(&mut settings);
            (settings.listen.client, settings.advertise.client) = ("0.0.0.0:7101".into(), Some("db-1:7101".into()));
            settings.cluster.secret = "known to the nodes alone".into();
            assert_eq!(settings.validate(), []);
            settings.auth.allow_anonymous = false;
            (settings.tls.cert_file, settings.tls.key_file) = (Some("a.crt".into()), Some("a.key".into()));
            let problems = settings.validate();
            assert!(matches!(&problems[..], [problem] if problem.reason.contains("--allow-anonymous")), "{problems:?}");
            settings.tls.client_ca_file = Some("ca.crt".into());
            assert_eq!(settings.validate(), []);
            (settings.tls.client_ca_file, settings.auth.file) = (None, Some("auth.toml".into()));
            assert_eq!(settings.validate(), []);
        }
    }

    #[test]
    fn huge_timeouts_are_reported_without_overflow() {
        check(|s| s.raft.heartbeat_interval_ms = u64::MAX, "raft.heartbeat_interval_ms");
        check(|s| s.raft.heartbeat_interval_ms = u64::MAX, "raft.election_timeout_ms_min");
        check(|s| s.raft.election_timeout_ms_min = u64::MAX, "raft.election_timeout_ms_min");
        check(|s| s.raft.election_timeout_ms_min = u64::MAX, "raft.election_timeout_ms_max");
        check(|s| s.raft.election_timeout_ms_max = u64::MAX, "raft.election_timeout_ms_max");
    }

    #[test]
    fn non_loopback_peer_port_requires_a_secret_or_insecure() {
        for address in ["0.0.0.0:7201", "10.1.2.3:7201", "[::]:7201", "db-1.example:7201"] {
            check(|s| s.listen.peer = address.into(), "listen.peer");
            let mut settings = good();
            settings.listen.peer = address.into();
            settings.insecure = true;
            assert_eq!(settings.validate(), vec![], "{address}");
            settings.insecure = false;
            settings.auth.cluster_secret_file = Some("secrets".into());
            assert_eq!(settings.validate(), vec![], "{address}");
            settings.cluster.secret = "known to the nodes alone".into();
            assert_eq!(settings.validate()[0].key, "cluster.secret", "only one of the two");
            settings.auth.cluster_secret_file = None;
            assert_eq!(settings.validate(), vec![], "{address}");
        }
        for address in ["127.0.0.1:1", "[::1]:1", "localhost:1"] {
            let mut settings = good();
            settings.listen.peer = address.into();
            assert_eq!(settings.validate(), vec![], "{address}");
        }
    }
}
