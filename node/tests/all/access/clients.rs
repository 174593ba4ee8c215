//! The Rust client with tokens.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_client::{Builder, Cairn, Error};
use cairn_node::internals::token_hash;
use cairn_testkit::{WAIT_MAX, client_address, eventually};

use super::{Secured, policy};

/// With a deadline that outlasts the test, so that an error can only be a final one.
fn builder(secured: &Secured) -> Builder {
    let builder = Cairn::builder().endpoints([client_address(1)]).connector(secured.cluster.node(1).connector());
    builder.deadline(Duration::from_secs(3_600))
}

async fn promptly<T>(call: impl Future<Output = T>) -> T {
    tokio::time::timeout(WAIT_MAX, call).await.expect("it ends before its deadline")
}

#[tokio::test]
async fn wrong_credentials_and_missing_grants_fail_immediately_with_a_reason() {
    let secured = Secured::start(1, 1, &policy(&[("app", "write = ['own|']\nread = ['shared|']")])).await;
    let with = |token| builder(&secured).token(token).allow_plaintext_token();
    for (builder, expected) in [(builder(&secured), "requires a token"), (with("forged"), "unknown or was revoked")] {
        let error = promptly(builder.connect()).await.unwrap_err();
        assert!(matches!(&error, Error::Unauthenticated { message } if message.contains(expected)), "{error}");
    }
    let error = builder(&secured).token("app").build().unwrap_err();
    assert!(matches!(&error, Error::Invalid { message } if message.contains("without TLS")), "{error}");

    let cairn = with("app").connect().await.unwrap();
    let shared = cairn.journal("shared|1").unwrap();
    let error = promptly(shared.claim()).await.map(drop).unwrap_err();
    assert_eq!(error.to_string(), "denied: principal \"app\" has no `write` grant for this persistence id");
    assert!(error.is_definite());
    let mut writer = shared.writer(cairn_machine::WriterId::new("writer").unwrap(), None, cairn_machine::SequenceNumber(0));
    assert!(matches!(promptly(writer.append(vec![1])).await, Err(Error::Denied { .. })));
    assert!(matches!(promptly(cairn.journal("other|1").unwrap().follow(1).next()).await, Err(Error::Denied { .. })));
    cairn.journal("own|1").unwrap().claim().await.unwrap().append(vec![1]).await.unwrap();
}

#[tokio::test]
async fn token_rotation_fails_no_rpc_and_a_revocation_ends_a_subscription() {
    let accepting = |tokens: &[&str]| {
        let hashes: Vec<_> = tokens.iter().map(token_hash).collect();
        policy(&[]) + &format!("[principals.app]\ntokens = {hashes:?}\nwrite = ['']")
    };
    let secured = Secured::start(1, 1, &accepting(&["old"])).await;
    let file = secured.dir.path().join("token");
    std::fs::write(&file, "old\n").unwrap();
    let cairn = builder(&secured).token_file(&file).allow_plaintext_token().connect().await.unwrap();
    let journal = cairn.journal("journal").unwrap();
    let (mut writer, mut follow) = (journal.claim().await.unwrap(), journal.follow(1));
    let is_rotated = AtomicBool::new(false);
    let load = async {
        for number in 1.. {
            let is_last = is_rotated.load(Ordering::Relaxed);
            promptly(writer.append(vec![1])).await.unwrap();
            assert_eq!(promptly(follow.next()).await.unwrap().unwrap().event.sequence_number.0, number);
            if is_last {
                break;
            }
        }
    };
    let rotation = async {
        secured.apply(&accepting(&["old", "new"])).await;
        std::fs::write(&file, "new\n").unwrap();
        secured.apply(&accepting(&["new"])).await;
        is_rotated.store(true, Ordering::Relaxed);
    };
    tokio::join!(load, rotation);

    secured.apply(&accepting(&[])).await;
    assert!(matches!(promptly(follow.next()).await, Err(Error::Unauthenticated { .. })));
    assert!(matches!(promptly(journal.highest()).await, Err(Error::Unauthenticated { .. })));
}

#[tokio::test]
async fn refusal_after_a_write_without_a_response_leaves_its_outcome_unknown() {
    for after in [policy(&[]), policy(&[("app", "read = ['']")])] {
        let secured = Secured::start(1, 1, &policy(&[("app", "write = ['']")])).await;
        let builder = builder(&secured).token("app").allow_plaintext_token().attempt_timeout(Duration::from_millis(500));
        let mut writer = builder.connect().await.unwrap().journal("journal").unwrap().claim().await.unwrap();
        secured.cluster.hold_syncs(&[1]);
        let last_index = || secured.cluster.node(1).status()[0].last;
        let before = last_index();
        let revoke = async {
            eventually("the write is proposed", async || (last_index() > before).then_some(())).await;
            secured.apply(&after).await;
        };
        let (written, ()) = tokio::join!(promptly(writer.append(vec![1])), revoke);
        assert!(matches!(written, Err(Error::Unknown { .. })), "{written:?}");
    }
}
