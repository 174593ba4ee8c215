//! Inline reads: a replay or recovery on a pipeline returns everything that the RPC would, or is declined.

use cairn_api::INLINE_RESPONSE_BYTES_MAX;
use cairn_api::v1::{self, Reason, ShortAnswer};
use cairn_testkit::{Cluster, at_least, client_of, event, eventually, local, replay_request, strong, write_request};
use futures::TryStreamExt;
use prost::Message;

use crate::pipeline::{Kind, Pipeline, ResponseKind, request};

pub fn recovery(journal: &str, writer: &str) -> v1::RecoverRequest {
    let (persistence_id, writer_id) = (journal.to_owned(), writer.to_owned());
    v1::RecoverRequest { persistence_id, writer_id, to: i64::MAX, max: i64::MAX, ..Default::default() }
}

pub async fn ask(pipeline: &mut Pipeline, kind: Kind) -> Result<ShortAnswer, Reason> {
    pipeline.send(vec![request(1, kind)]).await;
    match pipeline.response(1).await {
        ResponseKind::Short(response) => Ok(response),
        ResponseKind::Failure(failure) => Err(failure.reason()),
        other => panic!("{other:?}"),
    }
}

fn messages<M: Message + Default>(response: Result<ShortAnswer, Reason>) -> Vec<M> {
    let messages = response.expect("has a response").into_messages().expect("is not declined");
    messages.map(|message| message.expect("is one")).collect()
}

#[tokio::test]
async fn inline_read_equals_the_rpc_on_any_node() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    for number in 1..=5 {
        cluster.write("a", number, b"event").await;
    }
    let (leader, all) = (cluster.leader(0).await, replay_request("a", strong()));
    for (id, writer) in [(cluster.follower(0).await, ""), (leader, "next")] {
        let mut pipeline = Pipeline::open(&cluster, id).await;
        let part = v1::ReplayRequest { from: 2, max: 2, ..all.clone() };
        for replay in [all.clone(), part, replay_request("a", at_least(5)), replay_request("unknown", local())] {
            let short: Vec<v1::ReplayResponse> = messages(ask(&mut pipeline, Kind::Replay(replay.clone())).await);
            let called = cluster.journal(id).replay(replay).await.expect("opens").into_inner();
            assert_eq!(short, called.try_collect::<Vec<_>>().await.expect("ends"));
        }
        let short: Vec<v1::RecoverResponse> = messages(ask(&mut pipeline, Kind::Recover(recovery("a", writer).into())).await);
        let called = cluster.journal(id).recover(recovery("a", writer)).await.expect("opens").into_inner();
        assert_eq!(short, called.try_collect::<Vec<_>>().await.expect("ends"));
    }
}

#[tokio::test]
async fn raw_writes_carry_the_same_events_in_fewer_bytes() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    for number in 1..=5 {
        cluster.write("a", number, b"event").await;
    }
    let mut pipeline = Pipeline::open(&cluster, cluster.leader(0).await).await;
    let (mut replayed, mut recovered) = (Vec::new(), Vec::new());
    for whole_writes in [false, true] {
        let replay = v1::ReplayRequest { whole_writes, ..replay_request("a", strong()) };
        replayed.extend(messages::<v1::ReplayResponse>(ask(&mut pipeline, Kind::Replay(replay)).await));
        let recover = v1::RecoverRequest { whole_writes, ..recovery("a", "") };
        let response: Vec<v1::RecoverResponse> = messages(ask(&mut pipeline, Kind::Recover(recover.into())).await);
        recovered.extend(response.into_iter().map(|message| message.kind));
    }
    assert!(recovered.into_iter().eq(replayed.iter().map(|page| Some(v1::recover_response::Kind::Events(page.clone())))));
    let [apart, whole] = replayed.try_into().expect("a page each");
    assert!(whole.encoded_len() < apart.encoded_len());
    assert_eq!(whole.events.decode(), Ok(apart.events.decode().expect("are legal")));
}

#[tokio::test]
async fn inline_read_fails_where_the_rpc_would_fail_to_open() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let claim = |writer| Kind::Recover(recovery("a", writer).into());
    let mut pipeline = Pipeline::open(&cluster, cluster.leader(0).await).await;
    for writer in ["old", "new"] {
        assert!(ask(&mut pipeline, claim(writer)).await.is_ok_and(|response| response.claimed));
    }
    assert_eq!(ask(&mut pipeline, claim("old")).await, Err(Reason::Fenced));
    let negative = v1::ReplayRequest { from: -1, ..replay_request("a", strong()) };
    assert_eq!(ask(&mut pipeline, Kind::Replay(negative)).await, Err(Reason::Invalid));
    let mut pipeline = Pipeline::open(&cluster, cluster.follower(0).await).await;
    assert_eq!(ask(&mut pipeline, claim("third")).await, Err(Reason::NotLeader));
}

