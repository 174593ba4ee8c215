//! The console with access control: tokens, sessions, grants and revocation.

use cairn_api::v1;
use cairn_node::Settings;

use super::{ROOT, Secured, policy};
use crate::console::Page;

const HOST: &str = "Host: node";
const DATA_PAGES: [&str; 6] = [
    "/journal?id=b-1",
    "/event?id=b-1&number=1",
    "/snapshots?id=b-1",
    "/snapshot?id=b-1&number=1",
    "/journals?prefix=b",
    "/tags?tag=tag",
];

impl Secured {
    pub(super) async fn page(&self, path: &str, header: &str) -> Page {
        Page::request(&self.cluster, 1, &format!("GET {path}"), &[HOST, header], "").await
    }

    async fn post(&self, path: &str, header: &str, form: &str) -> Page {
        Page::request(&self.cluster, 1, &format!("POST {path}"), &[HOST, header], form).await
    }

    /// Returns the header that continues the session.
    async fn sign_in(&self, token: &str) -> String {
        let page = self.post("/sign-in", "Origin: http://node", &format!("token={token}")).await;
        let (cookie, attributes) = page.header("set-cookie").expect("a session").split_once("; ").unwrap();
        assert_eq!((page.status, attributes), (303, "HttpOnly; SameSite=Lax"));
        assert!(!page.head.contains(token), "{}", page.head);
        format!("Cookie: other=ë; {cookie}")
    }
}

#[tokio::test]
async fn nothing_is_served_without_a_valid_token() {
    let open = |settings: &mut Settings| (settings.listen.http, settings.console.show_journals) = ("127.0.0.1:7301".into(), true);
    let secured = Secured::start_with(1, 1, &policy(&[]), open).await;
    secured.seed("b-1", 1).await;
    let forged = format!("{}x", secured.sign_in(ROOT).await);
    for path in DATA_PAGES.into_iter().chain(["/", "/journals", "/consumers", "/storage", "/audit"]) {
        for header in ["Accept: */*", "Authorization: Bearer wrong", &forged] {
            let page = secured.page(path, header).await;
            page.assert(401, "name=\"token\"");
            assert!(!page.body.contains("data-n") && page.journals().is_empty(), "{path}: {}", page.body);
        }
    }
    assert_eq!(secured.page("/journal?id=b-1&token=root", "Accept: */*").await.status, 401);
    secured.page("/journal?id=b-1", "Authorization: Bearer root").await.assert(200, "data-number=\"1\"");

    let wrong = secured.post("/sign-in", "Accept: */*", "token=wrong").await;
    wrong.assert(401, "The token is unknown or was revoked");
    assert_eq!(wrong.header("set-cookie"), None);
    for header in ["Origin: http://example.com", "Origin: null", "Sec-Fetch-Site: same-site"] {
        secured.post("/sign-in", header, "token=root").await.assert(403, "another site");
    }
    for (next, location) in [("/journal%3Fid%3Db-1", "./journal?id=b-1"), ("//example.com", "./"), ("https://example.com/", "./")]
    {
        let page = secured.post("/sign-in", "Accept: */*", &format!("token=root&next={next}")).await;
        assert_eq!(page.header("location"), Some(location));
    }
}

