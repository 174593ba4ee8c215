//! Access control for the client port, `/metrics` and the console, from the file that `auth.file` names.
//!
//! The `layer` authenticates each call from its headers and applies its method's rule, before any of its body is read, and
//! `recheck` repeats that once the request has arrived. A handler then checks the persistence id with its [`Caller`]. The node
//! that receives a call authorizes it; a leader trusts what is forwarded to it, because the peer port requires the cluster secret.
//!
//! Invariants
//! - Every call and every pipelined request is authorized before admission. A method without a rule is denied.
//! - No response shows the id or the data of a journal outside the caller's grants. Positions and counts are not secret.
//! - Every check uses the current policy, and a stream ends once that no longer allows it.
//! - No token is stored or logged.

mod caller;
mod console_key;
mod gate;
mod layer;
mod policy;
mod prefixes;
mod recheck;
mod rules;

pub(crate) use cairn_api::group::HIDDEN_ID;
pub(crate) use caller::{Caller, Grants, Visible};
pub use console_key::CONSOLE_KEY_FILE;
pub(crate) use console_key::ConsoleKey;
pub(crate) use gate::{Gate, check_file, is_open_to_anyone};
pub(crate) use layer::AccessLayer;
pub use policy::token_hash;
pub(crate) use policy::{Access, sha256_hex};
pub(crate) use recheck::Rechecked;
