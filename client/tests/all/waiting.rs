//! Writes that wait in their client: for room, or for their first poll.

use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_client::memory::{Command, Fault, MemoryCairn};
use cairn_client::{Cairn, Error, Submitted};

use crate::common::payloads;

const MEBIBYTE: usize = 1 << 20;
const ROOM_BYTES: usize = 8 * MEBIBYTE;

/// A client of whose room so many mebibytes are taken for a second, and the writes that take them. The disks are full for a write of `"deposited"`.
async fn with_room_taken(mebibytes: usize) -> (Cairn, Vec<Submitted>) {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().in_flight_bytes_max(ROOM_BYTES).build().unwrap();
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
async fn a_write_that_waits_for_room_does_not_take_the_place_of_one_whose_failure_is_told_meanwhile() {
    for has_failed_before in [false, true] {
        let (cairn, _taking) = with_room_taken(7).await;
        let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
        let deposit = writer.submit("deposited").await.unwrap();
        if has_failed_before {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let (withdrawal, deposit) = tokio::join!(biased; writer.append(vec![0; 2 * MEBIBYTE]), deposit);
        assert!(matches!(deposit, Err(Error::ReadOnly { .. })), "{deposit:?}");
        assert!(matches!(&withdrawal, Err(Error::Unavailable { message }) if message.contains("before it")), "{withdrawal:?}");
        writer.append("looked again").await.unwrap();
        assert_eq!(payloads(&cairn, "account").await, ["looked again"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_is_polled_late_does_not_take_the_place_of_one_whose_failure_is_told_meanwhile() {
    let (cairn, _taking) = with_room_taken(0).await;
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    let deposit = writer.submit("deposited").await.unwrap();
    tokio::time::sleep(Duration::from_millis(10)).await;
    let outcomes = tokio::join!(biased; deposit, writer.append("withdrew"));
    assert!(matches!(outcomes, (Err(Error::ReadOnly { .. }), Err(Error::Unavailable { .. }))), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_write_that_is_larger_than_the_room_is_refused_without_waiting_for_all_of_it() {
    let (cairn, _taking) = with_room_taken(1).await;
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    let refused = tokio::time::timeout(Duration::from_millis(100), writer.append(vec![0; ROOM_BYTES])).await;
    assert!(matches!(refused, Ok(Err(Error::Invalid { .. }))), "{refused:?}");
}
