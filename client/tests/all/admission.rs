//! Writes that wait in the client, for admission or for their first poll.

use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_client::memory::{Command, Fault, MemoryCairn};
use cairn_client::{Cairn, Error, Submitted};

use crate::common::payloads;

const MEBIBYTE: usize = 1 << 20;
const IN_FLIGHT_BYTES: usize = 8 * MEBIBYTE;

/// Returns a client with `mebibytes` of its in-flight limit occupied for 1 s, and the writes that occupy it. A write of
/// `"deposited"` is rejected as read-only.
async fn with_bytes_in_flight(mebibytes: usize) -> (Cairn, Vec<Submitted>) {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().in_flight_bytes_max(IN_FLIGHT_BYTES).build().unwrap();
    let mut other = cairn.journal("other").unwrap().with_deadline(Duration::from_secs(1)).claim().await.unwrap();
    cluster.inject(|command| {
        let reason = match command {
            Command::Write(write) if write.persistence_id.as_str() == "other" => Reason::Overloaded,
            Command::Write(write)
                if write.atomic_writes[0].events().flatten().any(|event| event.payload.bytes == "deposited") =>
            {
                Reason::ReadOnly
            }
            _ => return Fault::None,
        };
        Fault::Refuse(Box::new(Failure::new(reason, "not now")))
    });
    let mut taking = Vec::new();
    for _ in 0..mebibytes {
        taking.push(other.submit(vec![0; MEBIBYTE]).await.unwrap());
    }
    (cairn, taking)
}

#[tokio::test(start_paused = true)]
async fn write_awaiting_admission_does_not_replace_one_that_failed_meanwhile() {
    for has_failed_before in [false, true] {
        let (cairn, _taking) = with_bytes_in_flight(7).await;
        let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
        let deposit = writer.submit("deposited").await.unwrap();
        if has_failed_before {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let (withdrawal, deposit) = tokio::join!(biased; writer.append(vec![0; 2 * MEBIBYTE]), deposit);
        assert!(matches!(deposit, Err(Error::ReadOnly { .. })), "{deposit:?}");
        assert!(
            matches!(&withdrawal, Err(Error::Unavailable { message }) if message.contains("an earlier write")),
            "{withdrawal:?}"
        );
        writer.append("looked again").await.unwrap();
        assert_eq!(payloads(&cairn, "account").await, ["looked again"]);
    }
}

#[tokio::test(start_paused = true)]
async fn write_polled_late_does_not_replace_one_that_failed_meanwhile() {
    let (cairn, _taking) = with_bytes_in_flight(0).await;
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    let deposit = writer.submit("deposited").await.unwrap();
    tokio::time::sleep(Duration::from_millis(10)).await;
    let outcomes = tokio::join!(biased; deposit, writer.append("withdrew"));
    assert!(matches!(outcomes, (Err(Error::ReadOnly { .. }), Err(Error::Unavailable { .. }))), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn write_above_the_in_flight_limit_is_rejected_without_waiting() {
    let (cairn, _taking) = with_bytes_in_flight(1).await;
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    let refused = tokio::time::timeout(Duration::from_millis(100), writer.append(vec![0; IN_FLIGHT_BYTES])).await;
    assert!(matches!(refused, Ok(Err(Error::Invalid { .. }))), "{refused:?}");
}
