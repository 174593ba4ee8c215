//! Tests that codecs round-trip their own payloads and reject all others.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_client::Payload;
use proptest::collection::{btree_map, vec};
use proptest::option;
use proptest::prelude::*;
use serde::{Deserialize, Serialize};

use super::{Cbor, Encoding, Json, Prost, SCRATCH_BYTES, Versioned};
use crate::format::{Codec, Refusal};

/// Covers most of serde's data model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Everything {
    Unit,
    Tuple(i64, u64, bool),
    Struct { text: String, maybe: Option<u32>, list: Vec<i16>, byte: u8 },
    Map(BTreeMap<String, Option<Box<Everything>>>),
    Float(f64),
    Character(char),
}

fn everything() -> impl Strategy<Value = Everything> {
    let leaf = prop_oneof![
        Just(Everything::Unit),
        (any::<i64>(), any::<u64>(), any::<bool>())
            .prop_map(|(signed, unsigned, truth)| Everything::Tuple(signed, unsigned, truth)),
        (".*", option::of(any::<u32>()), vec(any::<i16>(), 0..8), any::<u8>())
            .prop_map(|(text, maybe, list, byte)| Everything::Struct { text, maybe, list, byte }),
        any::<f64>().prop_filter("JSON has only finite numbers", |float| float.is_finite()).prop_map(Everything::Float),
        any::<char>().prop_map(Everything::Character),
    ];
    leaf.prop_recursive(3, 16, 4, |inner| btree_map(".*", option::of(inner.prop_map(Box::new)), 0..4).prop_map(Everything::Map))
}

#[derive(Clone, PartialEq, prost::Message)]
struct Message {
    #[prost(string, tag = "1")]
    text: String,
    #[prost(sint64, optional, tag = "2")]
    number: Option<i64>,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    chunks: Vec<Bytes>,
}

fn message() -> impl Strategy<Value = Message> {
    (".*", option::of(any::<i64>()), vec(vec(any::<u8>(), 0..9).prop_map(Bytes::from), 0..4))
        .prop_map(|(text, number, chunks)| Message { text, number, chunks })
}

