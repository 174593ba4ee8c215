//! Mutual TLS 1.3 between nodes, authenticated by a shared secret.
//!
//! Every node derives the same Ed25519 key pair from the secret, and both sides of a connection prove that they hold the private
//! key. Raw public keys (RFC 7250) avoid a certificate authority and expiry.
//!
//! Invariants
//! - No data from an unauthenticated peer reaches the server, and such a peer learns only the public key. That key allows offline
//!   guessing, so the secret must be random.
//! - During secret rotation, the keys of both secrets are accepted.

use std::io;
use std::num::NonZeroU32;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use async_trait::async_trait;
use cairn_raft::LogThrottle;
use ring::pbkdf2;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor, TlsConnector};

use super::{Io, Listener, Network};

/// PBKDF2 iterations, to slow down guessing of a weak secret. They take about 50 ms, once per start.
const ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).expect("not zero");
const SALT: &[u8] = b"cairn peers, version 1";
/// The PKCS #8 prefix of a 32-byte Ed25519 private key (RFC 8410, section 7).
const KEY_HEADER: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
/// Placeholder server name. Peers are authenticated by key.
const NAME: &str = "cairn";

/// Wraps a network in mutual TLS.
pub(crate) struct TlsNetwork {
    inner: Arc<dyn Network>,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    /// Separate throttles for inbound and outbound failures, so that neither hides the other.
    inbound_log: Arc<LogThrottle>,
    outbound_log: LogThrottle,
}

impl TlsNetwork {
    /// Authenticates with `secret`. Accepts peers that use `secret` or, if it is not empty, `accepted`.
    pub(crate) fn new(inner: Arc<dyn Network>, secret: &str, accepted: &str) -> Self {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let own = Arc::new(derive_key(secret));
        let mut known = vec![own.cert[0].clone()];
        if !accepted.is_empty() {
            known.push(derive_key(accepted).cert[0].clone());
        }
        let known = Arc::new(KnownKeys { keys: known, provider: Arc::clone(&provider) });
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[&TLS13]);
        let server = server.expect("the provider has TLS 1.3").with_client_cert_verifier(Arc::clone(&known) as _);
        let mut server = server.with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&own))));
        // Connections are long-lived, so session resumption is not needed.
        server.send_tls13_tickets = 0;
        let client = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
        let client = client.expect("the provider has TLS 1.3").dangerous().with_custom_certificate_verifier(known);
        let mut client = client.with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(own)));
        client.resumption = Resumption::disabled();
        Self {
            inner,
            acceptor: TlsAcceptor::from(Arc::new(server)),
            connector: TlsConnector::from(Arc::new(client)),
            inbound_log: Arc::default(),
            outbound_log: LogThrottle::default(),
        }
    }
}

/// Derives the key pair from a secret.
fn derive_key(secret: &str) -> CertifiedKey {
    let mut key = [0; KEY_HEADER.len() + 32];
    let (header, seed) = key.split_at_mut(KEY_HEADER.len());
    header.copy_from_slice(&KEY_HEADER);
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ROUNDS, SALT, secret.as_bytes(), seed);
    let key = rustls::crypto::ring::sign::any_eddsa_type(&PrivatePkcs8KeyDer::from(&key[..])).expect("32 bytes are a key");
    let public = key.public_key().expect("an Ed25519 key has a public key");
    CertifiedKey::new(vec![CertificateDer::from(public.as_ref().to_vec())], key)
}

#[async_trait]
impl Network for TlsNetwork {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let inner = self.inner.listen(address).await?;
        Ok(Box::new(TlsListener { inner, acceptor: self.acceptor.clone(), inbound_log: Arc::clone(&self.inbound_log) }))
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        let io = self.inner.connect(address).await?;
        let name = ServerName::try_from(NAME).expect("valid server name");
        match self.connector.connect(name, io).await {
            Ok(tls) => Ok(Box::new(tls)),
            // Other error kinds are connection failures.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                if self.outbound_log.is_due() {
                    tracing::warn!(peer = address, %error, "TLS handshake with a peer failed: it has a different cluster secret, or none");
                }
                Err(io::Error::new(
                    error.kind(),
                    format!("the peer has a different cluster secret, or none; is the address a client port? ({error})"),
                ))
            }
            Err(error) => Err(error),
        }
    }
}

struct TlsListener {
    inner: Box<dyn Listener>,
    acceptor: TlsAcceptor,
    inbound_log: Arc<LogThrottle>,
}

#[async_trait]
impl Listener for TlsListener {
    fn address(&self) -> String {
        self.inner.address()
    }

    async fn accept(&mut self) -> io::Result<Io> {
        let io = self.inner.accept().await?;
        Ok(Box::new(Accepted::Handshaking { handshake: self.acceptor.accept(io), inbound_log: Arc::clone(&self.inbound_log) }))
    }
}

/// An accepted connection. Reads and writes drive its TLS handshake, so the accept loop does not wait for it.
enum Accepted {
    Handshaking { handshake: Accept<Io>, inbound_log: Arc<LogThrottle> },
    Open(TlsStream<Io>),
    Refused,
}

impl Accepted {
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut TlsStream<Io>>>> {
        if let Self::Handshaking { handshake, inbound_log } = self {
            let result = ready!(Pin::new(handshake).poll(cx));
            let result = result.inspect_err(|error| {
                if error.kind() == io::ErrorKind::InvalidData && inbound_log.is_due() {
                    tracing::warn!(%error, "rejected a connection to the peer port: it has a different cluster secret, or none");
                }
            });
            match result {
                Ok(stream) => *self = Self::Open(stream),
                Err(error) => {
                    *self = Self::Refused;
                    return Poll::Ready(Err(error));
                }
            }
        }
        match self {
            Self::Open(stream) => Poll::Ready(Ok(Pin::new(stream))),
            Self::Handshaking { .. } | Self::Refused => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}

impl AsyncRead for Accepted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_read(cx, buf)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_shutdown(cx)
    }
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

    /// Whether one byte and its response get through between a client and a server with these secrets.
    async fn can_exchange(caller: (&str, &str), called: (&str, &str)) -> bool {
        let inner = DuplexNetwork::new();
        let tls = |(own, accepted): (&str, &str)| TlsNetwork::new(Arc::new(inner.clone()), own, accepted);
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
        let mut listener = TlsNetwork::new(Arc::new(inner.clone()), NEW, "").listen("a:1").await.expect("listens");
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

    /// Nodes of different versions must authenticate each other, so key derivation must never change.
    #[test]
    fn key_derivation_is_stable() {
        let key = derive_key(NEW).cert[0].clone();
        let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "302a300506032b6570032100d0b291d6ed9ea606748164316fe3c7bf2d88ccb331886fd150c80b063160588b");
    }
}
