//! Backup to S3. The ignored tests need a server, which `ops/backup/test-s3` installs and starts.

use std::io::{BufRead, BufReader, ErrorKind};
use std::net::TcpListener;

use crate::ClusterDir;
use crate::backup::{Archive, refused, round_trip, single_node, text};
use crate::support::{Process, closed_address, wait_for};

fn at(endpoint: String, url: &str) -> Archive {
    let keys = [("AWS_ACCESS_KEY_ID", "test".to_owned()), ("AWS_SECRET_ACCESS_KEY", "test".to_owned())];
    Archive::at(url.to_owned(), keys.into_iter().chain([("AWS_ENDPOINT_URL", endpoint)]).collect())
}

fn on_server(url: &str) -> Archive {
    at(std::env::var("TEST_S3_ENDPOINT").expect("ops/backup/test-s3 runs this test"), url)
}

#[test]
#[ignore = "needs an S3 server: run ops/backup/test-s3"]
fn backup_across_a_killed_leader_restores_everything_from_s3() {
    round_trip(&ClusterDir::new(), &on_server("s3://backups/round trip/prod"));
}

#[test]
#[ignore = "needs an S3 server: run ops/backup/test-s3"]
fn bucket_is_pruned_and_a_wrong_one_is_reported() {
    let root = ClusterDir::new();
    let cluster = single_node(&root.cluster());
    let archive = on_server("s3://backups/pruned");
    let first = archive.create(&cluster).json();
    let agent = archive.start_agent(&cluster, &["--keep", "2s", "--base-interval", "1s"]);
    wait_for("the first backup is deleted", || {
        let log = std::fs::read_to_string(cluster.dir.join("agent.log")).expect("the agent has a log");
        log.contains("pruned the archive").then_some(())
    });
    drop(agent);
    let listed = archive.run(&["-o", "json", "backup", "ls", "--from"]).json();
    assert!(listed["oldest"]["point"].as_u64() > first["point"].as_u64(), "{listed}");
    archive.run(&["backup", "verify", "--deep", "--from"]).ok();

    refused(on_server("s3://backups/nothing").run(&["backup", "ls", "--from"]), 7, "no archive");
    refused(on_server("s3://misspelled").create(&cluster), 5, "NoSuchBucket");
}

#[test]
#[ignore = "needs an S3 server: run ops/backup/test-s3"]
fn locked_bucket_with_a_private_authority_and_foreign_keys_is_usable() {
    let root = ClusterDir::new();
    let cluster = single_node(&root.cluster());
    let variable = |name| std::env::var(name).expect("ops/backup/test-s3 runs this test");
    let mut archive = at(variable("TEST_S3_TLS_ENDPOINT"), "s3://locked/prod");
    let untrusted = archive.run(&["--deadline", "300ms", "backup", "ls", "--from"]);
    assert!(untrusted.err.contains("invalid peer certificate"), "{untrusted:?}");
    refused(untrusted, 5, "AWS_CA_BUNDLE");

    archive.variables.push(("AWS_CA_BUNDLE", variable("TEST_S3_CA_BUNDLE")));
    archive.create(&cluster).ok();
    archive.run(&["backup", "verify", "--deep", "--from"]).ok();
    archive.variables.push(("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required".to_owned()));
    refused(archive.create(&cluster), 5, "Object Lock");
    archive.variables.push(("AWS_CA_BUNDLE", text(&cluster.settings_file(1)).to_owned()));
    refused(archive.create(&cluster), 3, "expected PEM certificates");
}

#[test]
fn without_credentials_no_request_is_made_unless_a_metadata_service_is_allowed() {
    let root = ClusterDir::new();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    listener.set_nonblocking(true).expect("a socket");
    let address = listener.local_addr().expect("is bound").to_string();
    let variables = ["AWS_ENDPOINT_URL", "AWS_METADATA_ENDPOINT"].map(|name| (name, format!("http://{address}")));
    let archive = Archive::at("s3://backups".to_owned(), variables.to_vec());
    let dir = root.cluster();
    let commands: [&[&str]; 5] = [
        &["--endpoints", &address, "backup", "create", "--to"],
        &["--endpoints", &address, "backup", "run", "--to"],
        &["backup", "ls", "--from"],
        &["backup", "verify", "--from"],
        &["restore", "--data-dir", text(&dir), "--from"],
    ];
    for command in commands {
        refused(archive.run(command), 3, "--instance-credentials");
    }
    assert!(listener.accept().is_err_and(|error| error.kind() == ErrorKind::WouldBlock) && !dir.exists());

    // The listener stands in for the metadata service.
    let _allowed =
        Process(archive.command(&["backup", "ls", "--instance-credentials", "--from"]).spawn().expect("the binary runs"));
    let (connection, _) = wait_for("the command asks for credentials", || listener.accept().ok());
    let request = BufReader::new(&connection).lines().next().expect("a request").expect("it is text");
    assert_eq!(request, "PUT /latest/api/token HTTP/1.1");
}

#[test]
fn unreachable_server_is_reported_as_unavailable() {
    let archive = at(format!("http://{}", closed_address()), "s3://backups");
    refused(archive.run(&["--deadline", "300ms", "backup", "ls", "--from"]), 5, closed_address());
}
