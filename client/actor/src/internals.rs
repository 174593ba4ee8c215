//! What Cairn's own crates, macros and tests need from this crate. It is not part of the public API.

pub use crate::tck::cases::case_named;
pub use crate::testing::faulty::interceptor::{Interceptor, intercepted};
