//! Short simulations and tests of the command, in one test binary, because each additional binary compiles and links the whole
//! node again. The other test binaries say why they are separate.

mod commands;
mod durable_state;
mod import;
mod proving;
mod readme;

// The test from the persistent actors book. It expects the first chapter's account module at the crate root.
#[expect(dead_code, reason = "the test uses only part of the account")]
#[path = "../../../client/actor/src/book/account.rs"]
mod account;
#[path = "../../../client/actor/src/book/partition.rs"]
mod partition;