proptest! {
    #[test]
    fn cbor_and_json_round_trip(value in everything()) {
        prop_assert_eq!(Cbor.decode(&Cbor.encode(&value).unwrap()), Ok(value.clone()));
        prop_assert_eq!(Json.decode(&Json.encode(&value).unwrap()), Ok(value.clone()));
        let named = Versioned::new("everything", Cbor);
        prop_assert_eq!(named.decode(&named.encode(&value).unwrap()), Ok(value.clone()));
    }

    #[test]
    fn prost_round_trips(value in message()) {
        prop_assert_eq!(Prost.decode(&Prost.encode(&value).unwrap()), Ok(value.clone()));
    }

    #[test]
    fn arbitrary_bytes_decode_or_fail_cleanly(bytes in vec(any::<u8>(), 0..64)) {
        let payload = |serializer_id| Payload { serializer_id, manifest: String::new(), bytes: bytes.clone().into() };
        // Anything that decodes must round-trip.
        if let Ok(value) = Codec::<Everything>::decode(&Cbor, &payload(Cbor::SERIALIZER_ID)) {
            prop_assert!(Codec::<Everything>::decode(&Cbor, &Cbor.encode(&value).unwrap()).is_ok());
        }
        if let Ok(value) = Codec::<Everything>::decode(&Json, &payload(Json::SERIALIZER_ID)) {
            prop_assert_eq!(Codec::<Everything>::decode(&Json, &Json.encode(&value).unwrap()).unwrap(), value);
        }
        if let Ok(value) = Codec::<Message>::decode(&Prost, &payload(Prost::SERIALIZER_ID)) {
            prop_assert_eq!(Codec::<Message>::decode(&Prost, &Prost.encode(&value).unwrap()).unwrap(), value);
        }
    }

    #[test]
    fn truncated_or_extended_cbor_is_an_error(value in everything(), cut in any::<proptest::sample::Index>()) {
        let whole = Cbor.encode(&value).unwrap();
        let shorter = Payload { bytes: whole.bytes.slice(..cut.index(whole.bytes.len())), ..whole.clone() };
        prop_assert!(Codec::<Everything>::decode(&Cbor, &shorter).is_err());
        let longer = Payload { bytes: [&whole.bytes[..], &[0xf6]].concat().into(), ..whole };
        prop_assert!(Codec::<Everything>::decode(&Cbor, &longer).is_err());
    }

    #[test]
    fn all_versions_stay_readable(cents in any::<u32>()) {
        let first = Versioned::new("deposited", Json).encode(&First { cents }).unwrap();
        let second = second().encode(&Second { cents: cents.into(), currency: "CHF".to_owned() }).unwrap();
        let codec = third();
        prop_assert_eq!(codec.decode(&first).unwrap(), Third { amount: format!("{cents} EUR") });
        prop_assert_eq!(codec.decode(&second).unwrap(), Third { amount: format!("{cents} CHF") });
        let third = Third { amount: cents.to_string() };
        prop_assert_eq!(codec.decode(&codec.encode(&third).unwrap()).unwrap(), third);
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct First {
    cents: u32,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Second {
    cents: u64,
    currency: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Third {
    #[prost(string, tag = "1")]
    amount: String,
}

fn second() -> Versioned<Second, Json> {
    Versioned::new("deposited", Json).then(|old: First| Ok(Second { cents: old.cents.into(), currency: "EUR".to_owned() }))
}

fn third() -> Versioned<Third, Prost> {
    second().then_in(Prost, |old| {
        if old.currency.is_empty() {
            return Err("no currency".into());
        }
        Ok(Third { amount: format!("{} {}", old.cents, old.currency) })
    })
}

#[test]
fn payload_carries_manifest_and_serializer_id() {
    let payload = third().encode(&Third { amount: "1 EUR".to_owned() }).unwrap();
    assert_eq!((payload.serializer_id, payload.manifest.as_str()), (4203, "deposited#3"));
    let payload = Cbor.encode(&First { cents: 1 }).unwrap();
    assert_eq!((payload.serializer_id, payload.manifest.as_str()), (4201, ""));
    assert_eq!(&payload.bytes[..], b"\xa1\x65cents\x01", "the stored format must not change");
    let payload = Json.encode(&First { cents: 1 }).unwrap();
    assert_eq!((payload.serializer_id, &payload.bytes[..]), (4202, &b"{\"cents\":1}"[..]));
}

#[test]
fn newer_version_is_rejected_with_its_name() {
    let payload = third().encode(&Third { amount: "1 EUR".to_owned() }).unwrap();
    let refused = second().decode(&payload).unwrap_err();
    assert_eq!(refused.message, "version 3 of deposited is newer than the latest supported version, 2");
    assert_eq!((refused.serializer_id, refused.manifest.as_str()), (4203, "deposited#3"));
}

#[test]
fn payload_of_another_codec_is_rejected() {
    let payload = Json.encode(&7_u32).unwrap();
    let refused = Codec::<u32>::decode(&Cbor, &payload).unwrap_err();
    assert_eq!(refused.message, "serializer id mismatch: this codec reads 4201");
    let named = Versioned::new("number", Json).encode(&7_u32).unwrap();
    assert!(Codec::<u32>::decode(&Json, &named).is_err(), "unexpected manifest");
    assert!(Versioned::<u32, _>::new("other", Json).decode(&named).is_err(), "different type name");
    let other_serializer = Payload { serializer_id: 17, ..named };
    assert!(Versioned::<u32, _>::new("number", Json).decode(&other_serializer).is_err(), "different serializer id");
}

#[test]
fn failed_upcast_is_an_error() {
    let old = second().encode(&Second { cents: 1, currency: String::new() }).unwrap();
    assert_eq!(third().decode(&old).unwrap_err().message, "upcast: no currency");
}

#[test]
fn unrepresentable_value_is_an_encode_error() {
    let non_string_keys = BTreeMap::from([((1_u8, 2_u8), 3_u8)]);
    let refused = Json.encode(&non_string_keys).unwrap_err();
    assert_eq!(refused.serializer_id, Json::SERIALIZER_ID);
    assert_eq!(Cbor.decode(&Cbor.encode(&non_string_keys).unwrap()), Ok(non_string_keys));
}

/// Nested lists.
#[derive(Serialize, Deserialize)]
struct Lists(Vec<Lists>);

/// Nested messages.
#[derive(Clone, PartialEq, prost::Message)]
struct Messages {
    #[prost(message, optional, boxed, tag = "1")]
    inner: Option<Box<Messages>>,
}

/// Returns whether a value encodes, and asserts that it then decodes.
fn is_written<T>(codec: &impl Codec<T>, value: &T) -> bool {
    let Ok(payload) = codec.encode(value) else { return false };
    assert!(codec.decode(&payload).is_ok());
    true
}

#[test]
fn nesting_beyond_decoder_limit_is_rejected() {
    let written = |levels| {
        let lists = (1..levels).fold(Lists(Vec::new()), |inner, _| Lists(vec![inner]));
        let messages = (1..levels).fold(Messages::default(), |inner, _| Messages { inner: Some(Box::new(inner)) });
        [is_written(&Cbor, &lists), is_written(&Json, &lists), is_written(&Prost, &messages)]
    };
    assert_eq!(written(90), [true; 3]);
    (91..300).map(written).for_each(drop);
    assert_eq!(written(300), [false; 3]);
}

/// serde reads it through a buffer that has no 128-bit integers.
#[derive(Serialize, Deserialize)]
#[serde(tag = "phase")]
enum Tagged {
    Open { balance: u128 },
}

#[test]
fn value_that_serde_cannot_read_back_is_rejected() {
    let tagged = Tagged::Open { balance: 1 };
    assert_eq!([is_written(&Cbor, &tagged), is_written(&Json, &tagged)], [false; 2]);
}

#[test]
fn json_rejects_nan() {
    assert!(Json.encode(&f64::NAN).is_err());
    assert_eq!(Cbor.decode(&Cbor.encode(&f64::INFINITY).unwrap()), Ok(f64::INFINITY));
}

#[test]
fn unnamed_and_renamed_payloads_are_readable() {
    let codec = Versioned::new("deposited", Cbor)
        .also_reads("", Json, |old: First| Ok(old))
        .also_reads("paid-in#1", Versioned::new("paid-in", Cbor), |cents: u32| Ok(First { cents }))
        .then(|old: First| Ok(Second { cents: old.cents.into(), currency: "EUR".to_owned() }));
    let unnamed = Json.encode(&First { cents: 5 }).unwrap();
    assert_eq!(codec.decode(&unnamed).unwrap().cents, 5);
    let renamed = Versioned::new("paid-in", Cbor).encode(&6_u32).unwrap();
    assert_eq!(codec.decode(&renamed).unwrap().cents, 6);
    assert_eq!(codec.encode(&Second { cents: 7, currency: String::new() }).unwrap().manifest, "deposited#2");
}

#[test]
fn old_versions_can_be_retired() {
    let codec: Versioned<Second, _> = Versioned::starting_at(2, "deposited", Json);
    let second = second().encode(&Second { cents: 1, currency: "EUR".to_owned() }).unwrap();
    assert_eq!(codec.decode(&second).unwrap(), Second { cents: 1, currency: "EUR".to_owned() });
    let first = Versioned::new("deposited", Json).encode(&First { cents: 1 }).unwrap();
    assert_eq!(codec.decode(&first).unwrap_err().message, "unknown manifest: not a supported version of deposited");
}

/// Field names go through the decoder's scratch buffer.
#[test]
fn cbor_reads_field_names_around_scratch_buffer_size() {
    #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
    struct Known {
        number: u8,
    }
    for length in SCRATCH_BYTES - 20..SCRATCH_BYTES + 20 {
        let fields = BTreeMap::from([("number".to_owned(), 7u8), ("x".repeat(length), 0)]);
        let bytes = Cbor.write(&fields).unwrap();
        assert_eq!(Encoding::<Known>::read(&Cbor, &bytes).unwrap(), Known { number: 7 }, "a name of {length} bytes");
    }
}

#[test]
fn foreign_payload_is_read_only_under_its_serializer_id() {
    let codec = Versioned::new("paid", Cbor).also_reads_foreign(31, "com.example.Paid", Json, |cents: u32| Ok(u64::from(cents)));
    let stored = Payload { serializer_id: 31, manifest: "com.example.Paid".to_owned(), bytes: "5".into() };
    assert_eq!(codec.decode(&stored), Ok(5));
    assert!(codec.decode(&Payload { serializer_id: 33, ..stored }).is_err());
}

#[test]
fn unreadable_flattened_option_decodes_as_none_as_documented() {
    #[derive(Serialize, Deserialize)]
    struct Outer {
        #[serde(flatten)]
        inner: Option<BTreeMap<String, std::net::IpAddr>>,
    }

    let inner = Some(BTreeMap::from([("address".to_owned(), std::net::Ipv4Addr::LOCALHOST.into())]));
    let back: Outer = Cbor.decode(&Cbor.encode(&Outer { inner }).expect("encodes")).expect("decodes");
    assert_eq!(back.inner, None);
}

#[test]
fn error_message_is_bounded_and_has_no_control_characters() {
    #[derive(Debug, serde::Serialize, serde::Deserialize)]
    enum Known {
        Only,
    }
    let stored = Json.encode(&"\n\u{1b}é".repeat(100_000)).unwrap();
    let text = Codec::<Known>::decode(&Json, &stored).unwrap_err().to_string();
    assert!(text.len() < 4_096 && !text.contains(char::is_control), "{text}");
    assert!(text.starts_with("unknown variant") && text.contains("expected `Only`"), "{text}");
}

#[test]
fn value_that_custom_encoding_cannot_decode_is_rejected() {
    /// Writes any `u16`, but reads only values that fit in a `u8`.
    #[derive(Clone)]
    struct Asymmetric;

    impl Encoding<u16> for Asymmetric {
        fn serializer_id(&self) -> i32 {
            5_000
        }

        fn write(&self, value: &u16) -> Result<Bytes, Refusal> {
            Ok(value.to_string().into())
        }

        fn read(&self, bytes: &[u8]) -> Result<u16, Refusal> {
            Ok(str::from_utf8(bytes)?.parse::<u8>()?.into())
        }
    }

    let codec = Versioned::new("number", Asymmetric);
    assert_eq!([255, 256].map(|number| codec.encode(&number).is_ok()), [true, false]);
}
