//! The tests of the client against the real rules in memory, in one program: each further one would compile and link gRPC anew.

mod assuming;
mod cluster;
mod common;
mod deadlines;
mod far;
mod hanging;
mod overtaken;
mod reading;
mod recovering;
mod refused;
mod resuming;
mod short_reads;
mod snapshots;
mod waiting;
mod writing;
