//! Mutual TLS 1.3 between nodes, authenticated by a shared secret.
//!
//! Every node derives the same Ed25519 key pair from the secret, and both sides of a connection prove that they hold the private
//! key. Raw public keys (RFC 7250) avoid a certificate authority and expiry.
//!
//! Invariants
//! - No data from an unauthenticated peer reaches the server, and such a peer learns only the public key. That key allows offline
//!   guessing, so the secret must be random.
//! - During secret rotation, the keys of all listed secrets are accepted. Dropping a secret closes the connections whose other
//!   end authenticated with it.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use cairn_api::tls_error;
use cairn_raft::LogThrottle;
use futures::FutureExt;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme};
use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::lazy::Lazy;
use super::peer_keys::{derive_key, fingerprint, secrets_in};
use super::{Io, Listener, Network};
use crate::error::StartError;
use crate::runtime::reload::{self, File, Reloader, Source};
use crate::settings::{Problem, Settings};

/// Placeholder server name. Peers are authenticated by key.
const NAME: &str = "cairn";

/// The TLS configuration for a list of secrets.
pub(crate) struct PeerTls {
    known: Arc<KnownKeys>,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

/// The configuration in use, which follows `auth.cluster_secret_file`.
pub(crate) type CurrentPeerTls = watch::Receiver<Arc<PeerTls>>;

impl PeerTls {
    /// The configuration for a node's settings, or `None` if it has no secret.
    pub(crate) async fn start(settings: &Settings, reloader: &Reloader<'_>) -> Result<Option<CurrentPeerTls>, StartError> {
        if let Some(source) = secret_file(settings) {
            return Ok(Some(reloader.watch("cluster_secret", vec![source], Self::parse).await?));
        }
        let (secret, accepted) = (settings.cluster.secret.reveal(), settings.cluster.secret_accepted.reveal());
        if secret.is_empty() {
            return Ok(None);
        }
        let tls = Self::new(secret, (!accepted.is_empty()).then_some(accepted).as_slice()).map_err(|error| {
            let problem = Problem { key: "cluster.secret".to_owned(), beside: None, reason: error.to_string() };
            StartError::Settings { problems: vec![problem] }
        })?;
        Ok(Some(watch::channel(Arc::new(tls)).1))
    }

    /// The problem with `auth.cluster_secret_file`, if any.
    pub(crate) fn check_file(settings: &Settings) -> Option<Problem> {
        reload::load(&[secret_file(settings)?], Self::parse).err()
    }

    fn parse(files: &[File]) -> Result<Self, Problem> {
        let secrets = secrets_in(&files[0])?;
        Self::new(secrets[0], &secrets[1..]).map_err(|error| files[0].invalid(error))
    }

    /// Authenticates with `secret`. Accepts peers that use it or one of `accepted`.
    fn new(secret: &str, accepted: &[&str]) -> Result<Self, Error> {
        let provider = cairn_api::crypto_provider()?;
        let own = Arc::new(derive_key(secret, &provider)?);
        let mut keys = own.cert.clone();
        for secret in accepted {
            keys.extend(derive_key(secret, &provider)?.cert);
        }
        let known = Arc::new(KnownKeys { keys, provider: Arc::clone(&provider) });
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[&TLS13])?;
        let server = server.with_client_cert_verifier(Arc::clone(&known) as _);
        let mut server = server.with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&own))));
        // Connections are long-lived, so session resumption is not needed.
        server.send_tls13_tickets = 0;
        let client = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13])?;
        let client = client.dangerous().with_custom_certificate_verifier(Arc::clone(&known) as _);
        let mut client = client.with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(own)));
        client.resumption = Resumption::disabled();
        Ok(Self { known, acceptor: TlsAcceptor::from(Arc::new(server)), connector: TlsConnector::from(Arc::new(client)) })
    }

    /// The fingerprints of the accepted secrets, starting with the one in use.
    pub(crate) fn fingerprints(&self) -> Vec<String> {
        self.known.keys.iter().map(fingerprint).collect()
    }
}

fn secret_file(settings: &Settings) -> Option<Source> {
    Some(("auth.cluster_secret_file", settings.auth.cluster_secret_file.clone()?))
}

/// Wraps a network in mutual TLS.
pub(crate) struct TlsNetwork {
    inner: Arc<dyn Network>,
    current: CurrentPeerTls,
    /// Separate throttles for inbound and outbound failures, so that neither hides the other.
    inbound_log: Arc<LogThrottle>,
    outbound_log: LogThrottle,
}

