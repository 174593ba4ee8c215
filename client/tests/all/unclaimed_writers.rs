//! Writers created without a claim, whose highest sequence number comes from the caller and may be wrong.

use cairn_client::memory::MemoryCairn;
use cairn_client::{Error, SequenceNumber, WriterId};

use crate::common::{numbered, payloads};

#[tokio::test(start_paused = true)]
async fn wrong_assumed_number_stores_nothing_after_the_rejected_write() {
    for name in ["importer", "another"] {
        let cairn = MemoryCairn::new().client();
        let journal = cairn.journal("account").unwrap();
        let mut first = journal.writer(WriterId::new("importer").unwrap(), None, SequenceNumber(0));
        first.append("0").await.unwrap();
        // Another writer's event occupies the number that the second write expects.
        let mut behind = journal.writer(WriterId::new(name).unwrap(), None, SequenceNumber(0));
        let submitted = [behind.submit("x").await.unwrap(), behind.submit("y").await.unwrap()];
        for submitted in submitted {
            let error = submitted.await.unwrap_err();
            assert!(matches!(error, Error::Conflict { highest: SequenceNumber(1), .. }), "{error:?}");
        }
        assert_eq!(payloads(&cairn, "account").await, ["0"]);
    }
}

#[tokio::test(start_paused = true)]
async fn writer_with_too_high_an_assumed_number_resumes_without_a_gap() {
    let journal = MemoryCairn::new().client().journal("account").unwrap();
    let mut earlier = journal.claim().await.unwrap();
    earlier.append("0").await.unwrap();
    let mut later = journal.writer(earlier.writer_id().clone(), earlier.epoch(), SequenceNumber(10));
    assert!(matches!(later.append("1").await, Err(Error::Conflict { highest: SequenceNumber(1), .. })));
    assert_eq!(later.resume().await.unwrap(), SequenceNumber(1));
    assert_eq!(later.append("1").await.unwrap().first, SequenceNumber(2));
}

#[tokio::test(start_paused = true)]
async fn deduplicated_first_write_does_not_confirm_the_assumed_number() {
    let cairn = MemoryCairn::new().client();
    let importer = || cairn.journal("account").unwrap().writer(WriterId::new("importer").unwrap(), None, SequenceNumber(0));
    let mut earlier = importer();
    for payload in numbered(2) {
        earlier.append(payload).await.unwrap();
    }
    let mut later = importer();
    let (same, other) = (later.submit("0").await.unwrap(), later.submit("x").await.unwrap());
    let behind = later.submit("y").await.unwrap();
    assert_eq!(same.await.unwrap().first, SequenceNumber(1));
    for submitted in [other, behind] {
        assert!(matches!(submitted.await, Err(Error::Conflict { highest: SequenceNumber(2), .. })));
    }
    assert_eq!(payloads(&cairn, "account").await, numbered(2));
}

#[tokio::test(start_paused = true)]
async fn correct_assumed_number_enables_pipelining_after_the_first_write() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    let mut writer = cairn.journal("account").unwrap().writer(WriterId::new("importer").unwrap(), None, SequenceNumber(0));
    let mut waiting = Vec::new();
    for number in 0..10 {
        waiting.push(writer.submit(number.to_string()).await.unwrap());
    }
    for submitted in waiting {
        submitted.await.unwrap();
    }
    assert_eq!(payloads(&cairn, "account").await, numbered(10));
}

#[tokio::test(start_paused = true)]
async fn anonymous_writer_never_stores_after_a_rejected_write() {
    let cairn = MemoryCairn::new().client();
    let nameless = |highest| cairn.journal("account").unwrap().writer(WriterId::default(), None, SequenceNumber(highest));
    let mut writer = nameless(0);
    for payload in numbered(2) {
        writer.append(payload).await.unwrap();
    }
    nameless(2).append("2").await.unwrap();
    for submitted in [writer.submit("x").await.unwrap(), writer.submit("y").await.unwrap()] {
        assert!(matches!(submitted.await, Err(Error::Conflict { highest: SequenceNumber(3), .. })));
    }
    assert_eq!(payloads(&cairn, "account").await, numbered(3));
}
