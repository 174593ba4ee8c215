//! Whole-node tests in a single binary, because each binary compiles and links Raft, storage and gRPC again. The tests next to
//! this directory need their own process.

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/raw_http2.rs"]
mod raw_http2;

mod access;
mod addresses;
mod backup;
mod bad_input;
mod candidates;
mod clocks;
mod console;
mod costly_writes;
mod discovery;
mod divergence;
mod embedding;
mod follows;
mod forwarding;
mod grpc_conventions;
mod inline_reads;
mod interrupted_changes;
mod introspection;
mod membership;
mod memory_budget;
mod message_size;
mod one_address;
mod operating;
mod other_cluster;
mod pipeline;
mod probes;
mod purge;
mod read;
mod restore;
mod save_snapshot;
mod serving;
mod shutdown;
mod slow_links;
mod streams;
mod stress;
mod subscribe;
mod tls;
mod waiting_reads;