#[tokio::test]
async fn large_or_waiting_inline_read_is_declined_and_reports_its_claim() {
    let cluster = Cluster::bootstrap(1, 1).await;
    cluster.write("large", 1, &vec![7; INLINE_RESPONSE_BYTES_MAX]).await;
    let mut many = write_request("many", 1, b"x");
    many.atomic_writes[0].events.extend((2..=1_000).map(|number| event(number, b"x")));
    cluster.journal(1).write(many).await.expect("is stored");
    let mut pipeline = Pipeline::open(&cluster, 1).await;
    let declined = |claimed| Ok(ShortAnswer { messages: Vec::new(), claimed });
    for (journal, claimed) in [("large", true), ("many", false)] {
        assert_eq!(ask(&mut pipeline, Kind::Replay(replay_request(journal, strong()))).await, declined(false));
        assert_eq!(ask(&mut pipeline, Kind::Recover(recovery(journal, "next").into())).await, declined(claimed));
        let head = v1::HighestRequest { persistence_id: journal.to_owned(), freshness: None, acknowledged_only: false };
        assert_eq!(cluster.journal(1).highest(head).await.expect("reads").into_inner().writer_id == "next", claimed);
    }
    assert_eq!(ask(&mut pipeline, Kind::Replay(replay_request("unknown", at_least(1)))).await, declined(false));
    let end = v1::ReplayRequest { from: 991, ..replay_request("many", strong()) };
    assert_eq!(messages::<v1::ReplayResponse>(ask(&mut pipeline, Kind::Replay(end)).await)[0].events.len(), 10);
}

#[tokio::test]
async fn unconsumed_inline_reads_are_bounded_and_block_no_other_reader() {
    let cluster = Cluster::with_settings(1, 1, |settings| settings.limits.replays_max = 200).await;
    cluster.write("a", 1, &vec![7; INLINE_RESPONSE_BYTES_MAX / 2]).await;
    let replay = || Kind::Replay(replay_request("a", local()));
    let (stalled, mut other) = (Pipeline::open(&cluster, 1).await, Pipeline::open(&cluster, 1).await);
    let mut is_declined = async || ask(&mut other, replay()).await.expect("has a response").is_declined();
    // One at a time, so that permits run out only if responses hold them.
    let mut asked = 0;
    while !is_declined().await {
        asked += 1;
        assert!(asked < 400, "more responses are held than the permits and the connection window allow");
        stalled.send(vec![request(asked, replay())]).await;
    }
    assert_eq!(cluster.payloads(1, "a").await.len(), 1);
    drop(stalled);
    eventually("its permits are released", async || (!is_declined().await).then_some(())).await;
}

#[tokio::test]
async fn overtaken_inline_recovery_does_not_claim_again() {
    let cluster = Cluster::bootstrap(1, 1).await;
    cluster.write("a", 1, b"event").await;
    let mut pipeline = Pipeline::open(&cluster, 1).await;
    let claim = |id, writer| request(id, Kind::Recover(recovery("a", writer).into()));
    pipeline.send(vec![claim(1, "live"), claim(2, "given up")]).await;
    assert!(matches!(pipeline.response(1).await, ResponseKind::Short(ShortAnswer { claimed: true, .. })));
    assert_eq!(pipeline.response(2).await, ResponseKind::Short(ShortAnswer::default()));
}

#[tokio::test]
async fn local_read_does_not_wait_for_a_strong_read_in_the_same_message() {
    let mut cluster = Cluster::bootstrap_stable(3, 1).await;
    cluster.write("a", 1, b"event").await;
    let leader = cluster.leader(0).await;
    (1..=3).filter(|id| *id != leader).for_each(|id| cluster.kill(id));
    let mut pipeline = Pipeline::open(&cluster, leader).await;
    let replay = |id, freshness| request(id, Kind::Replay(replay_request("a", freshness)));
    pipeline.send(vec![replay(1, strong()), replay(2, local())]).await;
    assert!(matches!(pipeline.response(2).await, ResponseKind::Short(response) if response.messages.len() == 1));
    let highest = |id, freshness| {
        request(
            id,
            Kind::Highest(v1::HighestRequest {
                persistence_id: "a".to_owned(),
                freshness: Some(freshness),
                acknowledged_only: false,
            }),
        )
    };
    pipeline.send(vec![highest(3, strong()), highest(4, local())]).await;
    assert!(matches!(pipeline.response(4).await, ResponseKind::Highest(response) if response.highest == 1));
    assert!(pipeline.ready.is_empty(), "{:?}", pipeline.ready);
}

#[tokio::test]
async fn strong_read_does_not_wait_for_a_claim_in_the_same_message() {
    let cluster = Cluster::bootstrap(1, 1).await;
    cluster.write("a", 1, b"event").await;
    let mut pipeline = Pipeline::open(&cluster, 1).await;
    cluster.hold_syncs(&[1]);
    let (claim, replay) = (Kind::Recover(recovery("b", "next").into()), Kind::Replay(replay_request("a", strong())));
    pipeline.send(vec![request(1, claim), request(2, replay)]).await;
    assert!(matches!(pipeline.response(2).await, ResponseKind::Short(response) if response.messages.len() == 1));
    assert!(pipeline.ready.is_empty(), "{:?}", pipeline.ready);
    cluster.hold_syncs(&[]);
}

#[tokio::test]
async fn racing_recoveries_of_one_journal_all_succeed() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let journal = client_of(cluster.node(1)).await.journal("account").expect("a name");
    let racing = futures::future::try_join_all((0..24).map(|_| journal.recover().start())).await;
    assert_eq!(racing.expect("losing a race is not an error").len(), 24);
}
