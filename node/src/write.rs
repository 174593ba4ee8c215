//! The write path of one shard: the [`proposer`] on its leader, and [`forwarding`] on every other node.
//! [`dispatch`](crate::core::dispatch) admits commands and chooses between them.

pub(crate) mod forwarding;
pub(crate) mod outcome;
pub(crate) mod proposer;
