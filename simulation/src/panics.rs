//! Panics on a world's thread, whoever catches them.
//!
//! A supervisor that starts an actor again hides its failed assertion, and tokio tells of a task's panic without its words.
//!
//! Invariant: a panic is told as it was before, too: the hook that was there is called.

use std::cell::RefCell;
use std::panic;
use std::sync::Once;

thread_local! {
    /// The first one since it was last asked for.
    static FIRST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// From now on each thread keeps its first panic.
pub(crate) fn keep() {
    static HOOKED: Once = Once::new();
    HOOKED.call_once(|| {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |what| {
            // A thread that is ending keeps nothing.
            let _ = FIRST.try_with(|first| _ = first.borrow_mut().get_or_insert_with(|| what.to_string().replace('\n', " ")));
            before(what);
        }));
    });
}

/// Where this thread first panicked since the last call, and what it said.
pub(crate) fn take_first() -> Option<String> {
    FIRST.take()
}
