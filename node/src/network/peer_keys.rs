//! Cluster secrets: the file that lists them, and the key pair that each one stands for.
//!
//! A secret yields the same key whether it comes from the file or from `cluster.secret`, in every version, and with either crypto
//! provider: the derivation always uses the ring crate.

use std::num::NonZeroU32;

use ring::{digest, pbkdf2};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;

use crate::runtime::reload::File;
use crate::settings::{Problem, SECRET_CHARACTERS_MIN};

/// PBKDF2 iterations, to slow down guessing of a weak secret. They take about 50 ms per secret.
const ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).expect("not zero");
const SALT: &[u8] = b"cairn peers, version 1";
/// The PKCS #8 prefix of a 32-byte Ed25519 private key (RFC 8410, section 7).
const KEY_HEADER: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
/// A rotation needs two. Many more suggest the wrong file.
const SECRETS_MAX: usize = 8;
const FINGERPRINT_BYTES: usize = 4;

/// The distinct secrets in a file, in order. There is at least one.
pub(super) fn secrets_in(file: &File) -> Result<Vec<&str>, Problem> {
    let mut secrets = Vec::new();
    for (line, number) in file.text()?.lines().zip(1..) {
        // Concatenated files leave byte order marks between lines.
        let line = line.trim_matches(|character: char| character.is_whitespace() || character == '\u{feff}');
        if line.is_empty() || line.starts_with('#') || secrets.contains(&line) {
            continue;
        }
        // Its first line would be a secret that everyone knows.
        if line.starts_with("-----BEGIN") {
            return Err(file.invalid("is a PEM file: write one secret per line, for example with `openssl rand -hex 32`"));
        }
        if line.chars().count() < SECRET_CHARACTERS_MIN {
            return Err(
                file.invalid(format_args!("line {number}: a secret must have at least {SECRET_CHARACTERS_MIN} characters"))
            );
        }
        if secrets.len() == SECRETS_MAX {
            return Err(file.invalid(format_args!("has more than {SECRETS_MAX} secrets: remove the old ones")));
        }
        secrets.push(line);
    }
    if secrets.is_empty() {
        return Err(file.invalid("has no secret: write one per line, for example with `openssl rand -hex 32`"));
    }
    Ok(secrets)
}

/// Derives the key pair from a secret. Its one "certificate" is the raw public key.
pub(super) fn derive_key(secret: &str, provider: &CryptoProvider) -> Result<CertifiedKey, rustls::Error> {
    let mut key = [0; KEY_HEADER.len() + 32];
    let (header, seed) = key.split_at_mut(KEY_HEADER.len());
    header.copy_from_slice(&KEY_HEADER);
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ROUNDS, SALT, secret.as_bytes(), seed);
    let key = provider.key_provider.load_private_key(PrivatePkcs8KeyDer::from(key.to_vec()).into())?;
    let public =
        key.public_key().ok_or_else(|| rustls::Error::General("the crypto provider has no raw public keys".to_owned()))?;
    Ok(CertifiedKey::new(vec![CertificateDer::from(public.as_ref().to_vec())], key))
}

/// A short name for a secret. It is a hash of the public key, so it reveals no more than the peer port does.
pub(super) fn fingerprint(public_key: &CertificateDer<'_>) -> String {
    digest::digest(&digest::SHA256, public_key).as_ref()[..FINGERPRINT_BYTES].iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "the secret until today";
    const NEW: &str = "the secret from today on";

    fn parse(text: &str) -> Result<Vec<String>, String> {
        let file = File { key: "key", path: "secrets".into(), bytes: text.into() };
        secrets_in(&file).map(|secrets| secrets.into_iter().map(str::to_owned).collect()).map_err(|problem| problem.reason)
    }

    #[test]
    fn file_is_read_as_editors_save_it() {
        for text in [
            format!("{NEW}\n{OLD}"),
            format!("\u{feff}{NEW}\r\n\u{feff}{OLD}\r\n"),
            format!("\n# replaced after node 3 was lost\n  {NEW}\t\n \r\n{OLD}\n{NEW}\n\n"),
        ] {
            assert_eq!(parse(&text), Ok(vec![NEW.to_owned(), OLD.to_owned()]), "{text:?}");
        }
    }

    #[test]
    fn invalid_file_is_explained_without_quoting_it() {
        let many: String = (0..9).map(|number| format!("{NEW} {number}\n")).collect();
        for (text, reason) in [
            ("\n# only a comment, however long\n", "has no secret"),
            (&format!("{NEW}\n\ntoday\n"), "line 3: a secret must have at least 16"),
            (&format!("-----BEGIN PRIVATE KEY-----\n{NEW}\n"), "is a PEM file"),
            (&many, "more than 8"),
        ] {
            let problem = parse(text).expect_err(reason);
            assert!(problem.contains(reason) && !problem.contains("today"), "{problem}");
        }
    }

    /// Nodes of different versions must authenticate each other, so key derivation must never change.
    #[test]
    fn key_derivation_is_stable() {
        let key = derive_key(NEW, &cairn_api::crypto_provider().expect("a provider")).expect("a key").cert[0].clone();
        let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "302a300506032b6570032100d0b291d6ed9ea606748164316fe3c7bf2d88ccb331886fd150c80b063160588b");
        assert_eq!(fingerprint(&key), "311c4edf");
    }
}
