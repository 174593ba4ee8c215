//! Test support: [`given`](mod@given) tests a behavior without a store, and [`faulty`] injects faults into a store.

pub mod faulty;
pub mod given;
