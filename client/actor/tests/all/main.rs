//! The tests of persistent actors, in one program: each further one would compile and link whole nodes anew. Those beside this folder
//! need a process to themselves.

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/metered.rs"]
mod metered;
#[path = "../../../../node/tests/common/mod.rs"]
mod nodes;
#[path = "../common/told.rs"]
mod told;
#[path = "../common/valves.rs"]
mod valves;

mod akka_table;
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
mod not_coming_back;
mod persisting;
mod query;
mod query_cluster;
mod query_pull;
mod readme;
mod recovering;
mod saving;
mod signals;
mod stopping;
mod tck_catches;
mod tck_catches_queries;
mod tck_cluster;
mod timers;
