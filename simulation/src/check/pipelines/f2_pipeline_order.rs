//! F2: the commands of one pipeline and shard reach the log in the order in which they were sent.
//!
//! A command that is delayed on its way to a leader must not be proposed after later ones went to the next leader, even if the
//! first one leads again.

use super::Journal;

pub(super) fn check(journal: &Journal<'_>) -> Result<(), String> {
    match journal.logged.windows(2).find(|pair| pair[0].number > pair[1].number) {
        None => Ok(()),
        Some(pair) => Err(format!(
            "write {} was sent before write {}, but follows it in the log: entry {} after entry {}",
            pair[1].number, pair[0].number, pair[1].index, pair[0].index
        )),
    }
}
