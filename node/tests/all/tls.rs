//! TLS on the client and HTTP ports, with the Rust client: mutual TLS, mismatches, rolling changes and reloading.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_api::v1::{Reason, StatusRequest};
use cairn_client::{Builder, Cairn, Error, Tls};
use cairn_node::{Io, Network, Settings, StartError, TlsMode};
use cairn_testkit::{
    Cluster, Disk, WAIT_MAX, client_address, eventually, get, http, http_address, http_over, member_settings, payloads, reason,
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use rustls::ClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const VALID: i32 = 2200;
const EXPIRED: i32 = 2001;
/// Far beyond [`WAIT_MAX`], so a call that fails in time did not wait for its deadline.
const LONG_DEADLINE: Duration = Duration::from_secs(3600);

type Authority = CertifiedIssuer<'static, KeyPair>;

/// A directory with the authority `ca`, and the certificates `node` and `client` from it.
struct Files {
    dir: tempfile::TempDir,
    ca: Authority,
}

fn authority(name: &str) -> Authority {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("a certificate")
}

impl Files {
    fn new() -> Self {
        let files = Self { dir: tempfile::tempdir().expect("a directory"), ca: authority("ours") };
        files.write("ca.crt", &files.ca.pem());
        files.issue(&files.ca, "node", &NODES, VALID);
        files.issue(&files.ca, "client", &["orders"], VALID);
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).expect("the directory is writable");
    }

    fn issue(&self, authority: &Authority, name: &str, hosts: &[&str], until_year: i32) {
        let hosts: Vec<_> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let (mut params, key) = (CertificateParams::new(hosts).expect("valid names"), KeyPair::generate().expect("a key"));
        params.not_after = date_time_ymd(until_year, 1, 1);
        self.write(&format!("{name}.crt"), &params.signed_by(&key, authority).expect("a certificate").pem());
        self.write(&format!("{name}.key"), &key.serialize_pem());
    }

    /// Mutual TLS with the node certificate `name`.
    fn secure(&self, settings: &mut Settings, name: &str) {
        settings.tls.cert_file = Some(self.path(&format!("{name}.crt")));
        settings.tls.key_file = Some(self.path(&format!("{name}.key")));
        settings.tls.client_ca_file = Some(self.path("ca.crt"));
    }

    fn anonymous(&self) -> Tls {
        Tls::new().ca_file(self.path("ca.crt"))
    }

    fn tls(&self, name: &str) -> Tls {
        self.anonymous().identity_files(self.path(&format!("{name}.crt")), self.path(&format!("{name}.key")))
    }
}

async fn start(nodes: u64, change: impl Fn(&mut Settings)) -> Cluster {
    Cluster::with_settings(nodes, 1, change).await
}

fn builder(cluster: &Cluster) -> Builder {
    let endpoints = cluster.members.keys().map(|id| client_address(*id));
    Cairn::builder().endpoints(endpoints).connector(cluster.node(1).connector()).deadline(LONG_DEADLINE)
}

async fn promptly<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(WAIT_MAX, future).await.expect("it ends long before its deadline")
}

async fn append(cairn: &Cairn, persistence_id: &str) -> Result<(), Error> {
    promptly(async { cairn.journal(persistence_id)?.claim().await?.append("event").await.map(drop) }).await
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, expected: &str) {
    assert!(matches!(&result, Err(Error::Unauthenticated { message }) if message.contains(expected)), "{expected}: {result:?}");
}

/// Requests a path over HTTPS without a client certificate, as a Kubernetes probe does.
async fn https(cluster: &Cluster, files: &Files, path: &str) -> String {
    let roots = cairn_api::x509::authorities(&std::fs::read(files.path("ca.crt")).expect("reads")).expect("a CA");
    let config = ClientConfig::builder_with_provider(cairn_api::crypto_provider().expect("a provider"));
    let config = config.with_safe_default_protocol_versions().expect("versions").with_root_certificates(roots);
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config.with_no_client_auth()));
    let io = cluster.network.connect(&http_address(1)).await.expect("connects");
    let tls = connector.connect("node-1".try_into().expect("a name"), io).await.expect("the handshake succeeds");
    http_over(Box::new(tls), &get(path)).await
}

async fn wait_for_metric(cluster: &Cluster, files: &Files, line: &str) {
    eventually(line, async || https(cluster, files, "/metrics").await.lines().any(|served| served == line).then_some(())).await;
}

fn expiry_metric(year: i32) -> String {
    format!("cairn_tls_certificate_expiry_timestamp_seconds {}", date_time_ymd(year, 1, 1).unix_timestamp())
}

