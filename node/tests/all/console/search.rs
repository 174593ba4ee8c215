//! Finding a journal by a part of its id, and an event by its number.

use cairn_testkit::{event, write_request};
use futures::{StreamExt, stream};

use super::{Page, get, start, walk, write};

#[tokio::test]
async fn search_finds_any_part_of_an_id_once_and_prefixes_first() {
    let cluster = start(4, |_| {}).await;
    let ids = |pattern: &str, count| (0..count).map(|number| pattern.replace('#', &format!("{number:02}"))).collect::<Vec<_>>();
    let expected = [ids("order-#", 60), ids("a-#-order", 70), ids("z-ORDER-#", 3)].concat();
    for id in expected.iter().chain(&ids("other-#", 9)) {
        write(&cluster, id, [cairn_api::v1::Event { tags: vec!["red".into()], ..event(1, b"x") }]).await;
    }
    for text in ["order", "+order%0A", "%C2%A0order%E2%80%8B"] {
        let pages = walk(&cluster, &format!("/journals?search={text}"), "next").await;
        assert!(pages.iter().all(|page| page.journals().len() <= 50));
        assert_eq!(pages.iter().flat_map(Page::journals).collect::<Vec<_>>(), expected, "{text}");
    }
    get(&cluster, "/journals?search=none").await.assert(200, "No journal has");
    assert_eq!(get(&cluster, "/tags?tag=red+").await.numbers().len(), 25);
}

#[tokio::test]
async fn scan_is_bounded_and_can_be_continued() {
    let cluster = start(1, |_| {}).await;
    let client = cluster.journal(1);
    let write = |number| {
        let (mut client, request) = (client.clone(), write_request(&format!("n-{number:05}"), 1, b""));
        async move { drop(client.write(request).await.unwrap()) }
    };
    stream::iter(0..20_100).for_each_concurrent(200, write).await;
    let pages = walk(&cluster, "/journals?search=20099", "next").await;
    pages[0].assert(200, "Nothing so far");
    assert_eq!(pages.iter().map(Page::journals).collect::<Vec<_>>(), [vec![], vec!["n-20099"]]);
    assert_eq!(get(&cluster, "/journals?search=n-20099").await.journals(), ["n-20099"], "a prefix needs no scan");
}

#[tokio::test]
async fn page_marks_the_event_that_its_address_names() {
    let cluster = start(1, |_| {}).await;
    write(&cluster, "a", (1..=1300).map(|number| event(number, b"x"))).await;
    write(&cluster, "large", (1..=8).map(|number| event(number, &vec![b'x'; 400_000]))).await;
    for (query, number) in [
        ("id=a&at=1%2C234", 1234),
        ("id=a&at=+%231+234+", 1234),
        ("id=a&at=1", 1),
        ("id=a&at=1300", 1300),
        ("id=a&to=1200&at=7", 7),
        ("id=a&from=0&at=700", 700),
        ("id=large&at=2", 2),
    ] {
        let page = get(&cluster, &format!("/journal?{query}")).await;
        page.assert(200, &format!("data-number=\"{number}\" aria-current=\"true\" open"));
        assert_eq!(page.body.matches(" open>").count(), 1, "{query}");
    }
    let beyond = get(&cluster, "/journal?id=a&at=2000").await;
    beyond.assert(200, "There is no event 2,000.");
    assert_eq!(beyond.numbers()[0], 1300);
}
