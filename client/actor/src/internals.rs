//! What Cairn's own crates, macros and tests need from this crate. It is not part of the public API.

use crate::actor_ref::ActorRef;
pub use crate::tck::cases::case_named;
pub use crate::testing::faulty::interceptor::{Interceptor, intercepted};

/// Like [`ActorRef::stop`], for an actor whose work is no longer needed.
///
/// If the actor has never claimed its journal, its queued commands are dropped. It then cancels a claim that takes longer than
/// 1 s, because a late claim would fence its successor.
pub fn abandon<C>(actor: &ActorRef<C>) {
    // Stop first: blocked senders would refill the mailbox as it is cleared.
    actor.stop();
    if !actor.mailbox.has_claimed() {
        actor.mailbox.clear();
    }
}
