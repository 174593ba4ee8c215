//! `cairn migrate postgres` connects as libpq does or refuses, and works through PgBouncer or names it.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};

use cairn_bench::free_ports;

use crate::migrate::{JDBC, Sides, assert_fails};
use crate::support::{Process, RunResult, cairn, closed_address, skip, wait_for};

type Variables<'a> = &'a [(&'a str, &'a str)];

/// Runs a command in `dir`, with no settings of libpq but `variables`.
fn run_in(dir: &Path, command: &mut Command, variables: Variables<'_>) -> RunResult {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("PG")) {
        command.env_remove(name);
    }
    command.current_dir(dir).env("HOME", dir).envs(variables.iter().copied()).output().expect("it runs").into()
}

#[test]
fn settings_that_the_driver_would_ignore_are_refused() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let run = |parameters: &str, variables: Variables<'_>| {
        let url = format!("postgres://app@{}/app?{parameters}", closed_address());
        run_in(dir.path(), cairn().args(["migrate", "postgres", &url]), variables)
    };
    let unsupported = [
        ("PGSERVICE", "production"),
        ("PGCHANNELBINDING", "require"),
        ("PGGSSENCMODE", "require"),
        ("PGREQUIREAUTH", "scram-sha-256"),
        ("PGSSLCRL", "revoked.crl"),
        ("PGSSLMINPROTOCOLVERSION", "TLSv1.3"),
        ("PGSSLMODE", "requre"),
        ("PGPORT", "5433x"),
    ];
    for variable in unsupported {
        assert_fails(&run("", &[variable]), 3, variable.0);
    }
    assert_fails(&run("sslmode=verify-ca", &[]), 3, "needs sslrootcert");
    assert_fails(&run("sslmode=require&sslrootcert=system", &[]), 3, "needs sslmode=verify-full");
    assert_fails(&run("sslmode=require&sslrootcert=missing.crt", &[]), 3, "sslrootcert missing.crt");
    assert_fails(&run("", &[("PGCHANNELBINDING", "prefer"), ("PGSERVICE", "")]), 5, "connect to");
}

