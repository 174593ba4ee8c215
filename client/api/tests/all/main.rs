//! Tests of the wire schema and its conversions. They share one binary because each additional one would link gRPC again.

mod conversions;
mod failures;
mod limits;
mod raw_write;
mod stored_event;
mod unusual_encodings;