impl TlsNetwork {
    pub(crate) fn new(inner: Arc<dyn Network>, current: CurrentPeerTls) -> Self {
        Self { inner, current, inbound_log: Arc::default(), outbound_log: LogThrottle::default() }
    }

    #[cfg(test)]
    pub(crate) fn with_secrets(inner: Arc<dyn Network>, secret: &str, accepted: &str) -> Self {
        Self::new(inner, watch::channel(tests::config((secret, accepted))).1)
    }
}

#[async_trait]
impl Network for TlsNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let inner = self.inner.listen(address).await?;
        Ok(Box::new(TlsListener { inner, current: self.current.clone(), inbound_log: Arc::clone(&self.inbound_log) }))
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        let io = self.inner.connect(address).await?;
        let name = ServerName::try_from(NAME).expect("valid server name");
        let handshake = self.current.borrow().connector.connect(name, io);
        match handshake.await {
            Ok(stream) => Ok(Box::new(until_revoked(stream.into(), self.current.clone())?)),
            // Other error kinds are connection failures.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let (kind, error) = (error.kind(), tls_error::of_handshake(&error));
                if self.outbound_log.is_due() {
                    tracing::warn!(peer = address, %error, "TLS handshake with a peer failed: it has a different cluster secret, or none");
                }
                Err(io::Error::new(
                    kind,
                    format!("the peer has a different cluster secret, or none; is the address a client port? ({error})"),
                ))
            }
            Err(error) => Err(error),
        }
    }
}

struct TlsListener {
    inner: Box<dyn Listener>,
    current: CurrentPeerTls,
    inbound_log: Arc<LogThrottle>,
}

#[async_trait]
impl Listener for TlsListener {
    fn address(&self) -> String {
        self.inner.address()
    }

    async fn accept(&mut self) -> io::Result<Io> {
        let io = self.inner.accept().await?;
        let handshake = self.current.borrow().acceptor.accept(io);
        let (current, inbound_log) = (self.current.clone(), Arc::clone(&self.inbound_log));
        let opening = async move {
            let stream = handshake.await.inspect_err(|error| {
                if error.kind() == io::ErrorKind::InvalidData && inbound_log.is_due() {
                    let error = tls_error::of_handshake(error);
                    tracing::warn!(%error, "rejected a connection to the peer port: it has a different cluster secret, or none");
                }
            })?;
            until_revoked(stream.into(), current)
        };
        Ok(Box::new(Lazy::Opening(opening.boxed())))
    }
}

/// A connection that closes once the peer's key is no longer accepted.
fn until_revoked(stream: TlsStream<Io>, mut current: CurrentPeerTls) -> io::Result<Lazy> {
    let Some([key]) = stream.get_ref().1.peer_certificates() else { return Err(io::ErrorKind::NotConnected.into()) };
    let key = key.clone();
    let revoked = async move {
        // Without a sender, the secrets never change.
        if current.wait_for(|tls| tls.known.check(&key).is_err()).await.is_err() {
            std::future::pending::<()>().await;
        }
        io::Error::new(io::ErrorKind::ConnectionAborted, "the peer's cluster secret was dropped")
    };
    Ok(Lazy::Open { io: Box::new(stream), revoked: Some(revoked.boxed()) })
}

