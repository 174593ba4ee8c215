//! The Rust client's runner of the fault scenarios that all clients share. See `client/scenarios/README.md`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use cairn_client::{Cairn, Deletion, Error, Position, SequenceNumber, ShardId, StoredEvent};
use futures::TryStreamExt;

use crate::support::skip;

async fn answer(cairn: &Cairn, call: &str, id: &str, number: SequenceNumber) -> Result<String, Error> {
    let events: Vec<StoredEvent> = match call {
        "subscribe" => cairn.subscribe().prefix(id).current().start().map_ok(|event| event.stored).try_collect().await?,
        "follow-shard" => {
            let events = cairn.follow_shard(ShardId(0), Position(0)).tag(id).current().start();
            events.map_ok(|event| event.stored).try_collect().await?
        }
        "follow" => {
            let (mut follow, mut events) = (cairn.journal(id)?.follow(1), Vec::new());
            while follow.followed_to() < number {
                events.extend(follow.next().await?);
            }
            events
        }
        "delete" => return cairn.journal(id)?.delete_to(number, Deletion::Logical).await.map(|_| "done".to_owned()),
        _ => panic!("unknown call: {call}"),
    };
    Ok(Vec::from_iter(events.iter().map(|stored| stored.event.sequence_number.to_string())).join(" "))
}

#[test]
fn rust_client_passes_the_shared_scenarios() {
    if !Command::new("python3").args(["-c", "import tomllib"]).output().is_ok_and(|output| output.status.success()) {
        return skip("Python is not installed");
    }
    let mut player = Command::new("python3")
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../../client/scenarios/play.py"))
        .args([env!("CARGO_BIN_EXE_cairn"), "subscribe", "follow", "follow-shard", "delete"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut answers, mut lines) = (player.stdin.take().unwrap(), BufReader::new(player.stdout.take().unwrap()).lines());
    let proxy = lines.next().unwrap().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    // The client would otherwise bypass the proxy for the address that the node advertises.
    let cairn = Cairn::builder().endpoints([&proxy]).connector(move |_| cairn_api::connect_tcp(proxy.clone())).build().unwrap();
    for line in lines.map(Result::unwrap) {
        let [call, id, number] = Vec::from_iter(line.split(' '))[..] else { panic!("not a call: {line}") };
        let answer = runtime.block_on(answer(&cairn, call, id, SequenceNumber(number.parse().unwrap())));
        writeln!(answers, "{}", answer.unwrap_or_else(|error| error.to_string())).unwrap();
    }
    assert!(player.wait().unwrap().success(), "a scenario failed: see the standard error");
}
