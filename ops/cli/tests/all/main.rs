//! The tests of the binary and its commands, in one program: each further one would compile and link what is below it anew. What stands
//! beside this folder says why.

#[path = "../support/mod.rs"]
mod support;

mod acceptance;
mod commands;
mod config;
mod demo;
mod layering;
mod membership;
mod moved_actors;
mod surroundings;
mod synced_names;