#[test]
fn tls_is_accepted_and_refused_as_by_psql() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    let dir = sides.dir.path();
    for line in ["ca", "ca --dir other", "node server --host localhost", "client postgres"] {
        run_in(dir, cairn().arg("certs").args(line.split(' ')), &[]).ok();
    }
    // The server reads copies that it owns.
    for name in ["server.crt", "server.key", "ca.crt"] {
        let (copy, owner) = (dir.join("data").join(name), fs::metadata(dir).expect("it exists"));
        fs::copy(dir.join("certs").join(name), &copy).expect("is copied");
        std::os::unix::fs::chown(copy, Some(std::os::unix::fs::MetadataExt::uid(&owner)), None).expect("is allowed");
    }
    sides.sql("CREATE DATABASE guarded TEMPLATE postgres");
    let rules = "hostssl guarded all 127.0.0.1/32 trust clientcert=verify-ca\nhost postgres all 127.0.0.1/32 trust\n";
    fs::write(dir.join("data/pg_hba.conf"), rules).expect("is written");
    let port = free_ports(1).expect("a free port")[0];
    let restart = |ssl: &str| {
        let options = format!("-F -h 127.0.0.1 -p {port} -k '' -c ssl={ssl} -c ssl_ca_file=ca.crt");
        sides.server("pg_ctl", &["-l", "log", "-w", "-o", &options, "restart"]).ok();
    };
    let migrate = |place: &str, variables: Variables<'_>| {
        let url = format!("postgres://postgres@{}", place.replacen('/', &format!(":{port}/"), 1));
        let mut command = sides.cluster.command(&["migrate", "postgres", "--dry-run", &url]);
        (run_in(dir, command.env_remove("SSL_CERT_DIR"), variables), url)
    };
    let check = |place: &str, variables: Variables<'_>, connects: bool| {
        let (result, url) = migrate(place, variables);
        let psql = run_in(dir, Command::new(sides.programs.join("psql")).args(["-Xwc", "SELECT 1", &url]), variables);
        assert!(
            result.code == if connects { 0 } else { 3 } && (psql.code == 0) == connects,
            "{url} {variables:?}: {result:?} {psql:?}"
        );
    };
    restart("off");
    check("localhost/postgres", &[], true);
    check("localhost/postgres", &[("PGREQUIRESSL", "1")], false);
    check("localhost/postgres?sslmode=verify-full&sslrootcert=certs/ca.crt", &[], false);

    restart("on");
    let system = &[("SSL_CERT_FILE", "certs/ca.crt")];
    check("localhost/postgres", &[("PGREQUIRESSL", "1")], true);
    for mode in ["require", "verify-ca", "verify-full"] {
        check(&format!("localhost/postgres?sslmode={mode}&sslrootcert=certs/ca.crt"), &[], true);
        check(&format!("localhost/postgres?sslmode={mode}&sslrootcert=other/ca.crt"), system, false);
        check(&format!("127.0.0.1/postgres?sslmode={mode}"), &[("PGSSLROOTCERT", "certs/ca.crt")], mode != "verify-full");
    }
    check("localhost/postgres?sslmode=verify-ca", system, false);
    let guarded = "localhost/guarded?sslmode=verify-full&sslrootcert=certs/ca.crt";
    check(guarded, &[], false);
    check(&format!("{guarded}&sslcert=certs/postgres.crt&sslkey=certs/postgres.key"), &[], true);
    // Older versions of psql cannot use the system's authorities.
    for parameter in ["sslrootcert=system", "sslmode=verify-full"] {
        migrate(&format!("localhost/postgres?{parameter}"), system).0.ok();
        assert_fails(
            &migrate(&format!("localhost/postgres?{parameter}"), &[("SSL_CERT_FILE", "other/ca.crt")]).0,
            3,
            "certificate",
        );
    }
    fs::create_dir(dir.join(".postgresql")).expect("is created");
    fs::copy(dir.join("other/ca.crt"), dir.join(".postgresql/root.crt")).expect("is copied");
    check("localhost/postgres?sslmode=require", system, false);
}

#[test]
fn pgbouncer_works_with_session_pooling_and_is_named_otherwise() {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut programs = std::env::split_paths(&path).chain(["/usr/sbin".into()]).map(|dir| dir.join("pgbouncer"));
    let Some(program) = programs.find(|program| program.exists()) else { return skip("PgBouncer is not installed") };
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    let dir = sides.dir.path().display();
    let server = format!("host={dir} dbname=postgres user=postgres");
    let settings = format!(
        "[databases]\nsession = {server}\ntransaction = {server} pool_mode=transaction\ntwo = {server} pool_size=2\n\
         [pgbouncer]\nunix_socket_dir = {dir}\nlisten_port = 6432\nauth_type = any\n"
    );
    let file = sides.dir.path().join("pgbouncer.ini");
    fs::write(&file, settings).expect("is written");
    let user = if rustix::process::geteuid().is_root() { &["-u", "postgres"][..] } else { &[] };
    let _pooler = Process(Command::new(program).args(user).arg(file).stderr(Stdio::null()).spawn().expect("it runs"));
    wait_for("PgBouncer listens", || UnixStream::connect(format!("{dir}/.s.PGSQL.6432")).ok());
    let migrate = |pool: &str, parameters: &str, deadline: &str| {
        let url = format!("postgres:///{pool}?user=postgres&host={dir}&port=6432{parameters}");
        sides.cluster.run(&["migrate", "postgres", &url, "--deadline", deadline])
    };
    sides.insert("a/1");
    assert_fails(&migrate("transaction", "", "30s"), 3, "PgBouncer needs session pooling");
    assert_fails(&migrate("two", "", "2s"), 5, "PgBouncer needs session pooling and 3 free connections");
    assert_fails(&migrate("session", "&options=-cwork_mem%3D1MB", "30s"), 3, "PgBouncer refuses it");
    assert_eq!(sides.query(&[]), "");
    for _ in 0..2 {
        migrate("session", "", "30s").ok();
        assert_eq!(sides.query(&[]), "a/1");
    }
}
