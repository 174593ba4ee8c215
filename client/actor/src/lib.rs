//! Persistent actors on Cairn. An actor's state is built from the events that it persists, and is recovered from them after a
//! crash.
//!
//! Start with the [`book`], which explains how to write persistent actors and what they guarantee.
//!
//! - [`behavior`] defines an actor and has a complete example. [`effect`] lists the actions that its handlers can request.
//! - [`kind`] configures actors, and [`registry`] starts, passivates and restarts them.
//! - [`format`](mod@format), [`codec`] and [`adapter`] serialize events.
//! - [`outbox`] provides at-least-once delivery.
//! - [`view`] and [`query`] are the read side.
//! - [`durable_state`] stores a state without its history.
//! - [`testing`] helps to test actors, and [`tck`] tests store implementations.
//!
//! Items with an Akka counterpart name it in their documentation, and [`akka`] lists the main ones.

#![warn(missing_debug_implementations)]

pub mod actor_ref;
pub mod adapter;
pub mod akka;
pub mod backoff;
pub mod behavior;
pub mod book;
mod cell;
pub mod circuit_breaker;
pub mod codec;
mod common;
pub mod context;
pub mod delivery;
pub mod durable_state;
pub mod effect;
pub mod format;
#[doc(hidden)]
pub mod internals;
pub mod kind;
mod mailbox;
pub mod outbox;
pub mod query;
pub mod recovery;
pub mod registry;
pub mod replay_filter;
mod restart_policy;
pub mod retention;
pub mod setup;
pub mod signal;
mod snapshot_loader;
mod stash;
pub mod store;
mod store_queue;
mod supervisor;
pub mod system;
pub mod tck;
pub mod testing;
mod timers;
pub mod view;
mod write_retry;

pub use actor_ref::{ActorRef, AskError, ReplyTo, StopReason, TellError};
pub use behavior::Behavior;
pub use context::Context;
pub use effect::Effect;
pub use kind::{ActorKind, Supervision};
pub use recovery::Recovery;
pub use registry::Entities;
pub use setup::Setup;
pub use system::{ActorSystem, ManualRecovery};
