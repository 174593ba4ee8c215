//! The settings for moving a cluster to new addresses.

use serde::{Deserialize, Serialize};

/// Where to find members that have moved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AddressSettings {
    /// The members' current peer addresses, as a list or separated by commas. A member that has left its recorded address is
    /// dialed at the one where it responds. Needed only after a majority has moved, until `cairn cluster set-address` has
    /// recorded the new addresses. Default: empty.
    #[serde(deserialize_with = "super::discovery::list_or_comma_separated")]
    pub overrides: Vec<String>,
}
