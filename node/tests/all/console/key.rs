//! The console key, which guards journals on a node without access control.

use cairn_api::v1;
use cairn_node::Settings;
use cairn_testkit::{Cluster, event};

use super::{LOOPBACK, Page, data_pages, get, save, start, write};

async fn with_key(address: &str) -> (Cluster, String) {
    let change = |settings: &mut Settings| (settings.listen.http, settings.console.show_journals) = (address.into(), false);
    let cluster = start(1, change).await;
    write(&cluster, "a", [v1::Event { tags: vec!["t".into()], ..event(1, b"private") }]).await;
    save(&cluster, "a", 1, "private").await;
    let key = cluster.node(1).console_key().expect("it has one").to_owned();
    (cluster, key)
}

fn session(page: &Page) -> String {
    format!("Cookie: {}", page.header("set-cookie").expect("a session").split_once(';').unwrap().0)
}

#[tokio::test]
async fn no_listener_or_header_replaces_the_key() {
    let local = ["localhost", "LOCALHOST:1", "127.0.0.1:7301", "127.8.8.8", "[::1]", "[::1]:7301"];
    let foreign = ["example.com", "localhost.example.com", "127.0.0.1.example.com:7301", "10.0.0.1:7301", "0.0.0.0", ""];
    for address in [LOOPBACK, "0.0.0.0:7301"] {
        let (cluster, key) = with_key(address).await;
        let session = session(&get(&cluster, &format!("/?key={key}")).await);
        for host in local.iter().chain(&foreign) {
            let host_header = format!("Host: {host}");
            let get = async |path: &str, header: &str| {
                Page::request(&cluster, 1, &format!("GET {path}"), &[&host_header, header], "").await
            };
            let overview = get("/", "Accept: */*").await;
            let may_be_rebound = address == LOOPBACK && foreign.contains(host);
            assert_eq!((overview.status == 401, overview.body.contains("Node 1")), (may_be_rebound, !may_be_rebound), "{host}");
            get("/", &session).await.assert(200, "Node 1");
            get("/readyz", "Accept: */*").await.assert(200, "ok");
            for path in data_pages("a", "t") {
                for header in ["Accept: */*", "X-Forwarded-For: 127.0.0.1", &format!("{session}x")] {
                    let page = get(&path, header).await;
                    page.assert(401, "console key");
                    assert!(!page.body.contains("private") && !page.body.contains(&key) && page.journals().is_empty(), "{path}");
                }
                get(&path, &session).await.assert(200, if path.starts_with("/journals") { "journal?id=a" } else { "private" });
            }
        }
    }
}

#[tokio::test]
async fn key_opens_a_session_from_an_address_or_the_form() {
    let (cluster, key) = with_key(LOOPBACK).await;
    for wrong in [&key[1..], &key[..key.len() - 1], &format!("{key}%00"), "+"] {
        let page = get(&cluster, &format!("/journal?id=a&key={wrong}")).await;
        page.assert(401, "not the key of this node");
        assert!(page.header("set-cookie").is_none() && page.body.contains("value=\"/journal?id=a\""), "{page:?}");
    }
    // As from a browser behind a proxy that replaces `Host`.
    let post = async |path: &str, header: &str, form: &str| {
        Page::request(&cluster, 1, &format!("POST {path}"), &["Host: localhost", "Origin: http://proxy", header], form).await
    };
    assert_eq!(post("/sign-in", "Accept: */*", "token=").await.status, 401);
    let by_form = post("/sign-in", "Accept: */*", &format!("token=+{key}%0A&next=/journal%3Fid%3Da")).await;
    for page in [get(&cluster, &format!("/journal?key={key}&id=a")).await, by_form] {
        assert_eq!((page.status, page.header("location"), page.head.contains(&key)), (303, Some("./journal?id=a"), false));
        let session = session(&page);
        let read = async || Page::request(&cluster, 1, "GET /journal?id=a", &["Host: localhost", &session], "").await;
        read().await.assert(200, "private");
        post("/sign-out", &session, "").await;
        assert_eq!(read().await.status, 401);
    }
}

#[tokio::test]
async fn setting_shows_journals_to_everyone_and_leaves_no_key() {
    let cluster = start(1, |_| {}).await;
    cluster.write("a", 1, b"public").await;
    Page::request(&cluster, 1, "GET /journal?id=a", &["Host: example.com"], "").await.assert(200, "public");
    assert_eq!(cluster.node(1).console_key(), None);
}
