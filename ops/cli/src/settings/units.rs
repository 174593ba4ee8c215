//! Sizes and durations with units. A key's name gives its unit, so a new key needs no code here.

use figment::value::{Dict, Map, Value};
use figment::{Metadata, Profile, Provider};

use crate::text::values;

/// Converts `text` to the unit of a key whose name has the word `bytes` or `ms`. Returns `None` for other keys, and for a number
/// without a unit.
pub(super) fn convert(key: &str, text: &str) -> Option<Result<u64, String>> {
    let has = |word| key.split(['.', '_']).any(|each| each == word);
    if text.parse::<u64>().is_ok() {
        None
    } else if has("bytes") {
        Some(values::bytes(text.strip_suffix("/s").filter(|_| key.ends_with("_per_second")).unwrap_or(text)))
    } else {
        has("ms").then(|| values::milliseconds(text))
    }
}

/// A layer whose sizes and durations are converted to numbers, and whose format names to lowercase.
/// An invalid one stays text, and is reported with the other problems.
pub(super) struct WithUnits<P>(pub P);

impl<P: Provider> Provider for WithUnits<P> {
    fn metadata(&self) -> Metadata {
        self.0.metadata()
    }

    fn data(&self) -> figment::error::Result<Map<Profile, Dict>> {
        let mut data = self.0.data()?;
        data.values_mut().for_each(convert_all);
        Ok(data)
    }
}

fn convert_all(section: &mut Dict) {
    for (key, value) in section {
        if let Value::Dict(_, inner) = value {
            convert_all(inner);
        } else if let Some(Ok(number)) = value.as_str().and_then(|text| convert(key, text)) {
            *value = number.into();
        } else if let ("format", Value::String(_, name)) = (key.as_str(), value) {
            name.make_ascii_lowercase();
        }
    }
}
