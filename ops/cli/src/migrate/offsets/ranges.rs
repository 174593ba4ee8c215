//! Finds the slice ranges with which an R2DBC projection runs.
//!
//! R2DBC reads its offset rows by slice, whatever their key, so a range that has had no event since the ranges were changed has no
//! row with its key. Cairn's offsets are read by key, so every range needs one.

use std::ops::RangeInclusive;

use cairn_machine::SLICES;

/// One of the instances that share a projection's work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// Its projection key.
    pub key: String,
    /// The slices that it may read.
    pub slices: RangeInclusive<u16>,
}

/// Parses `KEY=FIRST-LAST`, or a key that ends with its slices.
///
/// # Errors
/// If the text has no valid range.
pub fn parse_instance(text: &str) -> Result<Instance, String> {
    let (_, slices) = split(text).ok_or("write KEY=FIRST-LAST, with slices from 0 to 1023")?;
    let key = text.strip_suffix(&format!("={}-{}", slices.start(), slices.end())).unwrap_or(text);
    Ok(Instance { key: key.to_owned(), slices })
}

/// Checks instances that the user has named. The conversion deletes the offset rows of all slices, and stores one offset per key.
///
/// # Errors
/// If a slice has no key, or a key has several ranges.
pub(super) fn check_complete(instances: &[Instance]) -> Result<(), String> {
    if let Some(Instance { key, .. }) =
        instances.iter().find(|one| instances.iter().any(|other| other.key == one.key && other != *one))
    {
        return Err(format!("--key gives {key:?} several ranges; pass each key once"));
    }
    let is_covered = |slice: &u16| instances.iter().any(|instance| instance.slices.contains(slice));
    let Some(first) = (0..SLICES).find(|slice| !is_covered(slice)) else { return Ok(()) };
    let last = (first..SLICES).find(is_covered).unwrap_or(SLICES) - 1;
    Err(format!(
        "no --key has the slices {first}-{last}, whose progress would be lost; pass --key KEY=FIRST-LAST for every range"
    ))
}

/// Splits a key such as `carts-0-255` into its start and its slices.
fn split(key: &str) -> Option<(&str, RangeInclusive<u16>)> {
    let (rest, last) = key.rsplit_once('-')?;
    let prefix = rest.trim_end_matches(|character: char| character.is_ascii_digit());
    let (first, last): (u16, u16) = (rest[prefix.len()..].parse().ok()?, last.parse().ok()?);
    (first <= last && last < SLICES && key == format!("{prefix}{first}-{last}")).then_some((prefix, first..=last))
}

/// What the rows with one key tell.
#[derive(Clone, Debug)]
pub(super) struct Key {
    pub name: String,
    /// From the lowest to the highest slice of its rows.
    pub span: RangeInclusive<u16>,
    /// The time of its latest event, in microseconds.
    pub latest: i64,
    /// When it last stored a row, in microseconds.
    pub consumed: i64,
}

impl Key {
    /// The start of its name and the range that the name ends with, if that is one of `sliceRanges` and has all its rows.
    pub(super) fn named_range(&self) -> Option<(&str, RangeInclusive<u16>)> {
        split(&self.name).filter(|(_, range)| {
            let size = range.end() - range.start() + 1;
            let has_rows = range.contains(self.span.start()) && range.contains(self.span.end());
            SLICES.is_multiple_of(size) && range.start().is_multiple_of(size) && has_rows
        })
    }
}

/// Whether no slice lies between the rows of two keys. They are sorted by their first slice.
pub(super) fn are_disjoint(keys: &[Key]) -> bool {
    keys.windows(2).all(|pair| pair[0].span.end() < pair[1].span.start())
}

/// The present instances, or `None` if the keys do not tell. They are sorted by their first slice.
pub(super) fn instances(keys: &[Key]) -> Option<Vec<Instance>> {
    let newest = keys.iter().max_by_key(|key| (key.consumed, key.latest))?;
    // A key such as `carts-1-1` may name something else. It names slices if all keys do, or if it names many.
    if let Some((prefix, range)) = newest.named_range()
        && (range.len() > 2 || keys.iter().all(|key| key.named_range().is_some()))
    {
        let size = range.end() - range.start() + 1;
        let instance = |first: u16| {
            let last = first + size - 1;
            Instance { key: format!("{prefix}{first}-{last}"), slices: first..=last }
        };
        return Some((0..SLICES).step_by(size.into()).map(instance).collect());
    }
    // A key's range lies somewhere between the rows of its neighbors.
    let instance = |(index, key): (usize, &Key)| {
        let first = keys[..index].last().map_or(0, |before| before.span.end() + 1);
        let last = keys.get(index + 1).map_or(SLICES, |after| *after.span.start()) - 1;
        Instance { key: key.name.clone(), slices: first..=last }
    };
    are_disjoint(keys).then(|| keys.iter().enumerate().map(instance).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(keys: &[(&str, u16, u16)]) -> Option<String> {
        let key = |(&(name, first, last), consumed): (&(&str, u16, u16), i64)| Key {
            name: name.to_owned(),
            span: first..=last,
            latest: 0,
            consumed,
        };
        let all = instances(&Vec::from_iter(keys.iter().zip(0..).map(key)))?;
        Some(Vec::from_iter(all.iter().map(|each| format!("{}:{:?}", each.key, each.slices))).join(" "))
    }

    #[test]
    fn newest_key_gives_the_ranges_and_other_keys_must_not_overlap() {
        assert_eq!(found(&[("k2-0-255", 3, 9), ("k2-0-511", 3, 300)]).unwrap(), "k2-0-511:0..=511 k2-512-1023:512..=1023");
        assert_eq!(found(&[("a", 3, 9), ("b-0-511", 600, 700)]).unwrap(), "a:0..=599 b-0-511:10..=1023");
        assert_eq!(found(&[("0", 3, 500), ("1", 300, 900)]), None);
    }

    #[test]
    fn instance_needs_a_range() {
        assert_eq!(parse_instance("a=b=4-7"), Ok(Instance { key: "a=b".to_owned(), slices: 4..=7 }));
        assert_eq!(parse_instance("k-4-7"), Ok(Instance { key: "k-4-7".to_owned(), slices: 4..=7 }));
        assert!(["k", "k=7-4", "k=0-1024", "k=-3"].iter().all(|text| parse_instance(text).is_err()));
    }
}
