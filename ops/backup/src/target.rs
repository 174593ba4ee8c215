//! Opens the directory or bucket that a URL names.
//!
//! Invariant: no metadata service is contacted unless [`TargetOptions::instance_credentials`] is set. Left to itself,
//! `object_store` falls back to one.

mod directory;
mod listing;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, Certificate, ClientOptions, ObjectStore, RetryConfig};
use reqwest::Url;

use crate::error::Error;
use crate::objects::ATTEMPTS;
use crate::target::directory::Directory;
use crate::target::listing::FilteringConnector;

const FORMS: &str = "expected a directory, file:///PATH or s3://BUCKET/PREFIX";
/// Ten times a bundle of all public authorities.
const CA_BUNDLE_BYTES_MAX: u64 = 2 << 20;

/// Where an archive is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Target {
    /// A directory. Its file system must support hard links.
    Directory(PathBuf),
    /// A prefix in an S3-compatible bucket.
    S3 {
        /// The bucket's name.
        bucket: String,
        /// The prefix, which may be empty.
        prefix: object_store::path::Path,
    },
}

/// How to open a [`Target`].
#[derive(Clone, derive_more::Debug)]
#[non_exhaustive]
pub struct TargetOptions {
    /// Whether to open it for writing, which creates a directory that does not exist.
    pub create: bool,
    /// The environment variables. Those that start with `AWS_` configure S3.
    #[debug(skip)]
    pub variables: BTreeMap<String, String>,
    /// Whether credentials may come from the metadata service of the instance or container.
    pub instance_credentials: bool,
    /// Roughly how long to retry a request to S3.
    pub deadline: Duration,
}

impl Default for TargetOptions {
    fn default() -> Self {
        Self { create: false, variables: BTreeMap::new(), instance_credentials: false, deadline: Duration::from_secs(30) }
    }
}

impl Target {
    /// Parses a path, a `file://` URL or an `s3://` URL.
    ///
    /// # Errors
    /// [`Error::InvalidTarget`] for anything else.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let invalid = |why: &str| Error::InvalidTarget(format!("{why}; {FORMS}"));
        let (scheme, rest) = text.split_once(':').map_or((String::new(), text), |(scheme, rest)| (scheme.to_lowercase(), rest));
        match (scheme.as_str(), rest.strip_prefix("//")) {
            ("s3", Some(rest)) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                if bucket.is_empty() || !bucket.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)) {
                    return Err(invalid("the bucket name is invalid (the server's address belongs in AWS_ENDPOINT_URL)"));
                }
                let prefix = object_store::path::Path::parse(prefix).map_err(|error| invalid(&error.to_string()))?;
                Ok(Self::S3 { bucket: bucket.to_owned(), prefix })
            }
            ("file", _) if rest.starts_with('/') => {
                let url = Url::parse(text).ok().filter(|url| url.query().is_none() && url.fragment().is_none());
                let path = url.and_then(|url| url.to_file_path().ok());
                path.map(Self::Directory).ok_or_else(|| invalid("a file URL needs an absolute path, with `?` and `#` escaped"))
            }
            // A mistyped URL must not become a local directory.
            ("s3" | "file", _) => Err(invalid("the URL is malformed")),
            (_, Some(_)) => Err(invalid(&format!("{scheme}:// is not supported"))),
            _ if text.trim().is_empty() => Err(invalid("the URL is empty")),
            _ => Ok(Self::Directory(text.into())),
        }
    }

    /// The hashes by which the cluster remembers this location: one of its name, and one of its real path if that differs. They are
    /// the same for a path and its `file://` URL, and do not depend on credentials or on the server's address. Persisted.
    ///
    /// # Errors
    /// [`Error::InvalidTarget`] if the path is relative and the working directory is unknown.
    pub fn digests(&self) -> Result<Vec<u128>, Error> {
        let mut names = match self {
            Self::Directory(path) => {
                let path = std::path::absolute(path).map_err(|error| Error::InvalidTarget(error.to_string()))?;
                vec![path.components().collect::<PathBuf>().into_os_string(), real_path(&path).into_os_string()]
            }
            Self::S3 { .. } => vec![self.to_string().into()],
        };
        names.dedup();
        Ok(names.iter().map(|name| xxhash_rust::xxh3::xxh3_128(name.as_encoded_bytes())).collect())
    }

    /// Returns the store. This sends no request.
    ///
    /// # Errors
    /// - [`Error::InvalidTarget`] if credentials are missing, a variable is invalid or the directory is unusable.
    /// - [`Error::NoArchive`] if the directory does not exist and is not to be created.
    pub fn open(&self, options: &TargetOptions) -> Result<Arc<dyn ObjectStore>, Error> {
        match self {
            Self::Directory(path) => Ok(Arc::new(Directory::open(path, options.create)?)),
            Self::S3 { bucket, prefix } => {
                // reqwest is built without a provider, and uses the process's default. It is an error only to install a second.
                let provider = cairn_api::crypto_provider().map_err(|error| Error::InvalidTarget(error.to_string()))?;
                drop(rustls::crypto::CryptoProvider::install_default(Arc::unwrap_or_clone(provider)));
                let connector = FilteringConnector { depth: prefix.parts().count() };
                let store = s3_builder(options)?.with_bucket_name(bucket).with_http_connector(connector).build();
                let store = store.map_err(|error| Error::InvalidTarget(format!("check the AWS_* variables: {error}")))?;
                Ok(Arc::new(PrefixStore::new(store, prefix.clone())))
            }
        }
    }
}

