//! Records panics on a simulation thread, even if they are caught.
//!
//! A supervisor that restarts an actor hides its failed assertion, and tokio reports a task's panic without its message.
//!
//! Invariant: the previous panic hook is still called.

use std::cell::RefCell;
use std::panic;
use std::sync::Once;

thread_local! {
    /// The first panic since the last `take_first`.
    static FIRST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs the hook that records each thread's first panic.
pub(crate) fn keep() {
    static HOOKED: Once = Once::new();
    HOOKED.call_once(|| {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |what| {
            // Thread-local storage is unavailable while a thread exits.
            let _ = FIRST.try_with(|first| _ = first.borrow_mut().get_or_insert_with(|| what.to_string().replace('\n', " ")));
            before(what);
        }));
    });
}

/// Takes the location and message of this thread's first panic since the last call.
pub(crate) fn take_first() -> Option<String> {
    FIRST.take()
}
