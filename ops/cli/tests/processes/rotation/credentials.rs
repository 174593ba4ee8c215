//! From plain text to required TLS with access control, and then to a new CA, new certificates and a new token.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_client::Tls;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::{Application, NODES, OLD_SECRET, assert_not_logged, builder, connect_http, replace, start_with, wait_for_invalid};
use crate::support::{Cluster, RunResult, run, wait_for};
use crate::{ClusterDir, create_cluster};

/// A cluster whose nodes and clients share one directory of credentials.
struct Site {
    cluster: Cluster,
}

impl Site {
    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir.join(name)
    }

    fn argument(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).expect("the file exists")
    }

    /// Creates a CA in the directory `ca`, with a certificate for the nodes and one for the client `billing`.
    fn issue(&self, ca: &str) {
        for command in [&["ca"][..], &["node", "node", "--host", "127.0.0.1"], &["client", "billing"]] {
            run(&[&["certs"], command, &["--dir", &self.argument(ca)]].concat()).ok();
        }
    }

    fn trust(&self, cas: &[&str]) {
        replace(&self.path("ca.crt"), cas.iter().map(|ca| self.read(&format!("{ca}/ca.crt"))).collect::<String>());
    }

    fn install_certificates(&self, ca: &str) {
        for name in ["node.crt", "node.key", "billing.crt", "billing.key"] {
            replace(&self.path(name), self.read(&format!("{ca}/{name}")));
        }
    }

    /// Creates a token in `file`, and returns its hash.
    fn new_token(&self, file: &str) -> String {
        let entry = run(&["auth", "token", "orders", "--token-file", &self.argument(file), "--write", "order-"]).ok();
        entry.split('"').find(|text| text.starts_with("sha256:")).expect("the entry has the hash").to_owned()
    }

    fn allow(&self, tokens: &[&str], anonymous: &str) {
        let orders = format!("[principals.orders]\ntokens = {tokens:?}\nwrite = ['order-']\nroles = ['monitor']\n");
        let billing = "[principals.billing]\ncertificates = ['billing']\nwrite = ['invoice-']\n";
        replace(&self.path("auth.toml"), [&orders, billing, anonymous].concat());
    }

    /// Changes files, and waits until every node has reloaded them.
    #[track_caller]
    fn reload(&self, change: impl FnOnce()) {
        let reloads = |node| self.cluster.log(node).matches("reloaded configuration files").count();
        let before = NODES.map(reloads);
        change();
        wait_for("every node has reloaded", || NODES.iter().all(|node| reloads(*node) > before[node - 1]).then_some(()));
    }

    /// Restarts one node at a time with this `tls.mode`. `is_healthy` says when to go on.
    fn roll(&mut self, mode: &str, is_healthy: impl Fn(&Self) -> bool) {
        let [cert, key, ca, auth] = ["node.crt", "node.key", "ca.crt", "auth.toml"].map(|name| self.path(name));
        let variables: [(_, &Path); 6] = [
            ("CAIRN_CLUSTER__SECRET", OLD_SECRET.as_ref()),
            ("CAIRN_TLS__MODE", mode.as_ref()),
            ("CAIRN_TLS__CERT_FILE", &cert),
            ("CAIRN_TLS__KEY_FILE", &key),
            ("CAIRN_TLS__CLIENT_CA_FILE", &ca),
            ("CAIRN_AUTH__FILE", &auth),
        ];
        for node in NODES {
            assert_eq!(self.cluster.stop_node(node), Some(0));
            start_with(&mut self.cluster, node, &variables);
            wait_for("the cluster is healthy", || is_healthy(self).then_some(()));
        }
    }

    /// `cluster status --check` on new connections, with the CA and the token in these files.
    fn check(&self, ca: &str, token: &str) -> RunResult {
        self.cluster.run(&["cluster", "status", "--check", "--tls-ca", &self.argument(ca), "--token-file", &self.argument(token)])
    }

    fn is_healthy(&self) -> bool {
        self.check("ca.crt", "token").code == 0
    }

    /// A node's metrics, over a new TLS connection.
    fn metrics(&self, node: usize) -> String {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(self.read("ca.crt").as_bytes()).flatten());
        let config = ClientConfig::builder_with_provider(cairn_api::crypto_provider().expect("a provider"));
        let config = config.with_safe_default_protocol_versions().expect("versions").with_root_certificates(roots);
        let tls = ClientConnection::new(Arc::new(config.with_no_client_auth()), "127.0.0.1".try_into().expect("a name"));
        let mut stream = StreamOwned::new(tls.expect("a valid configuration"), connect_http(&self.cluster, node));
        let headers = format!("host: node\r\nauthorization: Bearer {}\r\nconnection: close", self.read("token").trim());
        write!(stream, "GET /metrics HTTP/1.1\r\n{headers}\r\n\r\n").expect("the handshake succeeds");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("the node responds");
        response
    }
}

