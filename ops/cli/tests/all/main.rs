//! Integration tests of the binary, in one test program to save compile and link time. `tests/processes` is separate, and its
//! header says why.

#[path = "../support/mod.rs"]
mod support;

mod acceptance;
mod auth;
mod bad_input;
mod client_scenarios;
mod commands;
mod config;
mod console;
mod consumer_states;
mod consumers;
mod contexts;
mod demo;
mod directory_sync;
mod exactly_once;
mod import_export;
mod input;
mod inspecting;
mod layering;
mod leaks;
mod maintenance;
mod membership;
mod migrate;
mod migrate_connection;
mod migrate_generator;
mod migrate_offsets;
mod migrate_property;
mod migrate_source;
mod moved_actors;
mod packaging;
mod reloading;
mod revisions;
mod signals_and_pipes;
mod tls;
