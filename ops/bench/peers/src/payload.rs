//! Seeded payloads. Each event has its own, because compression would erase one that repeats.
//!
//! Invariant: a payload depends only on its journal and sequence number, so every system and every run stores the same bytes.

use std::io::Write;

use bytes::Bytes;
use fastrand::Rng;
use uuid::Uuid;

use crate::shape::hash_of;

/// The mean size of a JSON payload, in bytes.
pub(crate) const JSON_BYTES: usize = 250;

const MATERIALS: [&str; 8] = ["Steel", "Cotton", "Oak", "Ceramic", "Leather", "Bamboo", "Glass", "Wool"];
const PRODUCTS: [&str; 8] = ["Kettle", "Backpack", "Desk Lamp", "Chair", "Notebook", "Blanket", "Bottle", "Shelf"];
const CURRENCIES: [&str; 4] = ["EUR", "USD", "GBP", "CHF"];
const CHANNELS: [&str; 4] = ["web", "ios", "android", "partner-api"];

/// What a workload's payloads contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// A shop's event of about 250 bytes: repeated field names around ids, words and numbers that vary.
    Json,
    /// This many incompressible bytes.
    Random(usize),
}

impl Content {
    /// The mean size of a payload, in bytes.
    #[must_use]
    pub fn bytes(self) -> usize {
        match self {
            Self::Json => JSON_BYTES,
            Self::Random(bytes) => bytes,
        }
    }

    /// The payload of the event of `journal` with this sequence number.
    #[must_use]
    pub fn payload(self, journal: &str, number: u64) -> Bytes {
        let mut rng = Rng::with_seed(hash_of((journal, number)));
        match self {
            Self::Json => json(&mut rng),
            Self::Random(bytes) => {
                let mut payload = vec![0; bytes];
                rng.fill(&mut payload);
                payload.into()
            }
        }
    }
}

/// Formats the text directly, because the client shares its cores with the servers.
fn json(rng: &mut Rng) -> Bytes {
    let [material, product, currency, channel] =
        [&MATERIALS[..], &PRODUCTS, &CURRENCIES, &CHANNELS].map(|words| words[rng.usize(..words.len())]);
    let request = Uuid::from_u128(rng.u128(..));
    let [item, customer, quantity, cents] = [100_000..1_000_000, 1..5_000_000, 1..10, 99..50_000].map(|range| rng.u32(range));
    let [hour, minute, second, milli] = [24, 60, 60, 1_000].map(|end| rng.u32(..end));
    let mut text = Vec::with_capacity(JSON_BYTES + 32);
    write!(
        text,
        "{{\"requestId\":\"{request}\",\"customerId\":\"customer-{customer}\",\"itemId\":\"SKU-{item}\",\
         \"name\":\"{material} {product}\",\"quantity\":{quantity},\
         \"unitPrice\":{{\"cents\":{cents},\"currency\":\"{currency}\"}},\
         \"channel\":\"{channel}\",\"occurredAt\":\"2026-03-14T{hour:02}:{minute:02}:{second:02}.{milli:03}Z\"}}"
    )
    .expect("a vector accepts every write");
    text.into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn payloads(content: Content) -> Vec<Bytes> {
        (0..250).flat_map(|journal| (1..=4).map(move |number| content.payload(&format!("cart-{journal}"), number))).collect()
    }

    #[test]
    fn each_event_has_its_own_reproducible_payload() {
        for content in [Content::Json, Content::Random(4096)] {
            assert_eq!(payloads(content), payloads(content));
            assert_eq!(BTreeSet::from_iter(payloads(content)).len(), 1_000);
        }
    }

    #[test]
    fn json_is_valid_and_has_the_stated_mean_size() {
        let payloads = payloads(Content::Json);
        for payload in &payloads {
            assert!(serde_json::from_slice::<serde_json::Value>(payload).expect("valid JSON").is_object());
        }
        let mean = payloads.iter().map(Bytes::len).sum::<usize>() / payloads.len();
        assert!(mean.abs_diff(JSON_BYTES) <= 5, "{mean} B");
    }

    #[test]
    fn random_payloads_share_no_word() {
        let payloads = payloads(Content::Random(64));
        let words: BTreeSet<_> = payloads.iter().flat_map(|payload| payload.chunks(8)).collect();
        assert_eq!(words.len(), 8 * payloads.len());
    }
}
