//! The settings for moving a cluster to new addresses.

use serde::{Deserialize, Deserializer, Serialize};

/// Where to find members that have moved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AddressSettings {
    /// The members' current peer addresses, as a list or separated by commas. A member that has left its recorded address is
    /// dialed at the one where it responds. Needed only after a majority has moved, until `cairn cluster set-address` has recorded
    /// the new addresses. Default: empty.
    #[serde(deserialize_with = "list")]
    pub overrides: Vec<String>,
}

fn list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "must be a list of addresses, or addresses separated by commas")]
    enum List {
        Items(Vec<String>),
        Text(String),
    }
    Ok(match List::deserialize(deserializer)? {
        List::Items(items) => items,
        List::Text(text) => text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect(),
    })
}