#[track_caller]
fn assert_refused(result: impl Fn() -> RunResult) {
    // On a busy machine, a node may not respond in time to refuse.
    let refused = wait_for("the client gets a response", || Some(result()).filter(|result| result.code != 5));
    assert_eq!(refused.code, 3, "{refused:?}");
}

#[test]
fn running_cluster_is_secured_and_its_certificates_and_tokens_rotate() {
    let root = ClusterDir::new();
    let mut site = Site { cluster: create_cluster(&root.cluster()) };
    NODES.into_iter().for_each(|node| start_with(&mut site.cluster, node, &[("CAIRN_CLUSTER__SECRET", OLD_SECRET.as_ref())]));
    site.cluster.ready();
    let plain = Application::start(builder(&site.cluster), "cart-");

    println!("plain text to required TLS");
    site.issue("old");
    site.trust(&["old"]);
    site.install_certificates("old");
    let old_hash = site.new_token("old-token");
    replace(&site.path("token"), site.read("old-token"));
    site.allow(&[&old_hash], "[anonymous]\nwrite = ['']\n");
    site.roll("optional", |site| site.cluster.run(&["cluster", "status", "--check"]).code == 0);
    let tls = Tls::new().ca_file(site.path("ca.crt"));
    let identity = tls.clone().identity_files(site.path("billing.crt"), site.path("billing.key"));
    let applications = [
        Application::start(builder(&site.cluster).tls(tls).token_file(site.path("token")), "order-"),
        Application::start(builder(&site.cluster).tls(identity), "invoice-"),
    ];
    let wait_for_progress = || applications.iter().for_each(Application::wait_for_progress);
    plain.finish();
    site.reload(|| site.allow(&[&old_hash], ""));
    site.roll("required", Site::is_healthy);
    assert_refused(|| site.cluster.run(&["journal", "read", "cart-0"]));
    wait_for_progress();

    println!("invalid files");
    site.issue("new");
    replace(&site.path("node.key"), site.read("new/node.key"));
    replace(&site.path("auth.toml"), "[principals.orders");
    for (node, files) in NODES.into_iter().flat_map(|node| [(node, "tls"), (node, "auth")]) {
        wait_for_invalid(files, true, || site.metrics(node));
    }
    wait_for_progress();
    site.install_certificates("old");
    site.allow(&[&old_hash], "");
    for (node, files) in NODES.into_iter().flat_map(|node| [(node, "tls"), (node, "auth")]) {
        wait_for_invalid(files, false, || site.metrics(node));
    }

    println!("a new token");
    let new_hash = site.new_token("new-token");
    site.reload(|| site.allow(&[&old_hash, &new_hash], ""));
    replace(&site.path("token"), site.read("new-token"));
    site.reload(|| site.allow(&[&new_hash], ""));
    assert_refused(|| site.check("ca.crt", "old-token"));
    wait_for_progress();

    println!("a new CA and new certificates");
    site.reload(|| site.trust(&["old", "new"]));
    site.reload(|| site.install_certificates("new"));
    site.reload(|| site.trust(&["new"]));
    wait_for("every node presents its new certificate", || site.is_healthy().then_some(()));
    assert_refused(|| site.check("old/ca.crt", "token"));
    // Restarts make the clients reconnect, which works only with their new files.
    site.roll("required", Site::is_healthy);

    applications.into_iter().for_each(Application::finish);
    assert_not_logged(&site.cluster, &[site.read("old-token").trim(), site.read("new-token").trim(), OLD_SECRET]);
}