#[tokio::test]
async fn session_has_the_current_grants_of_its_token() {
    let reader = ("reader", "read = ['a-', 'c-']");
    let secured = Secured::start(1, 2, &policy(&[reader, ("watcher", "roles = ['monitor']")])).await;
    for (id, events) in [("b-1", 600), ("a-1", 1), ("b-2", 600), ("c-1", 1)] {
        secured.seed(id, events).await;
    }
    let session = secured.sign_in("reader").await;
    assert_eq!(secured.page("/journals", &session).await.journals(), ["a-1", "c-1"]);
    secured.page("/journal?id=a-1", &session).await.assert(200, "data-number=\"1\"");
    assert_eq!(secured.page("/tags?tag=tag", &session).await.between("href=\"event?id=", "&"), ["a-1", "c-1"]);
    // The scan of a principal with more grants is not shared.
    for (header, expected) in [("Authorization: Bearer root", &["b-1", "b-2", "a-1", "c-1"][..]), (&session, &["a-1", "c-1"])] {
        let counted = async || Some(secured.page("/storage", header).await).filter(|page| page.body.contains("Count again"));
        let page = cairn_testkit::eventually("the scan ends", counted).await;
        let mut ids = page.between("href=\"journal?id=", "\"");
        ids.sort_by_key(|id| (!id.starts_with('b'), id.to_owned()));
        assert_eq!(ids, expected);
    }
    // The refusal does not say whether the journal exists.
    for path in DATA_PAGES[..5].iter().chain(&["/journal?id=b-3"]) {
        secured.page(path, &session).await.assert(403, "has no <code>read</code> grant");
    }
    let cluster = secured.page("/", &session).await;
    cluster.assert(200, "Latency and sync time are hidden");
    assert!(!cluster.body.contains("bounds"), "{}", cluster.body);

    let watcher = secured.sign_in("watcher").await;
    secured.page("/", &watcher).await.assert(200, "bounds");
    assert_eq!(secured.page("/metrics", &watcher).await.status, 401, "a session is only for the console");
    for path in DATA_PAGES {
        secured.page(path, &watcher).await.assert(403, "has no <code>read</code> grant");
    }
    assert_eq!(secured.post("/sign-out", &watcher, "").await.status, 303);
    assert_eq!(secured.page("/", &watcher).await.status, 401);

    secured.apply(&policy(&[("reader", "read = ['c-']")])).await;
    assert_eq!(secured.page("/journal?id=a-1", &session).await.status, 403);
    secured.apply(&policy(&[])).await;
    secured.page("/journal?id=c-1", &session).await.assert(401, "was revoked");
}

#[tokio::test]
async fn token_is_neither_requested_nor_accepted_in_plain_text() {
    let secured = Secured::start_with(1, 1, &policy(&[]), |settings| settings.auth.allow_plaintext_tokens = false).await;
    for page in [
        secured.page("/", "Accept: */*").await,
        secured.page("/journals", "Authorization: Bearer root").await,
        secured.post("/sign-in", "Accept: */*", "token=root").await,
    ] {
        page.assert(401, "auth.allow_plaintext_tokens");
        assert!(!page.body.contains("<form") && page.header("set-cookie").is_none(), "{page:?}");
    }
}

#[tokio::test]
async fn anonymous_grants_show_no_journal_without_the_setting() {
    let policy = format!("{}[anonymous]\nread = ['a-']", policy(&[]));
    let secured = Secured::start_with(1, 1, &policy, |settings| settings.listen.http = "127.0.0.1:7301".into()).await;
    secured.seed("a-1", 1).await;
    secured.seed("b-1", 1).await;
    Page::request(&secured.cluster, 1, "GET /", &["Host: localhost"], "").await.assert(200, "Sign in");
    secured.page("/", "Accept: */*").await.assert(401, "name=\"token\"");
    secured.page("/", "Authorization: Bearer root").await.assert(200, "Node 1");
    secured.page("/journals", "Accept: */*").await.assert(401, "name=\"token\"");
    for path in ["/journals", "/journal?id=a-1"] {
        Page::request(&secured.cluster, 1, &format!("GET {path}"), &["Host: localhost"], "").await.assert(401, "name=\"token\"");
    }
    assert_eq!(secured.cluster.node(1).console_key(), None);
}

#[tokio::test]
async fn denied_pages_name_the_readable_prefixes_and_keep_the_form() {
    let secured = Secured::start(1, 2, &policy(&[("reader", "read = ['a-', '<c>']")])).await;
    secured.seed("b-1", 1).await;
    let session = secured.sign_in("reader").await;
    for (path, status) in [("/journals", 200), ("/journals?search=b", 200), ("/journals?prefix=b", 403), ("/journal?id=b-1", 403)]
    {
        let page = secured.page(path, &session).await;
        page.assert(status, "role=\"search\"");
        assert_eq!(page.between("href=\"journals?prefix=", "<"), ["%3Cc%3E\">&#60;c&#62;", "a-\">a-"], "{path}");
        assert!(!page.body.contains("No journals yet") && page.journals().is_empty(), "{path}");
    }
    secured.seed("a-b-1", 1).await;
    assert_eq!(secured.page("/journals?search=b-1", &session).await.journals(), ["a-b-1"]);
}

