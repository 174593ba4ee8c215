//! Skipped, replaced, deleted and undated events on every page, and the states of the storage page.

use cairn_api::v1;
use cairn_api::v1::maintenance_client::MaintenanceClient;
use cairn_api::v1::repair_request::Change;
use cairn_testkit::{Cluster, event, eventually};
use tokio::sync::Semaphore;

use super::{Page, get, start, write};
use crate::revisions::{payload, request};

async fn delete_to(cluster: &Cluster, to: i64, permanent: bool) {
    let request = v1::DeleteToRequest { persistence_id: "a".into(), to, permanent, ..Default::default() };
    cluster.journal(1).delete_to(request).await.unwrap();
}

fn notes(page: &Page) -> Vec<String> {
    page.between("note\">\n    <strong>", ".")
}

#[tokio::test]
async fn every_page_says_what_was_done_to_an_event() {
    let cluster = start(1, |_| {}).await;
    write(&cluster, "a", [1, 2, 3, 4, 5].map(|number| v1::Event { tags: vec!["t".into()], ..event(number, b"original") })).await;
    delete_to(&cluster, 1, true).await;
    delete_to(&cluster, 2, false).await;
    for (number, change) in [(3, Change::Skip(true)), (4, payload("redacted"))] {
        MaintenanceClient::new(cluster.channel(1)).repair(request("a", number, change)).await.unwrap();
    }
    let journal = get(&cluster, "/journal?id=a&at=3").await;
    assert_eq!(notes(&journal), ["Replaced", "Skipped", "Deleted"]);
    assert!(!journal.body.contains("There is no event"), "{}", journal.body);
    assert_eq!(notes(&get(&cluster, "/tags?tag=t").await), ["Deleted", "Skipped", "Replaced"]);
    for (number, status, text) in [
        (1, 404, "the events up to 1 are permanently deleted"),
        (2, 200, "cairn journal undelete --from 2 &#39;a&#39;"),
        (3, 200, "cairn journal skip --undo &#39;a&#39; 3"),
        (4, 200, "cairn journal show --original"),
        (6, 404, "the highest number is 5"),
    ] {
        get(&cluster, &format!("/event?id=a&number={number}")).await.assert(status, text);
    }
    assert!(notes(&get(&cluster, "/event?id=a&number=5").await).is_empty());
    assert_eq!(get(&cluster, "/audit").await.between("href=\"event?id=a&amp;number=", "\""), ["4", "3"]);
}

#[tokio::test]
async fn event_without_a_time_is_not_shown_as_of_1970() {
    let cluster = start(1, |_| {}).await;
    cluster.journal(1).import(crate::import::import_request("a", 1, 0)).await.unwrap();
    for path in ["/journal?id=a", "/event?id=a&number=1", "/storage"] {
        let page =
            eventually(path, async || Some(get(&cluster, path).await).filter(|page| !page.body.contains("Counting"))).await;
        page.assert(200, ">Unknown<");
        assert!(!page.body.contains("1970-"), "{path}: {}", page.body);
    }
}

#[tokio::test]
async fn storage_shows_its_progress_and_keeps_only_a_result_with_events() {
    let cluster = start(1, |_| {}).await;
    let counted = async || {
        let result = async || Some(get(&cluster, "/storage").await).filter(|page| page.body.contains("Count again"));
        eventually("the scan ends", result).await
    };
    counted().await.assert(200, "No stored events");
    write(&cluster, "untyped", [event(1, b"x")]).await;

    let jobs = &cluster.members[&1].jobs_allowed;
    let held = jobs.forget_permits(Semaphore::MAX_PERMITS);
    let counting = get(&cluster, "/storage").await;
    counting.assert(200, "Counting…");
    counting.assert(200, "http-equiv=\"refresh\"");
    jobs.add_permits(held);
    let page = counted().await;
    for text in [">1 event of", " s ago", "Ids without a type"] {
        page.assert(200, text);
    }
    assert!(!page.body.contains("http-equiv"), "{}", page.body);
    write(&cluster, "untyped", [event(2, b"x")]).await;
    get(&cluster, "/storage").await.assert(200, ">1 event of");
}
