//! Connects to PostgreSQL with libpq's settings. The driver ignores those that it does not know, so each is applied here or refused.

use std::env;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use sqlx::{ConnectOptions, PgConnection, Row, raw_sql};
use tokio::time::timeout;
use url::Url;

use super::tunnel::Tunnel;
use crate::exit::{Exit, ExitError};

const PARAMETERS: &[&str] = &[
    "sslmode",
    "sslrootcert",
    "sslcert",
    "sslkey",
    "host",
    "hostaddr",
    "port",
    "dbname",
    "user",
    "password",
    "application_name",
    "options",
];
/// The variables that choose or restrict a connection in libpq and not in the driver, with the values that make no difference.
const UNSUPPORTED: &[(&str, &[&str])] = &[
    ("PGSERVICE", &[]),
    ("PGCHANNELBINDING", &["disable", "prefer"]),
    ("PGGSSENCMODE", &["disable", "prefer"]),
    ("PGREQUIREAUTH", &[]),
    ("PGREQUIREPEER", &[]),
    ("PGSSLCERTMODE", &["allow"]),
    ("PGSSLCRL", &[]),
    ("PGSSLCRLDIR", &[]),
    ("PGSSLNEGOTIATION", &["postgres"]),
    ("PGSSLSNI", &["1"]),
    ("PGSSLMINPROTOCOLVERSION", &["TLSv1", "TLSv1.1", "TLSv1.2"]),
    ("PGSSLMAXPROTOCOLVERSION", &["TLSv1.3"]),
    ("PGMINPROTOCOLVERSION", &["3.0"]),
    ("PGTARGETSESSIONATTRS", &["any", "primary"]),
];
const POOLER: &str = "a pooler such as PgBouncer needs session pooling and 3 free connections; or connect to PostgreSQL directly";

/// How to reach a database.
pub struct Database {
    options: PgConnectOptions,
    tunnel: Option<Tunnel>,
}

/// Parses a connection URL, and completes it from the environment. The error does not quote it, because it may have a password.
///
/// # Errors
/// If it is invalid, or a setting is not supported.
pub fn parse_url(text: &str) -> Result<Database, ExitError> {
    let invalid = |why: &str| ExitError::input(format!("the URL {why}; write postgres://USER@HOST:PORT/DATABASE?sslmode=MODE"));
    let url = Url::parse(text).map_err(|error| invalid(&format!("is invalid ({error})")))?;
    if !matches!(url.scheme(), "postgres" | "postgresql") {
        return Err(invalid("does not start with postgres://"));
    }
    if url.query_pairs().any(|(name, _)| !PARAMETERS.contains(&&*name)) {
        return Err(ExitError::input(format!("the URL has an unknown parameter; use only {}", PARAMETERS.join(", "))));
    }
    check_variables()?;
    let options = PgConnectOptions::from_url(&url).map_err(|error| invalid(&format!("is invalid ({error})")))?;
    // PgBouncer refuses this parameter, and no floating-point number is read.
    let options = options.extra_float_digits(None);
    let setting = |name: &str| {
        let parameter = url.query_pairs().filter(|(key, _)| key == name).last().map(|(_, value)| value.into_owned());
        parameter.or_else(|| variable(&format!("PG{}", name.to_uppercase()))).filter(|value| !value.is_empty())
    };
    let address = setting("hostaddr").and_then(|address| address.parse::<IpAddr>().ok());
    if options.get_socket().is_some() || options.get_host().starts_with('/') {
        return match address {
            Some(_) => Err(ExitError::input("hostaddr needs a host name beside it; put the name into the URL")),
            // libpq uses no TLS on a Unix socket.
            None => Ok(Database { options: options.ssl_mode(PgSslMode::Disable), tunnel: None }),
        };
    }
    let root = setting("sslrootcert");
    let trusts_system = root.as_deref() == Some("system");
    let mode = match setting("sslmode") {
        Some(_) => options.get_ssl_mode(),
        None if variable("PGREQUIRESSL").is_some_and(|value| value.starts_with('1')) => PgSslMode::Require,
        None if trusts_system => PgSslMode::VerifyFull,
        None => PgSslMode::Prefer,
    };
    let root = root.map(PathBuf::from).or_else(|| default_file("root.crt")).filter(|_| !trusts_system);
    let tunnel = match (mode, root) {
        (PgSslMode::VerifyFull, None) if trusts_system => {
            return Ok(Database { options: options.ssl_mode(mode).ssl_root_cert_from_pem(Vec::new()), tunnel: None });
        }
        _ if trusts_system => return Err(ExitError::input("sslrootcert=system needs sslmode=verify-full")),
        (PgSslMode::VerifyCa, None) => {
            let message = "sslmode=verify-ca needs sslrootcert=FILE; to trust the system's authorities, use sslmode=verify-full";
            return Err(ExitError::input(message));
        }
        (PgSslMode::Require | PgSslMode::VerifyCa | PgSslMode::VerifyFull, Some(root)) => {
            if let Some(file) = default_file("root.crl") {
                return Err(ExitError::input(format!("revocation lists are not supported; move {} away", file.display())));
            }
            let identity = [("sslcert", "postgresql.crt"), ("sslkey", "postgresql.key")]
                .map(|(name, file)| setting(name).map(PathBuf::from).or_else(|| default_file(file)));
            Some(Tunnel::new(&options, address, &root, matches!(mode, PgSslMode::VerifyFull), identity)?)
        }
        _ => None,
    };
    Ok(Database { options: options.ssl_mode(mode), tunnel })
}