/// The accepted public keys.
#[derive(Debug)]
struct KnownKeys {
    keys: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl KnownKeys {
    fn check(&self, key: &CertificateDer<'_>) -> Result<(), Error> {
        let is_known = self.keys.iter().any(|known| known == key);
        if is_known { Ok(()) } else { Err(Error::General("the peer's key is from a different secret".to_owned())) }
    }
}

/// The signature methods shared by both verifier traits.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.2 is not supported".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let (key, algorithms) =
                (SubjectPublicKeyInfoDer::from(key.as_ref()), &self.provider.signature_verification_algorithms);
            verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.provider.signature_verification_algorithms.supported_schemes()
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for KnownKeys {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(key).map(|()| ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for KnownKeys {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(key).map(|()| ClientCertVerified::assertion())
    }

    signatures!();
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::network::DuplexNetwork;

    const OLD: &str = "the secret until today";
    const NEW: &str = "the secret from today on";

    pub(super) fn config((own, accepted): (&str, &str)) -> Arc<PeerTls> {
        Arc::new(PeerTls::new(own, (!accepted.is_empty()).then_some(accepted).as_slice()).expect("a provider"))
    }

    fn fixed(inner: &DuplexNetwork, secrets: (&str, &str)) -> TlsNetwork {
        TlsNetwork::with_secrets(Arc::new(inner.clone()), secrets.0, secrets.1)
    }

    /// Whether one byte and its response get through between a client and a server with these secrets.
    async fn can_exchange(caller: (&str, &str), called: (&str, &str)) -> bool {
        let inner = DuplexNetwork::new();
        let tls = |secrets| fixed(&inner, secrets);
        let mut listener = tls(called).listen("a:1").await.expect("listens");
        let response = async {
            let mut io = listener.accept().await?;
            let word = io.read_u8().await?;
            io.write_u8(word + 1).await?;
            io.flush().await
        };
        let ask = async {
            let mut io = tls(caller).connect("a:1").await?;
            io.write_u8(7).await?;
            io.flush().await?;
            io.read_u8().await
        };
        let (responded, asked) = tokio::join!(response, ask);
        responded.is_ok() && asked.is_ok_and(|word| word == 8)
    }

    #[tokio::test]
    async fn handshake_succeeds_only_with_the_same_secret() {
        assert!(can_exchange((NEW, ""), (NEW, "")).await);
        assert!(!can_exchange((OLD, ""), (NEW, "")).await);
        assert!(!can_exchange((NEW, ""), (OLD, "")).await);
    }

    #[tokio::test]
    async fn secret_can_be_rotated_one_node_at_a_time() {
        let steps = [(OLD, ""), (OLD, NEW), (NEW, OLD), (NEW, "")];
        for pair in steps.windows(2) {
            let [before, after] = pair else { unreachable!("windows of two") };
            assert!(can_exchange(*before, *after).await && can_exchange(*after, *before).await, "{before:?} and {after:?}");
        }
    }

    #[tokio::test]
    async fn plaintext_client_receives_at_most_a_tls_alert() {
        let inner = DuplexNetwork::new();
        let mut listener = fixed(&inner, (NEW, "")).listen("a:1").await.expect("listens");
        let mut plaintext = inner.connect("a:1").await.expect("connects");
        let mut accepted = listener.accept().await.expect("accepts");
        plaintext.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("writes");
        accepted.read_u8().await.expect_err("no plaintext reaches the server");
        drop(accepted);
        let mut received = Vec::new();
        plaintext.read_to_end(&mut received).await.expect("it is closed");
        // At most an alert, which is record type 21.
        assert!(received.first().is_none_or(|kind| *kind == 21) && received.len() < 10, "{received:?}");
    }

    /// The client's and the server's end of a new connection.
    async fn connected(caller: &TlsNetwork, called: &TlsNetwork, address: &str) -> (Io, Io) {
        let mut listener = called.listen(address).await.expect("listens");
        let accept = async {
            let mut io = listener.accept().await.expect("accepts");
            assert_eq!(io.write(&[]).await.expect("completes the handshake"), 0);
            io
        };
        tokio::join!(caller.connect(address).map(|io| io.expect("connects")), accept)
    }

    #[tokio::test(start_paused = true)]
    async fn dropping_a_secret_closes_only_the_connections_that_it_authenticated() {
        let inner = DuplexNetwork::new();
        let (secrets, current) = watch::channel(config((NEW, OLD)));
        let node = TlsNetwork::new(Arc::new(inner.clone()), current);
        let (stale, rotated) = (fixed(&inner, (OLD, NEW)), fixed(&inner, (NEW, OLD)));
        let (mut stale_caller, mut inbound) = connected(&stale, &node, "a:1").await;
        let (mut outbound, _stale_server) = connected(&node, &stale, "a:2").await;
        let (mut rotated_caller, mut kept) = connected(&rotated, &node, "a:3").await;
        let idle = tokio::spawn(async move { outbound.read_u8().await });
        tokio::task::yield_now().await;
        for caller in [&mut stale_caller, &mut rotated_caller] {
            caller.write_u8(7).await.expect("writes");
            caller.flush().await.expect("flushes");
        }

        secrets.send_replace(config((NEW, "")));
        let idle = tokio::time::timeout(std::time::Duration::from_secs(60), idle).await.expect("an idle reader is woken");
        for read in [idle.expect("no panic"), inbound.read_u8().await] {
            assert_eq!(read.map_err(|error| error.kind()), Err(io::ErrorKind::ConnectionAborted));
        }
        assert_eq!(kept.read_u8().await.expect("stays open"), 7);
    }
}
