//! One module for each subcommand.

pub(crate) mod audit;
pub(crate) mod auth;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod certs;
pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod consumer;
pub(crate) mod context;
pub(crate) mod demo;
pub(crate) mod dev;
pub(crate) mod journal;
pub(crate) mod manual;
pub(crate) mod migrate;
pub(crate) mod node;
pub(crate) mod restore;
pub(crate) mod snapshot;