fn variable(name: &str) -> Option<String> {
    env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}

fn default_file(name: &str) -> Option<PathBuf> {
    env::home_dir().map(|home| home.join(".postgresql").join(name)).filter(|file| file.exists())
}

fn check_variables() -> Result<(), ExitError> {
    for (name, harmless) in UNSUPPORTED {
        if let Some(value) = variable(name).filter(|value| !harmless.contains(&&**value)) {
            let remedy = "unset it, and give the host, the database and sslmode=verify-full in the URL";
            return Err(ExitError::input(format!("{name}={value} is not supported; {remedy}")));
        }
    }
    // The driver would use its default instead.
    fn check<T: std::str::FromStr<Err: std::fmt::Display>>(name: &str) -> Result<(), ExitError> {
        let parsed = variable(name).map(|value| value.parse::<T>()).transpose();
        parsed.map(drop).map_err(|error| ExitError::input(format!("{name}: {error}")))
    }
    check::<PgSslMode>("PGSSLMODE").and(check::<u16>("PGPORT")).and(check::<IpAddr>("PGHOSTADDR"))
}

impl Database {
    /// Opens a connection that has a session of its own.
    ///
    /// # Errors
    /// If that fails or takes longer than `deadline`.
    pub async fn connect(&self, deadline: Duration) -> anyhow::Result<PgConnection> {
        let connecting = async {
            let opening = async {
                match &self.tunnel {
                    Some(tunnel) => tunnel.connect(&self.options).await,
                    None => self.options.connect().await,
                }
            };
            let opened = timeout(deadline, opening).await.unwrap_or_else(|_| Err(std::io::Error::other("no response").into()));
            let mut connection = opened.map_err(explain)?;
            // A pooler accepts a client at once, and holds back its first query until it has a connection to spare.
            process_id(&mut connection, deadline).await.map(|_| connection)
        };
        connecting.await.with_context(|| format!("connect to {}:{}", self.options.get_host(), self.options.get_port()))
    }

    /// Like [`Self::connect`], but refuses a pooler that shares sessions. The driver would leave prepared statements in them.
    ///
    /// # Errors
    /// Also if a second connection cannot be opened.
    pub async fn connect_first(&self, deadline: Duration) -> anyhow::Result<PgConnection> {
        let (mut first, mut second) = (self.connect(deadline).await?, self.connect(deadline).await?);
        let mut ids = [0; 6];
        for (turn, id) in ids.iter_mut().enumerate() {
            // Two in a row reveal a pool that rotates its sessions, and a change of client reveals one that reuses the last.
            *id = process_id(if turn / 2 == 1 { &mut second } else { &mut first }, deadline).await?;
        }
        let (own, other) = (ids[0], ids[2]);
        if own == other || ids != [own, own, other, other, own, own] {
            return Err(ExitError::input(format!("the connections to PostgreSQL share their sessions; {POOLER}")).into());
        }
        Ok(first)
    }
}

async fn process_id(connection: &mut PgConnection, deadline: Duration) -> Result<i32, ExitError> {
    let rows = timeout(deadline, raw_sql("SELECT pg_backend_pid()").fetch_all(connection)).await;
    let rows =
        rows.map_err(|_| ExitError::new(Exit::Unavailable, format!("a query got no response within --deadline; {POOLER}")))?;
    rows.and_then(|rows| rows.first().ok_or(sqlx::Error::RowNotFound)?.try_get(0)).map_err(explain)
}

/// Gives a database error its exit code. A broken pipe would otherwise count as closed output, which is a success.
pub fn explain(error: sqlx::Error) -> ExitError {
    let (exit, message) = match error {
        sqlx::Error::Database(error) => match (&*error.code().unwrap_or_default(), error.message()) {
            (_, message) if message.starts_with("unsupported startup parameter") => (
                Exit::Input,
                format!("{message}; a pooler such as PgBouncer refuses it, so remove it from the URL and PGOPTIONS"),
            ),
            // A prepared statement of another session.
            ("42P05" | "26000", message) => (Exit::Input, format!("{message}; {POOLER}")),
            // PgBouncer reports its own limits as protocol violations.
            ("08P01", message) if message == "query_wait_timeout" || message.starts_with("no more connections") => {
                (Exit::Unavailable, format!("{message}; {POOLER}"))
            }
            // Lost connections, exhausted resources and shutdowns.
            (code, message) if matches!(code.get(..2), Some("08" | "53" | "57")) => (Exit::Unavailable, message.to_owned()),
            (_, message) => (Exit::Input, message.to_owned()),
        },
        sqlx::Error::Io(error) if error.kind() != ErrorKind::InvalidData => (Exit::Unavailable, error.to_string()),
        other => (Exit::Input, other.to_string()),
    };
    ExitError::new(exit, format!("PostgreSQL: {message}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_connection_can_be_retried_and_a_bad_certificate_cannot() {
        let exits = [ErrorKind::BrokenPipe, ErrorKind::UnexpectedEof, ErrorKind::InvalidData]
            .map(|kind| explain(sqlx::Error::Io(kind.into())).exit);
        assert_eq!(exits, [Exit::Unavailable, Exit::Unavailable, Exit::Input]);
    }
}
