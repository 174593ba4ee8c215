//! The tests of short worlds and of the command, in one program: each further one would compile and link whole nodes anew. What stands
//! beside this folder says why.

mod commands;
mod durable_state;
mod proving;
mod readme;

// The test that the book of persistent actors shows. It looks for the account of the first chapter at the root.
#[expect(dead_code, reason = "the test asks for less than the account can do")]
#[path = "../../../client/actor/src/book/account.rs"]
mod account;
#[path = "../../../client/actor/src/book/partition.rs"]
mod partition;
