//! `cairn certs`: a minimal certificate authority for those who have none.
//!
//! Keys are ECDSA P-256 in unencrypted PKCS #8, which every gRPC library reads. A node's certificate is valid only for servers and
//! a client's only for clients, so neither can pose as the other.

use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use cairn_api::{input, x509};
use cairn_node::internals::{Clock, SystemClock};
use clap::{Args, Subcommand, value_parser};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use serde::Serialize;

use crate::exit::ExitError;
use crate::output::{Format, eprint_line};

/// Footer of `cairn certs --help`.
pub const HELP: &str = "\
Client commands use TLS with an https:// endpoint, or any of these options:
  --tls-ca <FILE>           The CA certificate [env: CAIRN_TLS_CA]
  --tls-cert <FILE>         A client certificate [env: CAIRN_TLS_CERT]
  --tls-key <FILE>          Its key [env: CAIRN_TLS_KEY]
  --tls-server-name <NAME>  The nodes' name [env: CAIRN_TLS_SERVER_NAME]";

/// The file name of the authority, without its extension.
const CA: &str = "ca";
/// A certificate is valid from this long before it was issued, because clocks differ.
const BACKDATING: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
const DAYS_MAX: i64 = 36_500;
/// X.509's limit on a common name.
const NAME_BYTES_MAX: usize = 64;

/// Subcommands of `cairn certs`.
#[derive(Debug, Subcommand)]
pub enum CertsCommand {
    /// Create a certificate authority: ca.crt and ca.key.
    Ca {
        /// The directory for the files.
        #[arg(long, default_value = "certs")]
        dir: PathBuf,
        /// Days until it expires.
        #[arg(long, default_value_t = 3650, value_parser = value_parser!(u32).range(1..=DAYS_MAX))]
        days: u32,
    },
    /// Issue a node's certificate: NAME.crt and NAME.key.
    Node {
        #[command(flatten)]
        issue: IssueArguments,
        /// Every DNS name and IP address that clients connect to, comma-separated.
        #[arg(long, required = true, value_delimiter = ',', value_parser = host)]
        host: Vec<String>,
    },
    /// Issue a client's certificate: NAME.crt and NAME.key.
    #[command(after_help = "NAME is the certificate's DNS name, by which auth.file refers to it.")]
    Client {
        #[command(flatten)]
        issue: IssueArguments,
        /// A further name, such as a SPIFFE id.
        #[arg(long, value_parser = uri)]
        uri: Vec<SanType>,
    },
}

/// What node and client certificates have in common.
#[derive(Debug, Args)]
pub struct IssueArguments {
    /// The name of the certificate and its files.
    #[arg(value_parser = name)]
    name: String,
    /// The directory with ca.crt and ca.key.
    #[arg(long, default_value = "certs")]
    dir: PathBuf,
    /// Days until it expires.
    #[arg(long, default_value_t = 365, value_parser = value_parser!(u32).range(1..=DAYS_MAX))]
    days: u32,
    /// Replace existing files, to renew.
    #[arg(long)]
    force: bool,
}

fn name(text: &str) -> Result<String, String> {
    if text.eq_ignore_ascii_case(CA) {
        return Err("that name is reserved for the certificate authority".to_owned());
    }
    if text.len() > NAME_BYTES_MAX || !x509::is_dns_name(text) {
        return Err(format!("expected a DNS name of at most {NAME_BYTES_MAX} characters, such as orders or node-1.example.com"));
    }
    Ok(text.to_owned())
}

fn host(text: &str) -> Result<String, String> {
    let text = text.trim().trim_start_matches('[').trim_end_matches(']');
    if text.parse::<std::net::IpAddr>().is_ok() || x509::is_dns_name(text.strip_prefix("*.").unwrap_or(text)) {
        return Ok(text.to_owned());
    }
    Err("expected a DNS name or an IP address, without a scheme or a port".to_owned())
}

fn uri(text: &str) -> Result<SanType, String> {
    let is_uri = text.contains(':') && text.bytes().all(|byte| byte.is_ascii_graphic());
    let ascii = text.try_into().ok().filter(|_| is_uri);
    ascii.map(SanType::URI).ok_or_else(|| "expected a URI, such as spiffe://example.com/orders".to_owned())
}

/// The files of a certificate.
#[derive(Serialize)]
struct Issued {
    certificate: PathBuf,
    key: PathBuf,
    expires: String,
}

/// Runs `cairn certs`.
///
/// # Errors
/// If the authority is missing, or the files exist or cannot be written.
pub fn run(command: &CertsCommand, output: Format) -> anyhow::Result<()> {
    let issued = match command {
        CertsCommand::Ca { dir, days } => create_authority(dir, *days)?,
        CertsCommand::Node { issue: arguments, host } => {
            issue(arguments, CertificateParams::new(host.clone())?, ExtendedKeyUsagePurpose::ServerAuth)?
        }
        CertsCommand::Client { issue: arguments, uri } => {
            let mut params = CertificateParams::new([arguments.name.to_ascii_lowercase()])?;
            params.subject_alt_names.extend(uri.iter().cloned());
            issue(arguments, params, ExtendedKeyUsagePurpose::ClientAuth)?
        }
    };
    output.record(&issued)
}