#[tokio::test]
async fn mutual_tls_carries_large_events_and_probes_need_no_certificate() {
    let files = Files::new();
    let cluster = start(3, |settings| files.secure(settings, "node")).await;
    let cairn = builder(&cluster).endpoints(["https://node-2:1"]).tls(files.tls("client")).connect().await.expect("connects");
    let large: Vec<u8> = (0..1_000_003_u32).map(|index| (index % 251) as u8).collect();
    let mut writer = cairn.journal("a").expect("an id").claim().await.expect("claims");
    writer.append(large.clone()).await.expect("stores");
    assert!(payloads(&cairn, "a").await == [large]);
    assert!(https(&cluster, &files, "/livez").await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn each_client_misconfiguration_fails_immediately_and_is_named() {
    let files = Files::new();
    let foreign = authority("theirs");
    files.write("foreign-ca.crt", &foreign.pem());
    files.issue(&foreign, "foreign", &["orders"], VALID);
    files.issue(&files.ca, "expired", &["orders"], EXPIRED);
    let cluster = start(3, |settings| files.secure(settings, "node")).await;
    for (tls, expected) in [
        (None, "requires TLS"),
        (Some(files.anonymous()), "requires a client certificate"),
        (Some(files.tls("expired")), "client certificate has expired"),
        (Some(files.tls("foreign")), "client certificate was not issued by a CA"),
        (Some(files.tls("client").ca_file(files.path("foreign-ca.crt"))), "not issued by a CA that this client trusts"),
        (Some(files.tls("client").server_name("elsewhere")), "wrong host name"),
    ] {
        let client = || tls.iter().cloned().fold(builder(&cluster), Builder::tls);
        assert_refused(promptly(client().connect()).await, expected);
        let cairn = client().build().expect("the files are valid");
        assert_refused(append(&cairn, "a").await, expected);
        assert_refused(promptly(cairn.cluster().status()).await, expected);
        assert_refused(promptly(cairn.cluster().at(client_address(2)).status()).await, expected);
    }
    let http_port = builder(&cluster).endpoints([http_address(1)]).tls(files.tls("client"));
    assert_refused(promptly(http_port.connect()).await, "HTTP port");
}

#[tokio::test]
async fn client_refuses_a_plain_text_node_and_an_expired_certificate() {
    let files = Files::new();
    let plain = start(1, |_| ()).await;
    assert_refused(promptly(builder(&plain).tls(files.anonymous()).connect()).await, "answered in plain text");
    files.issue(&files.ca, "node", &NODES, EXPIRED);
    let expired = start(1, |settings| files.secure(settings, "node")).await;
    assert_refused(promptly(builder(&expired).tls(files.tls("client")).connect()).await, "node's certificate expired");
}

#[tokio::test]
async fn fixed_server_name_replaces_the_host() {
    let files = Files::new();
    files.issue(&files.ca, "node", &["cairn.example.com"], VALID);
    let cluster = start(1, |settings| files.secure(settings, "node")).await;
    let cairn = builder(&cluster).tls(files.tls("client").server_name("cairn.example.com")).build().expect("builds");
    append(&cairn, "a").await.expect("stores");
}

#[tokio::test]
async fn plain_text_is_refused_with_a_hint_unless_tls_is_optional() {
    let files = Files::new();
    let required = start(1, |settings| files.secure(settings, "node")).await;
    assert_eq!(reason(required.admin(1).status(StatusRequest {}).await), Reason::Unauthenticated);
    let response = http(&required, 1, &get("/metrics")).await;
    assert!(response.starts_with("HTTP/1.1 400") && response.contains("requires TLS"), "{response}");

    let optional = start(1, |settings| {
        files.secure(settings, "node");
        settings.tls.mode = Some(TlsMode::Optional);
    })
    .await;
    append(&builder(&optional).build().expect("builds"), "a").await.expect("plain text is served");
    append(&builder(&optional).tls(files.tls("client")).build().expect("builds"), "b").await.expect("TLS is served");
    assert!(http(&optional, 1, &get("/livez")).await.starts_with("HTTP/1.1 200"));
    assert!(https(&optional, &files, "/livez").await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn anonymous_grants_do_not_bypass_mutual_tls() {
    let files = Files::new();
    files.issue(&files.ca, "nameless", &[], VALID);
    files.write(
        "auth.toml",
        &format!("[anonymous]\nwrite = ['']\n[principals.app]\ntokens = ['{}']", cairn_node::internals::token_hash("app")),
    );
    for mode in [TlsMode::Required, TlsMode::Optional] {
        let cluster = start(1, |settings| {
            files.secure(settings, "node");
            (settings.tls.mode, settings.auth.file) = (Some(mode), Some(files.path("auth.toml")));
        })
        .await;
        let write = async |client: Builder| append(&client.build().expect("builds"), "a").await;
        assert_refused(write(builder(&cluster).tls(files.anonymous())).await, "requires a token or a client certificate");
        write(builder(&cluster).tls(files.anonymous()).token("app")).await.expect("a token replaces the certificate");
        for name in ["client", "nameless"] {
            write(builder(&cluster).tls(files.tls(name))).await.expect("any verified certificate has the grants");
        }
        assert_eq!(write(builder(&cluster)).await.is_ok(), mode == TlsMode::Optional, "plain text");
    }
}

#[tokio::test]
async fn one_refusing_node_fails_no_rpc_even_if_it_leads() {
    let files = Files::new();
    files.issue(&authority("theirs"), "foreign", &NODES, VALID);
    let cluster = start(3, |settings| {
        files.secure(settings, if settings.node.id == 1 { "foreign" } else { "node" });
        settings.raft.spread_leaders = false;
    })
    .await;
    let client = || builder(&cluster).tls(files.tls("client")).build().expect("builds");
    let admin = client();
    promptly(admin.cluster().transfer_leader(None, Some(cairn_client::NodeId(1)))).await.expect("another node serves it");
    for cairn in [admin, client()] {
        append(&cairn, "a").await.expect("another node relays it");
        promptly(cairn.cluster().status()).await.expect("another node serves it");
    }
    assert_eq!(promptly(payloads(&client(), "a")).await.len(), 2);
}

#[tokio::test]
async fn certificates_are_reloaded_and_invalid_files_keep_the_old_ones() {
    let files = Files::new();
    let cluster = start(1, |settings| files.secure(settings, "node")).await;
    let connect = async |tls| promptly(builder(&cluster).tls(tls).connect()).await;
    let before = connect(files.tls("client")).await.expect("connects");
    wait_for_metric(&cluster, &files, &expiry_metric(VALID)).await;

    let invalid = |value| format!("cairn_config_file_invalid{{files=\"tls\"}} {value}");
    let corruptions: [&dyn Fn(); 2] =
        [&|| files.write("node.key", "truncated"), &|| files.issue(&files.ca, "node", &NODES, EXPIRED)];
    for (year, breakage) in (VALID + 1..).zip(corruptions) {
        breakage();
        wait_for_metric(&cluster, &files, &invalid(1)).await;
        connect(files.tls("client")).await.expect("the old certificate is served");
        let name = format!("renewed-{year}");
        assert_refused(connect(files.tls("client").server_name(&name)).await, "wrong host name");

        files.issue(&files.ca, "node", &["node-1", &name], year);
        wait_for_metric(&cluster, &files, &expiry_metric(year)).await;
        wait_for_metric(&cluster, &files, &invalid(0)).await;
        connect(files.tls("client").server_name(&name)).await.expect("the new certificate is served");
    }
    append(&before, "a").await.expect("open connections are kept");
}

#[tokio::test]
async fn client_authority_is_replaced_through_a_bundle() {
    let (files, new) = (Files::new(), authority("new"));
    files.issue(&new, "renewed", &["orders"], VALID);
    files.write("clients.crt", &files.ca.pem());
    let cluster = start(1, |settings| {
        files.secure(settings, "node");
        settings.tls.client_ca_file = Some(files.path("clients.crt"));
    })
    .await;
    let connect = async |name| promptly(builder(&cluster).tls(files.tls(name)).connect()).await;
    assert_refused(connect("renewed").await, "not issued by a CA");
    files.write("clients.crt", &(files.ca.pem() + &new.pem()));
    eventually("the new CA is trusted", async || connect("renewed").await.ok()).await;
    connect("client").await.expect("the old CA is still trusted");
    files.write("clients.crt", &new.pem());
    assert_refused(Err::<(), _>(eventually("the old CA is dropped", async || connect("client").await.err()).await), "not issued");
    connect("renewed").await.expect("the new CA is still trusted");
}

#[tokio::test]
async fn client_reads_its_files_again_and_keeps_the_last_valid_ones() {
    let files = Files::new();
    let mut cluster = start(1, |settings| files.secure(settings, "node")).await;
    files.issue(&files.ca, "client", &["orders"], EXPIRED);
    let cairn = builder(&cluster).tls(files.tls("client")).build().expect("builds");
    assert_refused(append(&cairn, "a").await, "expired");
    files.issue(&files.ca, "client", &["orders"], VALID);
    append(&cairn, "a").await.expect("the renewed certificate is used");

    files.write("client.key", "");
    cluster.stop(1).await;
    cluster.start_all().await;
    append(&cairn, "a").await.expect("the last valid key is used");
    let built = builder(&cluster).tls(files.tls("client")).build();
    assert!(
        matches!(&built, Err(Error::Invalid { message }) if message.contains("client.key holds no private key")),
        "{built:?}"
    );
}

/// Passes bytes both ways. Once `lose` is set, it closes the connection instead of passing a response.
async fn lossy(mut far: Io, mut near: tokio::io::DuplexStream, lose: Arc<AtomicBool>) -> io::Result<()> {
    let (mut up, mut down) = ([0; 4096], [0; 4096]);
    loop {
        tokio::select! {
            read = near.read(&mut up) => match read? {
                0 => return Ok(()),
                bytes => far.write_all(&up[..bytes]).await?,
            },
            read = far.read(&mut down) => match read? {
                bytes if bytes > 0 && !lose.load(Ordering::Relaxed) => near.write_all(&down[..bytes]).await?,
                _ => return Ok(()),
            },
        }
    }
}

#[tokio::test]
async fn refusal_after_a_lost_response_stays_unknown() {
    let files = Files::new();
    let (secured, plain) = (start(1, |settings| files.secure(settings, "node")).await, start(1, |_| ()).await);
    // Once responses are lost, new connections reach a node without TLS.
    let (networks, lose) = ([secured.network.clone(), plain.network.clone()], Arc::new(AtomicBool::new(false)));
    let is_lost = Arc::clone(&lose);
    let connector = move |address: String| {
        let has_switched = is_lost.load(Ordering::Relaxed);
        let network = networks[usize::from(has_switched)].clone();
        let lose = if has_switched { Arc::default() } else { Arc::clone(&is_lost) };
        async move {
            let (near, middle) = tokio::io::duplex(1 << 16);
            tokio::spawn(lossy(network.connect(&address).await?, middle, lose));
            Ok(near)
        }
    };
    let cairn = builder(&secured).connector(connector).tls(files.tls("client")).build().expect("builds");
    let mut writer = cairn.journal("a").expect("an id").claim().await.expect("claims");
    writer.append("first").await.expect("stores");
    lose.store(true, Ordering::Relaxed);
    let result = promptly(writer.append("second")).await;
    assert!(matches!(&result, Err(Error::Unknown { message }) if message.contains("plain text")), "{result:?}");
    assert_refused(append(&cairn, "b").await, "plain text");
}

#[tokio::test]
async fn unfinished_handshake_is_closed_at_the_deadline() {
    let files = Files::new();
    let cluster = start(1, |settings| {
        files.secure(settings, "node");
        settings.limits.handshake_deadline_ms = 200;
    })
    .await;
    // More bytes than the HTTP/2 preface, of a record that never ends.
    let unfinished = [&[22, 3, 1, 1, 0][..], &[1; 64]].concat();
    for sent in [&[][..], &unfinished] {
        let mut io = cluster.network.connect(&client_address(1)).await.expect("connects");
        io.write_all(sent).await.expect("writes");
        assert_eq!(promptly(io.read_to_end(&mut Vec::new())).await.expect("it is closed"), 0);
    }
}

#[tokio::test]
async fn invalid_settings_and_files_name_their_key() {
    let files = Files::new();
    let problems = async |change: &dyn Fn(&mut Settings)| {
        let (mut cluster, mut settings) = (Cluster::empty(), member_settings(1, 1, 1));
        files.secure(&mut settings, "node");
        change(&mut settings);
        cluster.add(settings, Disk::memory());
        let error = cluster.try_start(1).await.expect_err("it does not start");
        assert!(matches!(error, StartError::Settings { .. }), "{error}");
        error.to_string()
    };
    let file = |name| Some(files.path(name));
    for (error, key, reason) in [
        (problems(&|settings| settings.tls.key_file = None).await, "tls.key_file", "must be set"),
        (problems(&|settings| settings.tls.key_file = file("client.key")).await, "tls.key_file", "is not the key of"),
        (problems(&|settings| settings.tls.cert_file = file("node.key")).await, "tls.cert_file", "holds no certificate"),
        (problems(&|settings| settings.tls.client_ca_file = file("none")).await, "tls.client_ca_file", "cannot be read"),
    ] {
        assert!(error.contains(&format!("{key}: ")) && error.contains(reason), "{error}");
    }
}
