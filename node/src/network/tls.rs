//! Nodes that know each other by a secret: TLS 1.3 below every connection between them.
//!
//! The secret stands for a pair of keys, the same on every node; each side of a connection proves that it has the private one. The public one
//! travels as it is (RFC 7250): there is no certificate authority to set up, and nothing that runs out.
//!
//! Invariants
//! - Nothing that a stranger sends reaches what is behind the port, and nothing but the public key is said to who only claims to be a node.
//!   With that a guess at the secret can be tried at home: it must be random.
//! - While a secret is changed, keys of both are believed.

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

/// A key is derived slowly, so that a weak secret is not guessed as fast as it can be tried: some 50 ms once a start.
const ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).expect("not zero");
const SALT: &[u8] = b"cairn peers, version 1";
/// What stands before the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410, section 7).
const KEY_HEADER: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
/// Who is called is known by its key: its name says nothing.
const NAME: &str = "cairn";

/// A network on which only those who know the secret are heard.
pub(crate) struct Secured {
    inner: Arc<dyn Network>,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    /// Lines about callers, and about those who are called: neither hides the other.
    refused: Arc<LogThrottle>,
    refusing: LogThrottle,
}

impl Secured {
    /// Proves itself with `secret`, and believes those that have it or, if that is not empty, `accepted`.
    pub(crate) fn new(inner: Arc<dyn Network>, secret: &str, accepted: &str) -> Self {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let own = Arc::new(key_of(secret));
        let mut known = vec![own.cert[0].clone()];
        if !accepted.is_empty() {
            known.push(key_of(accepted).cert[0].clone());
        }
        let known = Arc::new(KnownKeys { keys: known, provider: Arc::clone(&provider) });
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[&TLS13]);
        let server = server.expect("the provider has TLS 1.3").with_client_cert_verifier(Arc::clone(&known) as _);
        let mut server = server.with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&own))));
        // Connections last: nobody comes back with a ticket.
        server.send_tls13_tickets = 0;
        let client = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
        let client = client.expect("the provider has TLS 1.3").dangerous().with_custom_certificate_verifier(known);
        let mut client = client.with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(own)));
        client.resumption = Resumption::disabled();
        Self {
            inner,
            acceptor: TlsAcceptor::from(Arc::new(server)),
            connector: TlsConnector::from(Arc::new(client)),
            refused: Arc::default(),
            refusing: LogThrottle::default(),
        }
    }
}

/// The keys that a secret stands for.
fn key_of(secret: &str) -> CertifiedKey {
    let mut key = [0; KEY_HEADER.len() + 32];
    let (header, seed) = key.split_at_mut(KEY_HEADER.len());
    header.copy_from_slice(&KEY_HEADER);
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ROUNDS, SALT, secret.as_bytes(), seed);
    let key = rustls::crypto::ring::sign::any_eddsa_type(&PrivatePkcs8KeyDer::from(&key[..])).expect("32 bytes are a key");
    let public = key.public_key().expect("such a key has one");
    CertifiedKey::new(vec![CertificateDer::from(public.as_ref().to_vec())], key)
}

#[async_trait]
impl Network for Secured {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let inner = self.inner.listen(address).await?;
        Ok(Box::new(SecuredListener { inner, acceptor: self.acceptor.clone(), refused: Arc::clone(&self.refused) }))
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        let io = self.inner.connect(address).await?;
        let name = ServerName::try_from(NAME).expect("it is a name");
        match self.connector.connect(name, io).await {
            Ok(secured) => Ok(Box::new(secured)),
            // Else the connection broke.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                if self.refusing.is_due() {
                    tracing::warn!(peer = address, %error, "a peer has another secret than this node, or none");
                }
                Err(io::Error::new(
                    error.kind(),
                    format!("who answers has another secret, or none; is it a client port? ({error})"),
                ))
            }
            Err(error) => Err(error),
        }
    }
}

struct SecuredListener {
    inner: Box<dyn Listener>,
    acceptor: TlsAcceptor,
    refused: Arc<LogThrottle>,
}

#[async_trait]
impl Listener for SecuredListener {
    fn address(&self) -> String {
        self.inner.address()
    }

    async fn accept(&mut self) -> io::Result<Io> {
        let io = self.inner.accept().await?;
        Ok(Box::new(Accepted::Greeting { greeting: self.acceptor.accept(io), refused: Arc::clone(&self.refused) }))
    }
}

