//! The actor integration tests, in one binary because each additional binary compiles and links the whole node again. The tests
//! outside this directory need their own process.

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/metered.rs"]
mod metered;
#[path = "../common/tck_support.rs"]
mod tck_support;
#[path = "../common/valves.rs"]
mod valves;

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
mod tck_mutations;
mod tck_query_mutations;
mod timers;