fn create_authority(dir: &Path, days: u32) -> anyhow::Result<Issued> {
    let key = KeyPair::generate()?;
    let mut params = authority_params(&key);
    let expiry = set_validity(&mut params, days);
    std::fs::create_dir_all(dir).map_err(|error| ExitError::input(format!("create {}: {error}", dir.display())))?;
    let (certificate_path, key_path) = paths(dir, CA);
    check_absent([&certificate_path, &key_path], "choose another --dir for a new CA")?;
    write_pair((certificate_path, key_path), &params.self_signed(&key)?.pem(), &key, expiry, false)
}

/// The authority's name comes from its key, so that two authorities differ, and issuing needs no X.509 parser.
fn authority_name(key: &KeyPair) -> String {
    key.public_key_raw().iter().rev().take(6).fold("Cairn CA ".to_owned(), |name, byte| format!("{name}{byte:02x}"))
}

fn authority_params(key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = common_name(&authority_name(key));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Returns the authority in `dir` and its expiry since the Unix epoch.
fn read_authority(dir: &Path) -> Result<(Issuer<'static, KeyPair>, Duration), ExitError> {
    let (certificate_path, key_path) = paths(dir, CA);
    let read = |path: &Path| {
        let unreadable = |error| ExitError::input(format!("read {}: {error}; `cairn certs ca` creates it", path.display()));
        input::read_file(path, input::FILE_BYTES_MAX).and_then(|bytes| input::text(&bytes).map(str::to_owned)).map_err(unreadable)
    };
    let invalid = |path: &Path, reason: &str| ExitError::input(format!("{} {reason}", path.display()));
    let key = KeyPair::from_pem(&read(&key_path)?).map_err(|_| invalid(&key_path, "is not a key from `cairn certs ca`"))?;
    let all = x509::certificates(read(&certificate_path)?.as_bytes()).map_err(|reason| invalid(&certificate_path, &reason))?;
    let name = authority_name(&key);
    let own = all.iter().find(|certificate| memchr::memmem::find(certificate, name.as_bytes()).is_some());
    let other = format!("is not the certificate that `cairn certs ca` created with {}", key_path.display());
    let expiry = Duration::from_secs(own.and_then(x509::expiry).ok_or_else(|| invalid(&certificate_path, &other))?.as_secs());
    if expiry < now() {
        return Err(invalid(&certificate_path, "has expired: create a new CA in another directory"));
    }
    Ok((Issuer::new(authority_params(&key), key), expiry))
}

fn issue(arguments: &IssueArguments, mut params: CertificateParams, purpose: ExtendedKeyUsagePurpose) -> anyhow::Result<Issued> {
    let (authority, authority_expiry) = read_authority(&arguments.dir)?;
    let (certificate_path, key_path) = paths(&arguments.dir, &arguments.name);
    if !arguments.force {
        check_absent([&certificate_path, &key_path], "pass --force to replace it")?;
    }
    let expiry = set_validity(&mut params, arguments.days);
    if expiry > authority_expiry {
        eprint_line(format_args!("cairn: warning: the CA expires first, at {}", date(authority_expiry)));
    }
    params.distinguished_name = common_name(&arguments.name);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![purpose];
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    write_pair((certificate_path, key_path), &params.signed_by(&key, &authority)?.pem(), &key, expiry, arguments.force)
}

fn common_name(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

/// Whole seconds since the Unix epoch.
fn now() -> Duration {
    Duration::from_secs(SystemClock.now().0.unsigned_abs() / 1_000_000)
}

fn date(since_epoch: Duration) -> String {
    humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + since_epoch).to_string()
}

/// Returns the expiry since the Unix epoch.
fn set_validity(params: &mut CertificateParams, days: u32) -> Duration {
    let (epoch, now) = (rcgen::date_time_ymd(1970, 1, 1), now());
    let expiry = now + DAY * days;
    (params.not_before, params.not_after) = (epoch + now.saturating_sub(BACKDATING), epoch + expiry);
    expiry
}

/// The paths of a certificate and its key.
fn paths(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    (dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")))
}

fn check_absent(paths: [&PathBuf; 2], remedy: &str) -> Result<(), ExitError> {
    let existing = paths.into_iter().find(|path| path.symlink_metadata().is_ok());
    existing.map_or(Ok(()), |path| Err(ExitError::input(format!("{} exists; {remedy}", path.display()))))
}

/// Writes both files before it renames either, so that a full disk does not leave a key without its certificate.
fn write_pair(paths: (PathBuf, PathBuf), pem: &str, key: &KeyPair, expiry: Duration, replace: bool) -> anyhow::Result<Issued> {
    let dir = paths.0.parent().expect("the path was joined to a directory");
    let prepare = |text: &str, mode| {
        // Created with mode 0600.
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.as_file().sync_all().map(|()| file)
    };
    let failed = || format!("write to {}", dir.display());
    let (key_file, certificate_file) =
        (prepare(&key.serialize_pem(), 0o600).with_context(failed)?, prepare(pem, 0o644).with_context(failed)?);
    for (file, path) in [(key_file, &paths.1), (certificate_file, &paths.0)] {
        let renamed = if replace { file.persist(path) } else { file.persist_noclobber(path) };
        renamed.with_context(|| format!("write {}", path.display()))?;
    }
    std::fs::File::open(dir).and_then(|dir| dir.sync_all()).with_context(failed)?;
    Ok(Issued { certificate: paths.0, key: paths.1, expires: date(expiry) })
}
