//! A lookup table from the names in Akka Persistence (classic and typed), Akka.NET and their plugins to the names in this crate.
//!
//! See the [`book`](crate::book) for usage and guarantees.
//!
#![doc = include_str!("akka.md")]