/// Resolves `..` and symbolic links in an absolute path, also if the directory is missing because its volume is not mounted.
fn real_path(path: &std::path::Path) -> PathBuf {
    /// Linux follows as many.
    const LINKS_MAX: usize = 40;
    let (mut real, mut rest, mut links) = (PathBuf::new(), path.to_owned(), 0);
    while let Some(next) = rest.components().next() {
        let mut after = PathBuf::from_iter(rest.components().skip(1));
        if next == std::path::Component::ParentDir {
            real.pop();
        } else if let Some(target) = real.join(next).read_link().ok().filter(|_| links < LINKS_MAX) {
            (after, links) = (target.join(after), links + 1);
        } else if next != std::path::Component::CurDir {
            real.push(next);
        }
        rest = after;
    }
    real
}

impl fmt::Display for Target {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(out),
            Self::S3 { bucket, prefix } => write!(out, "s3://{bucket}/{prefix}"),
        }
    }
}

/// Trusts the certificate authorities in a PEM file, besides the system's.
fn options_with_ca(path: &str) -> Result<ClientOptions, Error> {
    let invalid = |why: &dyn fmt::Display| Error::InvalidTarget(format!("AWS_CA_BUNDLE {path:?}: {why}"));
    let mut pem = Vec::new();
    File::open(path)
        .and_then(|file| file.take(CA_BUNDLE_BYTES_MAX + 1).read_to_end(&mut pem))
        .map_err(|error| invalid(&error))?;
    match Certificate::from_pem_bundle(&pem) {
        Ok(found) if !found.is_empty() && pem.len() as u64 <= CA_BUNDLE_BYTES_MAX => {
            Ok(found.into_iter().fold(ClientOptions::new(), ClientOptions::with_root_certificate))
        }
        _ => Err(invalid(&"expected PEM certificates, in at most 2 MiB")),
    }
}

fn s3_builder(options: &TargetOptions) -> Result<AmazonS3Builder, Error> {
    let variable = |name: &str| options.variables.get(name).map(|value| value.trim()).filter(|value| !value.is_empty());
    let mut builder = AmazonS3Builder::new();
    if let Some(path) = variable("AWS_CA_BUNDLE") {
        builder = builder.with_client_options(options_with_ca(path)?);
    }
    // Object Lock requires a checksum. The variable is the AWS tools' switch for servers that reject one.
    if !variable("AWS_REQUEST_CHECKSUM_CALCULATION").is_some_and(|value| value.eq_ignore_ascii_case("when_required")) {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    for (name, value) in options.variables.iter().filter(|(name, _)| name.starts_with("AWS_")) {
        let value = value.trim();
        if let (Ok(key), false) = (name.to_lowercase().parse(), value.is_empty()) {
            check_variable(key, value)
                .map_err(|expected| Error::InvalidTarget(format!("{name} is invalid; expected {expected}")))?;
            builder = builder.with_config(key, value);
        }
    }
    let has = |key| builder.get_config_value(&key).is_some();
    let has_credentials =
        (has(Key::AccessKeyId) && has(Key::SecretAccessKey)) || (has(Key::WebIdentityTokenFile) && has(Key::RoleArn));
    if !has_credentials && !options.instance_credentials {
        return Err(Error::InvalidTarget(
            "no S3 credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or pass --instance-credentials to ask the \
             metadata service of this instance or container"
                .to_owned(),
        ));
    }
    // Like the AWS tools, take an `http://` endpoint at its word.
    let endpoint = builder.get_config_value(&Key::S3Endpoint).or_else(|| builder.get_config_value(&Key::Endpoint));
    if endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")) && !options.variables.contains_key("AWS_ALLOW_HTTP") {
        builder = builder.with_allow_http(true);
    }
    let retry_timeout = options.deadline / ATTEMPTS;
    let backoff = BackoffConfig { max_backoff: Duration::from_secs(2), ..BackoffConfig::default() };
    Ok(builder.with_retry(RetryConfig { backoff, retry_timeout, max_retries: 100 }))
}

/// Checks the values that become part of a request, where an invalid one would panic.
fn check_variable(key: Key, value: &str) -> Result<(), &'static str> {
    let is_word = value.chars().all(|c| c.is_ascii_graphic());
    let (is_valid, expected) = match key {
        Key::Endpoint | Key::S3Endpoint => {
            let is_url = Url::parse(value).is_ok_and(|url| {
                // Errors quote the URL.
                matches!(url.scheme(), "http" | "https") && url.password().is_none()
            });
            (is_word && is_url && value.contains("://"), "a URL such as https://s3.example:9000, without a password")
        }
        Key::Region | Key::DefaultRegion => {
            (value.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)), "a name such as eu-west-1")
        }
        Key::AccessKeyId | Key::Token => (is_word, "ASCII text without spaces"),
        _ => return Ok(()),
    };
    if is_valid { Ok(()) } else { Err(expected) }
}
