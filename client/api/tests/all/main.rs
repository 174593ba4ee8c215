//! The tests of the wire schema and its conversions, in one program: each further one would compile and link gRPC anew.

mod conversions;
mod failures;
mod limits;
mod stored_event;
mod whole_write;
