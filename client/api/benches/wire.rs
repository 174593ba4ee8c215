//! Wire benchmarks: decoding and validating requests, and converting and encoding responses.
//!
//! Each request is a pipeline message with one write of one atomic write. The services' codec is only reachable through a stream,
//! so `receive` includes gRPC framing. A message of 10,000 events is large enough to trigger the codec's size estimate before
//! decoding. Byte throughput refers to the protobuf message.

#[path = "../../../storage/machine/benches/sample/mod.rs"]
mod sample;

use std::hint::black_box;

use bytes::{BufMut, Bytes, BytesMut};
use cairn_api::reply::write_response;
use cairn_api::v1::{self, pipeline_request, pipeline_response};
use cairn_api::wire::bounded_codec::{CountingCodec, ServiceMessage};
use cairn_machine::{
    AtomicWrite, JournalId, Position, ReplaySink, SequenceNumber, StoredEvent, StoredWrite, Timestamp, Write, WriteOutcome,
    WriterEpoch, Written,
};
use criterion::{BatchSize, BenchmarkId, Criterion, criterion_group, criterion_main};
use futures::FutureExt;
use http_body_util::Full;
use prost::Message;
use tonic::Streaming;
use tonic::codec::Codec;

use sample::{events, persistence_id, throughput, writer};

/// A request with one atomic write of `count` events.
fn write_request(count: u64) -> v1::WriteRequest {
    v1::WriteRequest {
        persistence_id: persistence_id(1).as_str().to_owned(),
        writer_id: writer().as_str().to_owned(),
        epoch: Some(1),
        after: Some(0),
        atomic_writes: vec![v1::AtomicWrite { events: events(1..count + 1).into_iter().map(v1::Event::from).collect() }],
    }
}

fn message(count: u64) -> Bytes {
    let kind = Some(pipeline_request::request::Kind::Write(write_request(count).into()));
    let request = v1::PipelineRequest { requests: vec![pipeline_request::Request { request_id: 1, kind }] };
    request.encode_to_vec().into()
}

/// Prepends the gRPC frame header: the compression flag and the length.
fn framed(message: &Bytes) -> Bytes {
    let mut frame = BytesMut::with_capacity(5 + message.len());
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).expect("far below 4 GiB"));
    frame.put_slice(message);
    frame.freeze()
}

fn receive(frame: &Bytes) -> v1::PipelineRequest {
    let decoder = CountingCodec::<v1::PipelineResponse, v1::PipelineRequest>::default().decoder();
    let mut stream = Streaming::new_request(decoder, Full::new(frame.clone()), None, Some(cairn_api::MESSAGE_BYTES_MAX));
    let message = stream.message().now_or_never().expect("the body is already buffered");
    message.expect("encoded just now").expect("one message")
}

fn decoding(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("request");
    for count in [1, 100, 10_000] {
        let message = message(count);
        let frame = framed(&message);
        let decode = |message: &Bytes| v1::PipelineRequest::take(message.clone()).expect("encoded just now");
        assert_eq!(receive(&frame), decode(&message), "both decoders agree");
        group.throughput(throughput(count, message.len()));
        group.bench_function(BenchmarkId::new("decode", count), |bencher| bencher.iter(|| decode(black_box(&message))));
        group.bench_function(BenchmarkId::new("receive", count), |bencher| bencher.iter(|| receive(black_box(&frame))));
    }
    group.finish();
}

/// Wire type to state machine command: validation, and encoding the atomic write.
fn converting(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("request");
    for count in [1, 100] {
        let request = v1::PipelinedWrite::from(write_request(count));
        let convert = |request: v1::PipelinedWrite| Write::try_from(request).expect("within the limits");
        let expected = AtomicWrite::new(&events(1..count + 1)).expect("within the limits");
        let write = convert(request.clone());
        assert_eq!(write.atomic_writes[..], [expected]);
        assert_eq!((write.epoch, write.after), (Some(WriterEpoch(1)), Some(SequenceNumber(0))));
        group.throughput(throughput(count, message(count).len()));
        group.bench_function(BenchmarkId::new("to_rules", count), |bencher| {
            bencher.iter_batched(|| request.clone(), convert, BatchSize::SmallInput);
        });
    }
    group.finish();
}

