//! Every reason maps to a gRPC code, and every field of a failure survives a round trip through a gRPC status.

use std::time::Duration;

use cairn_api::code_of;
use cairn_api::failure::{APPLIED_TRAILER, REASON_TRAILER, RETRY_TRAILER};
use cairn_api::v1::{Applied, Failure, OverLimit, Reason, Retry};
use cairn_machine::{NodeId, Refusal, SaveNumber, SequenceNumber, TooMany, WriterEpoch, WriterId};
use prost::Message;
use tonic::{Code, Status};
use tonic_types::{StatusExt, pb};

fn reasons() -> Vec<Reason> {
    (-1..1_000).filter_map(|number| Reason::try_from(number).ok()).collect()
}

fn refusals() -> Vec<Refusal> {
    let (highest, epoch, writer) = (SequenceNumber(7), WriterEpoch(3), WriterId::new("w-1").unwrap());
    vec![
        Refusal::Conflict { highest, writer: writer.clone(), epoch },
        Refusal::Fenced { epoch, writer: writer.clone(), highest },
        Refusal::EpochMoved { epoch, writer },
        Refusal::Forgotten,
        Refusal::Overtaken { saves: SaveNumber(5) },
        Refusal::UploadIncomplete { chunks: 12 },
        Refusal::TooMany { what: TooMany::Uploads },
        Refusal::TooMany { what: TooMany::Snapshots },
        Refusal::TooMany { what: TooMany::SnapshotBytes },
    ]
}

#[test]
fn every_reason_has_a_code_and_round_trips() {
    assert_eq!(reasons().len(), 23, "22 and the unspecified one");
    for reason in reasons() {
        assert_ne!(code_of(reason), Code::Ok, "{reason:?}");
        let failure = Failure::new(reason, format!("what {reason:?} says"));
        let status = Status::from(failure.clone());
        assert_eq!(status.code(), code_of(reason));
        assert_eq!(status.message(), failure.message);
        assert_eq!(Failure::from_status(&status), Some(failure));
    }
}

#[test]
fn codes_that_clients_rely_on_are_stable() {
    let table = [
        (Reason::Conflict, Code::Aborted),
        (Reason::Fenced, Code::FailedPrecondition),
        (Reason::Invalid, Code::InvalidArgument),
        (Reason::TooLarge, Code::InvalidArgument),
        (Reason::NotLeader, Code::Unavailable),
        (Reason::Overloaded, Code::ResourceExhausted),
        (Reason::Unknown, Code::Unknown),
        (Reason::Damaged, Code::DataLoss),
        (Reason::NotFound, Code::NotFound),
        (Reason::Unauthenticated, Code::Unauthenticated),
        (Reason::Denied, Code::PermissionDenied),
    ];
    for (reason, code) in table {
        assert_eq!(code_of(reason), code, "{reason:?}");
    }
}

#[test]
fn only_certain_reasons_count_as_not_applied() {
    let uncertain: Vec<Reason> = reasons().into_iter().filter(|reason| !reason.is_not_applied()).collect();
    assert_eq!(uncertain, [Reason::Unspecified, Reason::Forgotten, Reason::Unknown, Reason::Damaged]);
}

#[test]
fn every_refusal_round_trips_with_its_fields() {
    for refusal in refusals() {
        let status = Status::from(Failure::from(refusal.clone()));
        let failure = Failure::from_status(&status).unwrap();
        assert_eq!(failure.refusal(), Some(refusal.clone()), "{failure:?}");
        assert_eq!(failure.reason().is_not_applied(), refusal != Refusal::Forgotten);
    }
    assert_eq!(Failure::new(Reason::Overloaded, "").refusal(), None);
}

#[test]
fn generic_tools_find_the_standard_details() {
    let failure = Failure::overloaded("writes", Duration::from_millis(1_250));
    let details = Status::from(failure).get_error_details();
    let info = details.error_info().unwrap();
    assert_eq!((info.reason.as_str(), info.domain.as_str()), ("OVERLOADED", "cairn"));
    assert_eq!(details.retry_info().unwrap().retry_delay, Some(Duration::from_millis(1_250)));
}

#[test]
fn leader_hint_round_trips() {
    let hint = Failure::not_leader(Some((NodeId(3), "127.0.0.1:7103".to_owned())));
    let leader = Failure::from_status(&hint.into()).unwrap().leader.unwrap();
    assert_eq!((leader.node_id, leader.client_address.as_str()), (3, "127.0.0.1:7103"));
    assert_eq!(Failure::not_leader(None).reason(), Reason::NoLeader);
}

#[test]
fn foreign_status_is_not_a_failure() {
    assert_eq!(Failure::from_status(&Status::unavailable("connection reset")), None);
    assert_eq!(Failure::from_status(&Status::with_details(Code::Unknown, "", vec![0xff; 40].into())), None);
    let foreign = Failure::new(Reason::Conflict, "x").encode_to_vec();
    assert_eq!(Failure::from_status(&Status::with_details(Code::Aborted, "", foreign.into())), None);
}

