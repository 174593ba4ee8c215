//! What was done to an event after it was written, and the commands that undo it.

use cairn_machine::{PersistenceId, StoredEvent};

use crate::access::sha256_hex;

pub(super) struct Note {
    pub label: &'static str,
    pub text: &'static str,
    /// For a POSIX shell. Empty if it would need content that the visitor may not read.
    pub command: String,
}

pub(super) fn of(id: &PersistenceId, stored: &StoredEvent) -> Vec<Note> {
    let (number, mut notes) = (stored.event.sequence_number, Vec::new());
    let command = |verb_and_flags: &str| format!("cairn journal {verb_and_flags} {}", argument(id.as_str()));
    if stored.deleted {
        let text = "Readers do not get this event, but it is still stored. This restores it and the deleted events after it:";
        notes.push(Note { label: "Deleted", text, command: command(&format!("undelete --from {number}")) });
    }
    if stored.repair.skipped {
        let text = "An operator has hidden this event from all readers. It is still stored, and this brings it back:";
        notes.push(Note { label: "Skipped", text, command: format!("{} {number}", command("skip --undo")) });
    }
    if stored.repair.replaced && stored.repair.withheld {
        notes.push(Note { label: "Replaced", text: "An operator has changed its content.", command: String::new() });
    } else if stored.repair.replaced {
        let text = "An operator has changed its content. Unless a purge has erased the original, this puts its payload back:";
        let (file, sha256) = (format!("--file original-{number}.bin"), sha256_hex(&stored.event.payload.bytes));
        let save = command(&format!("show --original {file}"));
        let restore = command(&format!("replace {file} --expect-sha256 {sha256}"));
        notes.push(Note { label: "Replaced", text, command: format!("{save} {number} &&\n{restore} {number}") });
    }
    notes
}

/// The first positional argument of a command, which neither the shell nor the command may interpret.
fn argument(text: &str) -> String {
    format!("{}'{}'", if text.starts_with('-') { "-- " } else { "" }, text.replace('\'', r"'\''"))
}
