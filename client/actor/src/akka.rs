//! The main names of Akka Persistence (classic and typed) and Akka.NET, and their counterparts in this crate.
//!
//! The documentation of each item gives its other Akka names. See the [`book`](crate::book) for usage and guarantees.
//!
#![doc = include_str!("akka.md")]
