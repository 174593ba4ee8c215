//! Black-box tests of the state machine: admission, golden scripts, a reference model, and persistence semantics.

mod admission;
mod build;
mod contract;
mod describe;
mod golden;
mod model;
mod script;