/// The status as a client receives it, and the size of its trailers as HTTP/2 counts it.
fn sent(failure: Failure) -> (Status, usize) {
    let response = Status::from(failure).into_http::<()>();
    let size = response.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum();
    (Status::from_header_map(response.headers()).unwrap(), size)
}

fn plain_trailers(failure: Failure) -> [String; 3] {
    let (status, _) = sent(failure);
    [REASON_TRAILER, APPLIED_TRAILER, RETRY_TRAILER].map(|key| status.metadata().get(key).unwrap().to_str().unwrap().to_owned())
}

#[test]
fn the_largest_failure_fits_into_trailers_and_its_details_repeat_the_status() {
    let writer = WriterId::new("ü".repeat(64)).unwrap();
    let largest = Failure {
        retry_after_millis: u64::MAX >> 1,
        leader: Failure::not_leader(Some((NodeId(u64::MAX), format!("{}:65535", "h".repeat(253))))).leader,
        over_limit: Some(Box::new(OverLimit { what: "w".repeat(64), found: u64::MAX, limit: u64::MAX })),
        ..Refusal::Conflict { highest: SequenceNumber::MAX, writer, epoch: WriterEpoch(u64::MAX >> 1) }.into()
    };
    for text in ["a", "ü", "€", "🪨", "%20", " ", "\n", "\0"] {
        let (status, size) = sent(Failure { message: text.repeat(10_000), ..largest.clone() });
        assert!(size < 8 * 1024 - 256, "{text:?}: {size} bytes of trailers leave no room for those of a proxy");
        assert!(status.message().len() > 1_020, "{text:?}");
        let details = pb::Status::decode(status.details()).unwrap();
        assert_eq!((details.code, details.message.as_str()), (status.code().into(), status.message()));
    }
}

#[test]
fn plain_trailers_repeat_the_fields() {
    for failure in reasons().into_iter().map(|reason| Failure::new(reason, "")).chain(refusals().into_iter().map(Failure::from)) {
        let fields = [failure.reason().as_str_name(), failure.applied().as_str_name(), failure.retry().as_str_name()];
        let [reason, applied, retry] = plain_trailers(failure).map(|value| value.to_uppercase());
        assert_eq!([format!("REASON_{reason}"), format!("APPLIED_{applied}"), format!("RETRY_{retry}")], fields);
    }
}

#[test]
fn failure_with_only_a_reason_promises_nothing() {
    let bare = Failure::decode(&[0x08, Reason::Unknown as u8][..]).unwrap();
    assert_eq!((bare.reason(), bare.applied(), bare.retry()), (Reason::Unknown, Applied::Unspecified, Retry::Unspecified));
}

#[test]
fn of_the_refusals_only_too_many_uploads_is_retried() {
    for refusal in refusals() {
        let retry = if refusal == (Refusal::TooMany { what: TooMany::Uploads }) { Retry::Yes } else { Retry::No };
        let failure = Failure::from(refusal);
        assert_eq!((failure.applied(), failure.retry()), (Applied::No, retry), "{failure:?}");
    }
}

/// The name of a code in the gRPC specification, such as `DATA_LOSS`.
fn code_name(code: Code) -> String {
    let with_separator = |letter: char| letter.is_uppercase().then_some('_').into_iter().chain(letter.to_uppercase());
    format!("{code:?}").chars().flat_map(with_separator).skip(1).collect()
}

#[test]
fn table_in_the_manual_matches_the_code() {
    let manual = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../ops/docs/api.md")).unwrap();
    let rows = manual.lines().skip_while(|line| !line.starts_with("| Reason |")).take_while(|line| line.starts_with('|')).skip(2);
    let found: Vec<Vec<&str>> = rows.map(|row| row.split('|').skip(1).take(4).map(str::trim).collect()).collect();
    let row = |reason| {
        let [name, applied, retry] = plain_trailers(Failure::new(reason, ""));
        vec![name, code_name(code_of(reason)), applied, retry]
    };
    let expected: Vec<_> = reasons().into_iter().filter(|reason| *reason != Reason::Unspecified).map(row).collect();
    assert_eq!(found, expected);
}

#[test]
fn codes_in_the_schema_comment_match_the_code() {
    let schema = include_str!("../../proto/cairn/v1/common.proto");
    for reason in reasons().into_iter().filter(|reason| *reason != Reason::Unspecified) {
        let start = format!("// - {}: ", code_name(code_of(reason)));
        let listed = schema.lines().find_map(|line| line.strip_prefix(&start)).unwrap_or_default();
        let mut names = listed.trim_end_matches('.').split(", ");
        assert!(names.any(|name| format!("REASON_{name}") == reason.as_str_name()), "{reason:?} is not in {listed:?}");
    }
}