#[tokio::test]
async fn reads_of_a_listing_do_not_grow_with_the_prefixes() {
    let prefixes: Vec<_> = (0..10_000).map(|number| format!("t{number:04}-")).collect();
    let secured = Secured::start(1, 2, &policy(&[("reader", &format!("read = {prefixes:?}"))])).await;
    for id in ["a", "t0000-1", "t5000", "t5000-1", "t9999-1", "z"] {
        secured.seed(id, 1).await;
    }
    let session = secured.sign_in("reader").await;
    let jobs = &secured.cluster.members[&1].jobs_allowed;
    let before = jobs.available_permits();
    let (mut after, mut listed) = (String::new(), Vec::new());
    loop {
        let request = v1::ListRequest { after, limit: 1, ..Default::default() };
        let page: v1::ListResponse = secured.unary("reader", "Journal/List", &request).await.unwrap();
        listed.extend(page.journals.into_iter().map(|journal| journal.persistence_id));
        after = listed.last().unwrap().clone();
        if !page.more {
            break;
        }
    }
    assert_eq!(listed, ["t0000-1", "t5000-1", "t9999-1"]);
    assert!(before - jobs.available_permits() < 100, "{} reads", before - jobs.available_permits());
    secured.page("/journals", &session).await.assert(200, "and 9,980 more");
}

#[tokio::test]
async fn many_sign_ins_end_only_the_oldest_sessions_of_their_token() {
    let secured = Secured::start(1, 1, &policy(&[("reader", "read = ['']")])).await;
    let other = secured.sign_in(ROOT).await;
    let mut sessions = Vec::new();
    for _ in 0..1030 {
        sessions.push(secured.sign_in("reader").await);
    }
    let (ended, kept) = sessions.split_at(sessions.len() - 64);
    for (session, status) in [(&other, 200), (&ended[0], 401), (ended.last().unwrap(), 401), (&kept[0], 200), (&kept[63], 200)] {
        assert_eq!(secured.page("/journals", session).await.status, status);
    }
}

#[tokio::test]
async fn refusing_a_revoked_token_ends_its_sessions_permanently() {
    let with = |principals: &[(&str, &str)]| format!("{}[anonymous]\nread = ['a-']", policy(principals));
    let reader = [("reader", "read = ['']")];
    let secured = Secured::start_with(1, 1, &with(&reader), |settings| settings.console.show_journals = true).await;
    secured.seed("a-1", 1).await;
    secured.seed("b-1", 1).await;
    let sessions = [secured.sign_in("reader").await, secured.sign_in("reader").await];
    // This refusal is not about the session.
    let wrong = Page::request(&secured.cluster, 1, "GET /", &[HOST, &sessions[0], "Authorization: Bearer wrong"], "").await;
    assert_eq!((wrong.status, wrong.header("set-cookie")), (401, None));
    assert_eq!(secured.page("/journals", &sessions[0]).await.journals(), ["a-1", "b-1"]);

    secured.apply(&with(&[])).await;
    let refusal = secured.page("/journals", &sessions[0]).await;
    refusal.assert(401, "was revoked");
    assert!(refusal.header("set-cookie").is_some_and(|cookie| cookie.contains("=;") && cookie.ends_with("Max-Age=0")));
    assert_eq!(secured.page("/journals", &sessions[0]).await.journals(), ["a-1"]);
    secured.apply(&with(&reader)).await;
    for session in &sessions {
        assert_eq!(secured.page("/journals", session).await.journals(), ["a-1"]);
    }
}
