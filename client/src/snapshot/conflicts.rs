//! Going on with a save that is refused, as another one was made at its number since it began.
//!
//! Invariant: a try of it that is stored gets a number above the count of saves that it goes on with. So it is never stored twice.

use cairn_machine::SaveNumber;
use tokio::time::Instant;

use crate::error::Error;
use crate::journal::Journal;
use crate::retry::Retry;

/// What one save keeps from conflict to conflict.
#[derive(Default)]
pub(super) struct Conflicts {
    retry: Option<Retry>,
    /// What was read before the try that is under way.
    read_before: Option<SaveNumber>,
}

impl Conflicts {
    /// The count of saves for the next try, after one with `sent` was refused; none if the cause is another: its id names another save.
    pub(super) async fn saves_to_go_on_with(
        &mut self,
        journal: &Journal,
        sent: SaveNumber,
        may_be_saved: bool,
        deadline: Instant,
    ) -> Result<Option<SaveNumber>, Error> {
        if let Some(saves) = self.read_before.take() {
            return Ok(Some(saves));
        }
        self.retry.get_or_insert_with(|| Retry::new(journal.client().router().random_u64())).pause(deadline).await;
        match journal.saves(deadline).await {
            Ok(saves) if saves == sent => Ok(None),
            // A try without an answer may have been stored just now. Only a refusal after this read shows that it was not.
            Ok(saves) if may_be_saved => {
                self.read_before = Some(saves);
                Ok(Some(sent))
            }
            Err(error) if may_be_saved => Err(Error::Unknown { message: error.to_string() }),
            read => read.map(Some),
        }
    }
}
