//! A node's listeners, with their TLS and access control. They are bound before storage is opened, so that a port conflict fails
//! fast.

pub(crate) mod http;

use std::sync::Arc;
use std::time::Duration;

use cairn_raft::PeerConnector;
use tokio_util::sync::CancellationToken;

use crate::access::Gate;
use crate::core::components::Components;
use crate::error::StartError;
use crate::limits::descriptors::Descriptors;
use crate::network::connector::{CONNECT_MAX, NetworkConnector};
use crate::network::port_tls::{Certificates, Port, PortTls};
use crate::network::{Acceptor, AcceptorSettings, CurrentPeerTls, Network, PeerTls, TlsNetwork};
use crate::runtime::reload::Reloader;
use crate::runtime::resources::Resources;
use crate::settings::{Addresses, LimitSettings, Problem, Settings};
use http::Probes;

/// Lower bound on the write timeout, which is otherwise the keepalive interval plus its timeout.
const STALL_MIN: Duration = Duration::from_secs(60);

/// The gRPC listeners, which are not served yet.
pub(crate) struct Ports {
    pub client: Acceptor,
    pub peer: Acceptor,
    pub addresses: Addresses,
    pub gate: Option<Arc<Gate>>,
    pub peer_tls: Option<CurrentPeerTls>,
    pub connector: Arc<dyn PeerConnector>,
}

impl Ports {
    /// Binds all ports, and serves the HTTP port until `resources` stop.
    pub(crate) async fn open(
        settings: &Settings,
        components: &Components,
        probes: Probes,
        resources: &Resources,
    ) -> Result<Self, StartError> {
        let Resources { stop, abort, .. } = resources;
        let reloader = Reloader::new(&probes.metrics, resources);
        let peer_tls = PeerTls::start(settings, &reloader).await?;
        let peer_network: Arc<dyn Network> = match peer_tls.clone() {
            Some(current) => Arc::new(TlsNetwork::new(Arc::clone(&components.network), current)),
            None => Arc::clone(&components.network),
        };
        let certificates = Certificates::watch(settings, &reloader, &probes.metrics, &components.clock).await?;
        let gate = Gate::open(settings, &reloader, &probes.metrics).await?;
        drop(reloader);

        let listen = async |network: &dyn Network, address: &str| {
            network.listen(address).await.map_err(|error| StartError::Listen { address: address.to_owned(), error })
        };
        let network = &*components.network;
        let client = listen(network, &settings.listen.client).await?;
        let http = &settings.listen.http;
        let http = if http.is_empty() { None } else { Some(listen(network, http).await?) };
        let peer = listen(&*peer_network, &settings.listen.peer).await?;

        let descriptors = Descriptors::new(components.process.open_files_max(), &*client);
        let limits = descriptors.connection_limits(settings);
        let common = acceptor_settings(&settings.limits, abort);
        let acceptor = |listener, connections_max, handshake_deadline| {
            let settings = AcceptorSettings { connections_max, handshake_deadline, ..common.clone() };
            Acceptor::new(descriptors.confine(listener, connections_max), settings)
        };
        let mut client = acceptor(client, limits.client, common.handshake_deadline);
        // By then the connecting peer has timed out.
        let peer = acceptor(peer, limits.peer, common.handshake_deadline.min(2 * CONNECT_MAX));
        let mut http = http.map(|http| acceptor(http, limits.http, common.handshake_deadline));
        if let Some(certificates) = certificates {
            let tls = |port| PortTls::new(port, settings.tls.mode(), certificates.clone(), stop.clone());
            client = client.with_tls(tls(Port::Client));
            http = http.map(|http| http.with_tls(tls(Port::Http)));
        }
        let addresses = Addresses { client: client.address(), peer: peer.address(), http: http.as_ref().map(Acceptor::address) };
        if let Some(http) = http {
            let headers_deadline = Duration::from_millis(settings.limits.handshake_deadline_ms);
            let stop = stop.clone().cancelled_owned();
            resources.track(http::serve(http, gate.clone(), probes, settings.console.enabled, headers_deadline, stop));
        }
        Ok(Self { client, peer, addresses, gate, peer_tls, connector: Arc::new(NetworkConnector(peer_network)) })
    }
}

/// The connection limits of this node's ports.
fn acceptor_settings(limits: &LimitSettings, abort: &CancellationToken) -> AcceptorSettings {
    AcceptorSettings {
        connections_max: limits.connections_max,
        handshake_deadline: Duration::from_millis(limits.handshake_deadline_ms),
        stall_max: STALL_MIN.max(Duration::from_millis(limits.keepalive_interval_ms.saturating_add(limits.keepalive_timeout_ms))),
        abort: abort.clone(),
    }
}

impl Settings {
    /// Reads the certificate, access control and secret files that these settings name, as a starting node does, and returns
    /// their problems. Those include a certificate that is not valid now, with which a node still starts. This blocks.
    #[must_use]
    pub fn check_files(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        problems.extend(PeerTls::check_file(self));
        problems.extend(crate::network::port_tls::check_files(self));
        problems.extend(crate::access::check_file(&self.auth));
        problems
    }
}
