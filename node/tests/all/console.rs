//! The web console over HTTP. `console/key.rs` covers the key, `access/console.rs` tokens, and `../browser` the scripts.

mod key;
mod revisions;
mod search;

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_api::v1;
use cairn_node::{DuplexNetwork, Io, Listener, Network, Settings};
use cairn_testkit::{
    Cluster, Disk, event, eventually, http_over, member_settings, peer_address, slow_elections, stored, write_request,
};
use futures::future::join_all;
use tokio::sync::Notify;

/// A loopback address on the in-process network.
const LOOPBACK: &str = "127.0.0.1:7301";
const MARKUP: &str = "\"'><script>alert(1)</script>";

/// An HTTP response.
#[derive(Debug)]
pub struct Page {
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl Page {
    /// Sends a request line, header lines and a form.
    pub async fn request(cluster: &Cluster, node: u64, line: &str, headers: &[&str], form: &str) -> Self {
        let member = &cluster.members[&node];
        let io = member.network.connect(&member.settings.listen.http).await.expect("connects");
        let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
        let content = format!("Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {}", form.len());
        let response = http_over(io, &format!("{line} HTTP/1.1\r\n{headers}{content}\r\nConnection: close\r\n\r\n{form}")).await;
        let (head, body) = response.split_once("\r\n\r\n").expect("a response");
        Self { status: head[9..12].parse().expect("a status"), head: head.to_owned(), body: body.to_owned() }
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// Each text between `start` and the next `end`.
    pub fn between(&self, start: &str, end: &str) -> Vec<String> {
        self.body.split(start).skip(1).map(|rest| rest.split(end).next().unwrap().to_owned()).collect()
    }

    /// The target of a link of the pager.
    pub fn link(&self, relation: &str) -> Option<String> {
        let is_hidden = relation == "next" && self.body.contains("id=\"older\" hidden");
        let link = self.between(&format!("rel=\"{relation}\" href=\""), "\"").pop().filter(|_| !is_hidden)?;
        Some(format!("/{}", link.replace("&amp;", "&")))
    }

    fn numbers(&self) -> Vec<i64> {
        self.between("data-number=\"", "\"").iter().map(|number| number.parse().unwrap()).collect()
    }

    /// The percent-encoded ids of a listing.
    pub fn journals(&self) -> Vec<String> {
        self.between("href=\"journal?id=", "\"")
    }

    #[track_caller]
    pub fn assert(&self, status: u16, text: &str) {
        assert!(
            self.status == status && self.body.contains(text),
            "expected {status} and {text:?}: {}\n{}",
            self.head,
            self.body
        );
    }
}

async fn start(shards: u16, change: impl Fn(&mut Settings)) -> Cluster {
    let on_loopback = |settings: &mut Settings| {
        (settings.listen.http, settings.console.show_journals) = (LOOPBACK.to_owned(), true);
        change(settings);
    };
    Cluster::with_settings(1, shards, on_loopback).await
}

async fn get(cluster: &Cluster, path: &str) -> Page {
    Page::request(cluster, 1, &format!("GET {path}"), &["Host: localhost:7301"], "").await
}

/// The page at `path`, and all that follow by the links of one relation.
async fn walk(cluster: &Cluster, path: &str, relation: &str) -> Vec<Page> {
    let mut pages = vec![get(cluster, path).await];
    while let Some(link) = pages.last().unwrap().link(relation) {
        assert!(pages.len() < 100, "{link}");
        pages.push(get(cluster, &link).await);
    }
    pages
}

async fn write(cluster: &Cluster, id: &str, events: impl IntoIterator<Item = v1::Event>) {
    let atomic_writes = vec![v1::AtomicWrite { events: events.into_iter().collect() }];
    let request = v1::WriteRequest { atomic_writes, after: None, ..write_request(id, 1, b"") };
    stored(cluster.journal(1).write(request).await.unwrap().get_ref());
}

async fn save(cluster: &Cluster, id: &str, sequence_number: i64, text: &str) {
    let request = v1::SaveRequest {
        persistence_id: id.to_owned(),
        sequence_number,
        save_id: uuid::Uuid::new_v4().as_bytes().to_vec().into(),
        saves_read: sequence_number - 1,
        manifest: text.chars().take(100).collect(),
        data: Some(v1::save_request::Data::Inline(text.to_owned().into())),
        ..Default::default()
    };
    cluster.snapshots(1).save(request).await.unwrap();
}

async fn events_read(cluster: &Cluster) -> u64 {
    get(cluster, "/metrics").await.between("\ncairn_replayed_events_total ", "\n")[0].parse().unwrap()
}

fn encoded(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

fn data_pages(id: &str, tag: &str) -> [String; 6] {
    let (id, tag) = (encoded(id), encoded(tag));
    [
        format!("/journals?search={id}"),
        format!("/journal?id={id}"),
        format!("/event?id={id}&number=1"),
        format!("/snapshots?id={id}"),
        format!("/snapshot?id={id}&number=1"),
        format!("/tags?tag={tag}"),
    ]
}

#[tokio::test]
async fn disabled_console_leaves_the_probes_and_metrics() {
    let cluster = start(1, |settings| settings.console.enabled = false).await;
    let others = ["/", "/sign-in", "/sign-out", "/assets/console.js"].map(str::to_owned);
    for path in data_pages("a", "t").into_iter().chain(others) {
        let page = get(&cluster, &path).await;
        assert_eq!((page.status, page.body.as_str()), (404, ""), "{path}");
    }
    for path in ["/livez", "/readyz", "/serving", "/metrics"] {
        assert_eq!(get(&cluster, path).await.status, 200, "{path}");
    }
}

#[tokio::test]
async fn stored_text_is_escaped_on_every_page() {
    let cluster = start(2, |_| {}).await;
    let payload = v1::Payload { serializer_id: 0, manifest: MARKUP.into(), data: MARKUP.into() };
    let (payload, metadata, tags) = (Some(payload.clone()), Some(payload), vec![MARKUP.into()]);
    let events = vec![v1::Event { sequence_number: 1, payload, metadata, tags, adapter_manifest: MARKUP.into() }];
    let atomic_writes = vec![v1::AtomicWrite { events }];
    let request = v1::WriteRequest { writer_id: MARKUP.into(), atomic_writes, ..write_request(MARKUP, 1, b"") };
    stored(cluster.journal(1).write(request).await.unwrap().get_ref());
    save(&cluster, MARKUP, 1, MARKUP).await;

    let unknown = data_pages(&format!("{MARKUP}?"), &format!("{MARKUP}?"));
    for path in data_pages(MARKUP, MARKUP).into_iter().chain(unknown) {
        let page = get(&cluster, &path).await;
        assert!(page.body.contains("&#60;script&#62;alert(1)") && !page.body.contains("<script>"), "{path}: {}", page.body);
        assert!(!page.body.contains("\"'"), "{path}: {}", page.body);
        let policy = page.header("content-security-policy").unwrap();
        assert!(
            policy.starts_with("default-src 'none'") && policy.contains("frame-ancestors 'none'") && !policy.contains("unsafe")
        );
        assert_eq!([page.header("x-content-type-options"), page.header("cache-control")], [Some("nosniff"), Some("no-store")]);
    }
    assert_eq!(get(&cluster, "/livez").await.header("content-security-policy"), None);
}

#[tokio::test]
async fn journals_are_listed_in_pages_and_every_id_works_in_a_link() {
    let cluster = start(4, |_| {}).await;
    let odd = ["..", "/", "a/../b", " a b ", "a?b#c&d=e+f%20", "Zoë 🪨", "line\nbreak\0"];
    let numbered: Vec<_> = (0..110).map(|number| format!("n-{number:03}")).collect();
    for id in numbered.iter().map(String::as_str).chain(odd) {
        write(&cluster, id, [event(1, format!("of {}.", encoded(id)).as_bytes())]).await;
    }
    let pages = walk(&cluster, "/journals?prefix=n-", "next").await;
    assert!(pages.len() >= 3 && pages.iter().all(|page| page.journals().len() <= 50));
    assert_eq!(pages.iter().flat_map(Page::journals).collect::<Vec<_>>(), numbered);
    for id in odd {
        let listed = get(&cluster, &format!("/journals?prefix={}", encoded(id))).await.journals();
        get(&cluster, &format!("/journal?id={}", listed[0])).await.assert(200, &format!("of {}.", encoded(id)));
    }
}

#[tokio::test]
async fn events_are_paged_in_both_directions_and_only_a_page_is_read() {
    let cluster = start(1, |_| {}).await;
    // With gaps, and up to the largest number.
    let numbers: Vec<i64> = (1..80).map(|number| 3 * number).chain([i64::MAX]).collect();
    for number in &numbers {
        write(&cluster, "a", [event(*number, b"x")]).await;
    }
    let newest_first: Vec<_> = numbers.iter().rev().copied().collect();
    let before = events_read(&cluster).await;
    assert_eq!(get(&cluster, "/journal?id=a").await.numbers(), newest_first[..25]);
    assert_eq!(events_read(&cluster).await - before, 26, "one event of look-ahead");
    assert_eq!(walk(&cluster, "/journal?id=a", "next").await.iter().flat_map(Page::numbers).collect::<Vec<_>>(), newest_first);
    let forward = walk(&cluster, "/journal?id=a&from=0", "prev").await;
    assert_eq!(forward.iter().rev().flat_map(Page::numbers).collect::<Vec<_>>(), newest_first);

    // The numbers below 3 were never used, so there is no older page.
    for path in ["/journal?id=a&from=3", "/journal?id=a&to=75"] {
        assert_eq!(get(&cluster, path).await.link("next"), None, "{path}");
    }

    for (to, permanent) in [(6, true), (9, false)] {
        let request = v1::DeleteToRequest { persistence_id: "a".into(), to, permanent, ..Default::default() };
        cluster.journal(1).delete_to(request).await.unwrap();
    }
    let oldest = get(&cluster, "/journal?id=a&to=12").await;
    assert_eq!((oldest.numbers(), oldest.body.matches("event deleted").count(), oldest.link("next")), (vec![12, 9], 1, None));
    get(&cluster, "/event?id=a&number=6").await.assert(404, "up to 6 are permanently deleted");
}

#[tokio::test]
async fn events_of_a_tag_are_merged_by_time_and_snapshots_come_newest_first() {
    let cluster = start(4, |_| {}).await;
    for number in 1..=60 {
        let tagged = v1::Event { tags: vec!["red".into()], ..event(2 * number, b"x") };
        write(&cluster, &format!("j-{}", number % 9), [event(2 * number - 1, b"x"), tagged]).await;
        save(&cluster, "j-0", number, "state").await;
    }
    let before = events_read(&cluster).await;
    assert_eq!(get(&cluster, "/tags?tag=red").await.numbers().len(), 25);
    assert!(events_read(&cluster).await - before <= 25 + 4, "one event of look-ahead per shard");
    let found: Vec<_> = walk(&cluster, "/tags?tag=red", "next").await.iter().flat_map(Page::numbers).collect();
    assert_eq!(found, (1..=60).map(|number| 2 * number).collect::<Vec<_>>());

    let pages = walk(&cluster, "/snapshots?id=j-0", "next").await;
    let listed: Vec<_> = pages.iter().flat_map(|page| page.between(">At ", "<")).collect();
    assert_eq!((pages.len(), listed), (3, (1..=60).rev().map(|number| number.to_string()).collect()));
}

#[tokio::test]
async fn payloads_are_decoded_and_large_ones_are_truncated() {
    let cluster = start(1, |_| {}).await;
    write(&cluster, "small", [event(1, b"\xa1\x65cents\x18\x2a"), event(2, b"\x00\xff")]).await;
    get(&cluster, "/journal?id=small").await.assert(200, "{&#34;cents&#34;:42}");
    get(&cluster, "/event?id=small&number=1&hex=true").await.assert(200, "a1 65 63 65 6e 74 73 18 2a");
    get(&cluster, "/event?id=small&number=2").await.assert(200, "000000  00 ff");

    let large = "x".repeat(400_000);
    write(&cluster, "large", (1..=5).map(|number| event(number, large.as_bytes()))).await;
    save(&cluster, "large", 1, &large).await;
    let pages = walk(&cluster, "/journal?id=large", "next").await;
    assert_eq!(pages.iter().map(Page::numbers).collect::<Vec<_>>(), [vec![5, 4, 3], vec![2, 1]]);
    for (path, bytes_max) in
        [("/journal?id=large", 30_000), ("/event?id=large&number=1", 150_000), ("/snapshot?id=large&number=1", 150_000)]
    {
        let page = get(&cluster, path).await;
        page.assert(200, "Truncated");
        assert!(page.body.len() < bytes_max, "{path}: {}", page.body.len());
    }
}

#[tokio::test]
async fn gzip_is_decoded_within_the_limits() {
    let cluster = start(1, |_| {}).await;
    let gzip = |text: &str| {
        let mut bytes = Vec::new();
        flate2::bufread::GzEncoder::new(text.as_bytes(), flate2::Compression::fast()).read_to_end(&mut bytes).unwrap();
        bytes
    };
    let (large, huge) = (format!(r#"["{}","caf\u00e9"]"#, "x".repeat(100_000)), "x".repeat(10_000_000));
    write(&cluster, "a", [event(1, &gzip(r#"{"a":"<b>"}"#)), event(2, &gzip(&large)), event(3, &gzip(&huge))]).await;
    get(&cluster, "/journal?id=a").await.assert(200, "{&#34;a&#34;:&#34;&#60;b&#62;&#34;}");
    get(&cluster, "/event?id=a&number=1&hex=true").await.assert(200, "000000  1f 8b");
    let whole = get(&cluster, "/event?id=a&number=2").await;
    assert!(whole.body.contains("café") && whole.body.contains(">gzip<") && !whole.body.contains("Truncated"));
    let cut = get(&cluster, "/event?id=a&number=3").await;
    assert!(cut.body.contains("xxxx") && cut.body.contains("Truncated") && cut.body.len() < 150_000);
}

#[tokio::test]
async fn bad_addresses_get_an_explanation() {
    let cluster = start(2, |_| {}).await;
    cluster.write("a", 1, b"x").await;
    let (long, max) = ("x".repeat(2000), u64::MAX);
    for (path, status, text) in [
        ("/journal".to_owned(), 400, "names no journal"),
        ("/event?id=a&num".to_owned(), 400, "may have been cut off"),
        ("/snapshot?id=a&number=".to_owned(), 400, "names no sequence number"),
        ("/event?id=a&number=1&hex=tr".to_owned(), 200, "Event 1"),
        ("/journal?id=a&to=".to_owned(), 200, "data-number"),
        ("/audit?before=AAAA".to_owned(), 400, "was cut off"),
        ("/jour".to_owned(), 404, "no page at this address"),
        ("/journals/a/b".to_owned(), 404, "href=\"../../assets/console.css"),
        ("/journal?id=+".to_owned(), 400, "The persistence id is blank."),
        ("/consumers?group=a+b".to_owned(), 400, "“a b” is not the name of a consumer group."),
        ("/journal?id=a&to=-1".to_owned(), 400, "not a sequence number"),
        ("/journal?id=b".to_owned(), 404, "There is no journal"),
        (format!("/journal?id=a&from={max}"), 200, "No events here"),
        (format!("/event?id=a&number={max}"), 404, "no event"),
        (format!("/snapshot?id=a&number={max}"), 404, "no snapshot"),
        (format!("/journals?prefix={long}"), 400, "the limit is 1024."),
        (format!("/tags?tag={long}"), 400, "at most 256 bytes"),
        ("/tags?tag=t&after=1".to_owned(), 400, "may have been cut off"),
        (format!("/tags?tag=t&after={max}.{max}"), 200, "No more events"),
        ("/assets/..%2Fconsole.rs".to_owned(), 404, ""),
    ] {
        let page = get(&cluster, &path).await;
        page.assert(status, text);
        assert!(page.header("content-security-policy").is_some(), "{path}");
    }
    assert_eq!(Page::request(&cluster, 1, "POST /journal?id=a", &["Host: localhost"], "").await.status, 405);
}

#[tokio::test]
async fn follower_marks_lost_nodes_and_shows_events_without_a_quorum() {
    let change = |settings: &mut Settings| {
        slow_elections(settings);
        settings.console.show_journals = true;
    };
    let mut cluster = Cluster::with_settings(3, 1, change).await;
    cluster.write("a", 1, b"survives").await;
    let (leader, survivor) = (cluster.leader(0).await, cluster.follower(0).await);
    let other = 6 - leader - survivor;
    let page_with = async |cluster: &Cluster, path: &str, texts: &[&str]| {
        let get = async || Page::request(cluster, survivor, &format!("GET {path}"), &["Host: node"], "").await;
        eventually(texts[0], async || Some(get().await).filter(|page| texts.iter().all(|text| page.body.contains(text)))).await
    };
    let healthy = page_with(&cluster, "/", &["Healthy", "1 events written"]).await;
    assert_eq!(healthy.body.matches("&#34;syncs&#34;").count(), 3, "the charts have every node's timings");
    page_with(&cluster, "/journal?id=a", &["survives"]).await;

    cluster.kill(other);
    let lag = format!("Node {other} <b>unreachable</b>");
    page_with(&cluster, "/", &[&format!("Node {other} is unreachable."), &lag, "Degraded"]).await;
    cluster.kill(leader);
    page_with(&cluster, "/", &["There is no quorum in shard 0.", "Unavailable"]).await;
    page_with(&cluster, "/journal?id=a", &["This node is not ready.", "survives"]).await;
}

/// Once it is slow, new connections to node 2's peer port hang. The probes keep theirs, so that node counts as reachable.
struct SlowPeer {
    network: DuplexNetwork,
    is_slow: AtomicBool,
    stalled: Notify,
}

#[async_trait::async_trait]
impl Network for SlowPeer {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.network.listen(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        if address == peer_address(2) && self.is_slow.load(Ordering::SeqCst) {
            self.stalled.notify_waiters();
            std::future::pending::<()>().await;
        }
        self.network.connect(address).await
    }
}

#[tokio::test]
async fn visitors_share_one_survey_and_a_slow_peer_delays_no_journal_page() {
    let mut cluster = Cluster::empty();
    for id in 1..=2 {
        let mut settings = member_settings(id, 2, 1);
        slow_elections(&mut settings);
        settings.console.show_journals = true;
        cluster.add(settings, Disk::memory());
    }
    let slow = Arc::new(SlowPeer { network: cluster.network.clone(), is_slow: AtomicBool::new(false), stalled: Notify::new() });
    cluster.member(1).network = slow.clone();
    cluster.start_all().await;
    eventually("node 2 is probed", async || cluster.status(1).await.peers.iter().any(|peer| peer.reachable).then_some(())).await;
    slow.is_slow.store(true, Ordering::SeqCst);

    // A busy machine can spoil a round. Without sharing, or with permits held while waiting, every round fails.
    eventually("a journal page overtakes cluster pages of one survey", async || {
        let has_responded = AtomicBool::new(false);
        let cluster_page = async || {
            let page = get(&cluster, "/").await;
            has_responded.store(true, Ordering::SeqCst);
            page
        };
        let stalled = slow.stalled.notified();
        let journal_page = async {
            tokio::time::timeout(std::time::Duration::from_secs(5), stalled).await.ok()?;
            get(&cluster, "/journals").await.assert(200, "Journals");
            (!has_responded.load(Ordering::SeqCst)).then_some(())
        };
        let (pages, was_first) = tokio::join!(join_all((0..12).map(|_| cluster_page())), journal_page);
        let sample = |page: &Page| page.between("data-sample=\"", "\"");
        was_first.filter(|()| pages.iter().all(|page| page.body.contains("No status") && sample(page) == sample(&pages[0])))
    })
    .await;
}

#[tokio::test]
async fn pages_go_to_the_first_event_at_or_after_a_time() {
    const DAY: i64 = 86_400_000_000;
    let cluster = start(1, |_| {}).await;
    for number in 1..=100 {
        let mut request = crate::import::import_request("a", number, if number == 60 { 0 } else { number * DAY });
        let mut write = write_request("a", number, b"x");
        write.atomic_writes[0].events[0].tags = vec!["t".to_owned()];
        request.write = Some(write.into());
        cluster.journal(1).import(request).await.unwrap();
    }
    for time in ["1970-02-01", "1970-01-31+12:00", "1970-02-01T01:00:00%2B01:00", "1970-02-01+00:00:00.000"] {
        assert_eq!(
            get(&cluster, &format!("/journal?id=a&time={time}")).await.body,
            get(&cluster, "/journal?id=a&at=31").await.body
        );
    }
    for path in ["/journal?id=a&time=1970-02-01&at=80", "/journal?id=a&to=40&at=80"] {
        get(&cluster, path).await.assert(200, "data-number=\"80\" aria-current");
    }
    for path in ["/journal?id=a&time=31.31.", "/journal?id=a&at=31.31.", "/tags?tag=t&since=31.31."] {
        let page = get(&cluster, path).await;
        page.assert(400, "value=\"31.31.\"");
        page.assert(400, "id=\"mistake\"");
    }
    get(&cluster, "/journal?id=a&time=1999-01-01").await.assert(200, "There is no event from 1999-01-01 00:00:00.000 on");
    get(&cluster, "/journal?id=a&time=yesterday").await.assert(400, "is not a time");
    let pages = walk(&cluster, "/tags?tag=t&since=1970-02-01", "next").await;
    assert_eq!(Vec::from_iter(pages.iter().flat_map(Page::numbers)), Vec::from_iter((31..=100).filter(|number| *number != 60)));
}
