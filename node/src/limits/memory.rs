//! The memory budget: one bound on the request and response buffers of all client calls.
//!
//! The budget has three fixed shares, so that readers never starve writers, nor the reverse:
//! - A quarter for requests that are being [received](request). A request that does not fit fails with `OVERLOADED`.
//! - A quarter for commands that await their response, which [admission control](crate::limits::admission) enforces.
//! - Half for [responses](response) that are being read or await sending. Readers wait their turn for it.
//!
//! Invariants
//! - A page is charged before it is read, at the largest size that it can have, and afterwards at its real size until it has
//!   been written to the socket.
//! - One connection cannot take a whole share.
//! - While memory is short, a connection that has stopped reading its responses is closed. Nothing else frees what HTTP/2 has
//!   queued.

mod budget;
mod connection;
mod layer;
mod pool;
mod request;
mod response;

pub(crate) use budget::{Account, Budget, Charge, Reservation};
pub(crate) use connection::{ConnectionInfo, MeteredConnection, Remote};
pub(crate) use layer::{BudgetLayer, account_of, framed_response, requests_of};
pub(crate) use request::Requests;
pub(crate) use response::{Frames, ResponseStream};