/// A connection that was accepted. Its greeting goes on while it is read from and written to: nobody else has to wait for it.
enum Accepted {
    Greeting { greeting: Accept<Io>, refused: Arc<LogThrottle> },
    Open(TlsStream<Io>),
    Refused,
}

impl Accepted {
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut TlsStream<Io>>>> {
        if let Self::Greeting { greeting, refused } = self {
            let greeted = ready!(Pin::new(greeting).poll(cx));
            let greeted = greeted.inspect_err(|error| {
                if error.kind() == io::ErrorKind::InvalidData && refused.is_due() {
                    tracing::warn!(%error, "refused a connection to the peer port: another secret than this node's, or none");
                }
            });
            match greeted {
                Ok(stream) => *self = Self::Open(stream),
                Err(error) => {
                    *self = Self::Refused;
                    return Poll::Ready(Err(error));
                }
            }
        }
        match self {
            Self::Open(stream) => Poll::Ready(Ok(Pin::new(stream))),
            Self::Greeting { .. } | Self::Refused => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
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

/// The public keys of those who know the secret.
#[derive(Debug)]
struct KnownKeys {
    keys: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl KnownKeys {
    fn check(&self, key: &CertificateDer<'_>) -> Result<(), Error> {
        let is_known = self.keys.iter().any(|known| known == key);
        if is_known { Ok(()) } else { Err(Error::General("it has another secret".to_owned())) }
    }
}

/// What both traits below ask in the same words: how a signature is checked, over which keys.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.2 is not spoken here".to_owned()))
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

    /// Whether a word comes through from one who connects to one who listens, and another one back.
    async fn understand(caller: (&str, &str), called: (&str, &str)) -> bool {
        let inner = DuplexNetwork::new();
        let secured = |(own, accepted): (&str, &str)| Secured::new(Arc::new(inner.clone()), own, accepted);
        let mut listener = secured(called).listen("a:1").await.expect("listens");
        let answer = async {
            let mut io = listener.accept().await?;
            let word = io.read_u8().await?;
            io.write_u8(word + 1).await?;
            io.flush().await
        };
        let ask = async {
            let mut io = secured(caller).connect("a:1").await?;
            io.write_u8(7).await?;
            io.flush().await?;
            io.read_u8().await
        };
        let (answered, asked) = tokio::join!(answer, ask);
        answered.is_ok() && asked.is_ok_and(|word| word == 8)
    }

    #[tokio::test]
    async fn only_those_who_have_the_same_secret_understand_each_other() {
        assert!(understand((NEW, ""), (NEW, "")).await);
        assert!(!understand((OLD, ""), (NEW, "")).await);
        assert!(!understand((NEW, ""), (OLD, "")).await);
    }

    #[tokio::test]
    async fn a_cluster_changes_its_secret_one_node_at_a_time() {
        let steps = [(OLD, ""), (OLD, NEW), (NEW, OLD), (NEW, "")];
        for neighbours in steps.windows(2) {
            let [before, after] = neighbours else { unreachable!("windows of two") };
            assert!(understand(*before, *after).await && understand(*after, *before).await, "{before:?} and {after:?}");
        }
    }

    #[tokio::test]
    async fn who_speaks_without_a_secret_hears_nothing_but_a_refusal() {
        let inner = DuplexNetwork::new();
        let mut listener = Secured::new(Arc::new(inner.clone()), NEW, "").listen("a:1").await.expect("listens");
        let mut stranger = inner.connect("a:1").await.expect("connects");
        let mut accepted = listener.accept().await.expect("accepts");
        stranger.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("writes");
        accepted.read_u8().await.expect_err("nothing of it comes through");
        drop(accepted);
        let mut heard = Vec::new();
        stranger.read_to_end(&mut heard).await.expect("it is closed");
        // At most an alert, which is record type 21.
        assert!(heard.first().is_none_or(|kind| *kind == 21) && heard.len() < 10, "{heard:?}");
    }

    /// Nodes of two versions must know each other: the key that a secret stands for is the same for ever.
    #[test]
    fn the_key_of_a_secret_never_changes() {
        let key = key_of(NEW).cert[0].clone();
        let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "302a300506032b6570032100d0b291d6ed9ea606748164316fe3c7bf2d88ccb331886fd150c80b063160588b");
    }
}
