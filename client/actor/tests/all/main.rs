//! The actor integration tests, in one binary because each additional binary compiles and links the whole node again. The tests
//! outside this directory need their own process.

#[path = "../common/mod.rs"]
mod common;

mod bounds;
mod chaos;
mod delivering;
mod durable_state;
mod entities;
mod failing;
mod faulty;
mod formats;
mod given;
mod guarded;
mod metered;
mod no_restart;
mod persisting;
mod query;
mod query_cluster;
mod query_pull;
mod readme;
mod recovering;
mod saving;
mod signals;
mod stopping;
mod tck_cluster;
mod tck_embedded;
mod tck_memory;
mod tck_mutations;
mod tck_query_mutations;
mod tck_support;
mod timers;
mod valves;
