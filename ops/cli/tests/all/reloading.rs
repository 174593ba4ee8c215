//! Access files and certificates that are replaced under a running node.

use std::fs;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, date_time_ymd,
};
use tempfile::TempDir;

use crate::support::{Cluster, RunResult, cairn, wait_for};

/// One node whose files are in `dir`. The variables apply to the node and to every command.
struct Secured {
    cluster: Cluster,
    dir: TempDir,
    variables: &'static [(&'static str, &'static str)],
}

impl Secured {
    fn new(variables: &'static [(&'static str, &'static str)]) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let endpoints = Cluster::create(dir.path(), &["--nodes", "1"]);
        Self { cluster: Cluster::not_started(dir.path(), &endpoints, 1), dir, variables }
    }

    fn start(&mut self) {
        let mut node = cairn();
        node.current_dir(self.dir.path()).envs(self.variables.iter().copied());
        self.cluster.start_node_with(1, node);
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.path().join(name), text).expect("the directory is writable");
    }

    fn run(&self, line: &str) -> RunResult {
        let mut command = self.cluster.command(&Vec::from_iter(line.split(' ')));
        command.current_dir(self.dir.path()).envs(self.variables.iter().copied()).output().expect("the binary runs").into()
    }

    #[track_caller]
    fn wait_for_check(&self, code: i32, expected: &str) {
        wait_for(&format!("the check exits with {code}: {expected}"), || {
            Some(self.run("cluster status --check")).filter(|ended| ended.code == code && ended.err.contains(expected))
        });
    }
}

#[test]
fn empty_access_file_refuses_everyone_and_an_invalid_file_fails_the_check() {
    const SECRET: &str = "known to the node of this test";
    let mut node = Secured::new(&[
        ("CAIRN_AUTH__FILE", "auth.toml"),
        ("CAIRN_AUTH__CLUSTER_SECRET_FILE", "secret"),
        ("CAIRN_AUTH__ALLOW_PLAINTEXT_TOKENS", "true"),
        ("CAIRN_TOKEN_FILE", "token"),
        ("CAIRN_ALLOW_PLAINTEXT_TOKEN", "true"),
    ]);
    let policy = node.run("auth token app --token-file token --write=").ok();
    node.write("auth.toml", &policy);
    node.write("secret", SECRET);
    node.start();
    node.wait_for_check(0, "");

    let breakages: [(&dyn Fn(), &str); 3] = [
        (&|| node.write("auth.toml", "[principals"), "auth.file is invalid"),
        (&|| fs::remove_file(node.dir.path().join("auth.toml")).expect("it exists"), "auth.file is invalid"),
        (&|| node.write("secret", ""), "auth.cluster_secret_file is invalid"),
    ];
    for (breakage, expected) in breakages {
        breakage();
        node.wait_for_check(5, expected);
        node.run("journal append a one").ok();
        node.write("auth.toml", &policy);
        node.write("secret", SECRET);
        node.wait_for_check(0, "");
    }
    for empty in ["", "\u{feff}# revoked\r\n"] {
        node.write("auth.toml", empty);
        node.wait_for_check(3, "revoked");
        node.cluster.stop_node(1);
        node.start();
        node.wait_for_check(3, "revoked");
        node.write("auth.toml", &policy);
        node.wait_for_check(0, "");
    }
}

#[test]
fn unusable_certificate_is_refused_and_never_replaces_a_working_one() {
    let mut node =
        Secured::new(&[("CAIRN_TLS__CERT_FILE", "node.crt"), ("CAIRN_TLS__KEY_FILE", "node.key"), ("CAIRN_TLS_CA", "ca.crt")]);
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("a certificate");
    let key = KeyPair::generate().expect("a key");
    let issue = |change: fn(&mut CertificateParams)| {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("a valid name");
        change(&mut params);
        params.signed_by(&key, &authority).expect("a certificate").pem()
    };
    let working = issue(|_| ());
    node.write("ca.crt", &authority.pem());
    node.write("node.key", &key.serialize_pem());
    let check = |node: &Secured| node.run("config check --config node-1.toml");

    let never_usable = [
        (issue(|params| params.subject_alt_names.clear()), "subject alternative name"),
        (issue(|params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)), "a CA's certificate"),
        (issue(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]), "not issued for a node"),
    ];
    let not_now = [
        (issue(|params| params.not_after = date_time_ymd(2001, 1, 1)), "expired"),
        (issue(|params| params.not_before = date_time_ymd(3000, 1, 1)), "not valid yet"),
    ];
    let elsewhere = issue(|params| *params = CertificateParams::new(["elsewhere".to_owned()]).expect("a valid name"));
    for (certificate, expected) in never_usable.iter().chain(&not_now) {
        node.write("node.crt", certificate);
        let checked = check(&node);
        assert!(checked.code == 3 && checked.err.contains(expected), "{checked:?}");
    }
    for (certificate, _) in &never_usable {
        node.write("node.crt", certificate);
        node.start();
        assert_eq!(wait_for("the node exits", || node.cluster.ended(1)), Some(3));
    }

    node.write("node.crt", &working);
    check(&node).ok();
    node.start();
    for (certificate, expected) in never_usable.iter().chain(&not_now).chain([&(elsewhere, "not valid for 127.0.0.1")]) {
        node.wait_for_check(0, "");
        node.write("node.crt", certificate);
        node.wait_for_check(5, "TLS files are unusable");
        let is_refusal = |line: &str| line.contains("stay in use") && line.contains(expected);
        wait_for(expected, || node.cluster.log(1).lines().any(is_refusal).then_some(()));
        node.run("journal append a one").ok();
        node.write("node.crt", &working);
    }

    for (flags, expected) in [
        ("--tls-ca node.crt", "holds no CA certificate"),
        ("--tls-server-name other", "is valid for 127.0.0.1, and not for other"),
    ] {
        let ended = node.run(&format!("journal ls {flags}"));
        assert!(ended.code == 3 && ended.err.contains(expected), "{ended:?}");
    }
}
