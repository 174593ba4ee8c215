//! The tests of whole nodes, in one program: each further one would compile and link consensus, tables and gRPC anew. Those beside this
//! folder need a process to themselves.

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/stranger.rs"]
mod stranger;

mod addresses;
mod bad_input;
mod embedding;
mod ending;
mod follows;
mod hello;
mod looking_in;
mod membership;
mod operating;
mod other_cluster;
mod pipeline;
mod serving;
mod short_reads;
mod slow_links;
mod streams;
mod stress;
mod unfinished_changes;
mod unsound;
mod waiting_reads;