/// State machine reply to wire type: one message with the responses to `count` writes of one atomic write each.
fn responding(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("response");
    for count in [1, 100] {
        let stored = |number: u64| WriteOutcome::Stored {
            previous: SequenceNumber(number - 1),
            position: Position(1_000_000 + number),
            timestamp: Timestamp(1_767_225_600_000_000),
        };
        let reply = |number| Written { highest: SequenceNumber(number), check: None, outcomes: [stored(number)].into() };
        let replies: Vec<Written> = (1..=count).map(reply).collect();
        let to_wire = |replies: Vec<Written>| {
            let responses = replies.into_iter().zip(0..).map(|(reply, request_id)| {
                let response = write_response(reply).expect("the write was stored");
                let kind = Some(pipeline_response::response::Kind::Write(response));
                pipeline_response::Response { request_id, kind }
            });
            v1::PipelineResponse { responses: responses.collect() }
        };
        let response = to_wire(replies.clone());
        assert_eq!(response.responses.len(), replies.len(), "one response per reply");
        group.throughput(throughput(count, response.encoded_len()));
        group.bench_function(BenchmarkId::new("from_rules", count), |bencher| {
            bencher.iter_batched(|| replies.clone(), to_wire, BatchSize::SmallInput);
        });
        let encode = |response: &v1::PipelineResponse| {
            let mut wire = BytesMut::with_capacity(response.wire_len());
            response.put(&mut wire);
            wire.freeze()
        };
        let wire = encode(&response);
        let decode = || v1::PipelineResponse::take(black_box(wire.clone())).expect("encoded just now");
        assert_eq!(decode(), response, "the response round-trips");
        group.bench_function(BenchmarkId::new("encode", count), |bencher| bencher.iter(|| encode(black_box(&response))));
        group.bench_function(BenchmarkId::new("decode", count), |bencher| bencher.iter(decode));
    }
    group.finish();
}

fn from_wire(wire: Bytes) -> Vec<StoredEvent> {
    v1::ReplayResponse::decode(wire).expect("valid protobuf").events.decode().expect("valid events")
}

/// A replay page of 100 events as raw writes, which clients request by default: 100 writes of one event, or one write of 100.
fn replaying_whole_writes(criterion: &mut Criterion) {
    const EVENTS: u64 = 100;
    let mut group = criterion.benchmark_group("replay_page_of_whole_writes");
    for count in [1, EVENTS] {
        let stored = |first: u64| StoredWrite {
            journal: JournalId(1),
            previous: SequenceNumber(first - 1),
            first: SequenceNumber(first),
            last: SequenceNumber(first + count - 1),
            count: count as u32,
            position: Position(1_000_000 + first),
            timestamp: Timestamp(1_767_225_600_000_000),
            writer: writer(),
            body: AtomicWrite::new(&events(first..first + count)).expect("within the limits").body().clone(),
        };
        let writes: Vec<StoredWrite> = (1..=EVENTS).step_by(count as usize).map(stored).collect();
        let to_wire = || {
            let mut events = v1::EncodedEvents::expecting_raw_writes(EVENTS as usize);
            assert!(writes.iter().all(|write| events.put_raw_write(write)), "every raw write is accepted");
            v1::ReplayResponse { events, ..Default::default() }
        };
        let wire = Bytes::from(to_wire().encode_to_vec());
        assert!(
            from_wire(wire.clone()).into_iter().map(|stored| stored.event).eq(events(1..EVENTS + 1)),
            "the events round-trip"
        );
        group.throughput(throughput(EVENTS, wire.len()));
        group.bench_function(BenchmarkId::new("from_rules", count), |bencher| bencher.iter(to_wire));
        group.bench_function(BenchmarkId::new("to_rules", count), |bencher| bencher.iter(|| from_wire(black_box(wire.clone()))));
    }
    group.finish();
}

/// A replay page encoded event by event.
fn replaying(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("replay_page");
    for count in [1, 100] {
        let stored = events(1..count + 1).into_iter().map(|event| StoredEvent {
            position: Position(1_000_000 + event.sequence_number.0),
            timestamp: Timestamp(1_767_225_600_000_000),
            writer: writer(),
            write_first: event.sequence_number,
            deleted: false,
            repair: cairn_machine::RepairMarks::default(),
            event,
        });
        let stored: Vec<StoredEvent> = stored.collect();
        let to_wire =
            |events: Vec<StoredEvent>| v1::ReplayResponse { events: events.into_iter().collect(), ..Default::default() };
        let page = to_wire(stored.clone());
        let wire = Bytes::from(page.encode_to_vec());
        let back = from_wire(wire.clone());
        assert_eq!(back, stored, "the page round-trips");
        group.throughput(throughput(count, page.encoded_len()));
        group.bench_function(BenchmarkId::new("from_rules", count), |bencher| {
            bencher.iter_batched(|| stored.clone(), to_wire, BatchSize::SmallInput);
        });
        group.bench_function(BenchmarkId::new("encode", count), |bencher| bencher.iter(|| black_box(&page).encode_to_vec()));
        group.bench_function(BenchmarkId::new("to_rules", count), |bencher| bencher.iter(|| from_wire(black_box(wire.clone()))));
    }
    group.finish();
}

criterion_group!(benches, decoding, converting, responding, replaying, replaying_whole_writes);
criterion_main!(benches);
