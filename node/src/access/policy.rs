//! The access file: principals, their credentials and their grants.
//!
//! An error never quotes a string from the file, which may be a token that was pasted in place of its hash.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use cairn_machine::Command;
use cairn_raft::LogThrottle;
use serde::Deserialize;

use super::prefixes::Prefixes;

const HASH_PREFIX: &str = "sha256:";
const ANONYMOUS: &str = "anonymous";
/// Hex digits of [`Policy::hash`].
const POLICY_HASH_DIGITS: usize = 12;

/// Returns the form in which `auth.file` lists a token: `sha256:` and the hash in hex.
#[must_use]
pub fn token_hash(token: impl AsRef<[u8]>) -> String {
    format!("{HASH_PREFIX}{}", sha256_hex(token.as_ref()))
}

pub(crate) fn sha256_hex(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    let digits = digest.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

/// A grant on a persistence-id prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
    Delete,
    /// Writing events with their original times and writers.
    Import,
}

impl Access {
    pub(super) fn of_command(command: &Command) -> Self {
        match command {
            Command::Write(write) if write.has_origins() => Self::Import,
            Command::SourcedWrite(_) | Command::MarkSource(_) => Self::Import,
            Command::Write(_) | Command::Claim(_) => Self::Write,
            Command::SnapshotChunk(_) | Command::AbortUpload(_) | Command::SaveSnapshot(_) => Self::Write,
            Command::DeleteTo(_) | Command::DeleteSnapshot(_) | Command::DeleteSnapshots(_) => Self::Delete,
            Command::PutRecord(_) | Command::Revise(_) | Command::Audit(_) | Command::FinishUpgrade(_) => {
                unreachable!("no request of a client is converted to it")
            }
        }
    }

    /// Passes each grant that a command needs to `check`.
    pub(crate) fn check_command<E>(command: &Command, check: impl Fn(Self) -> Result<(), E>) -> Result<(), E> {
        if command.as_write().is_some_and(|write| write.marks.is_some()) {
            check(Self::Delete)?;
        }
        check(Self::of_command(command))
    }

    /// A recovery with a writer claims the journal, which fences its current writer.
    pub(crate) fn of_recovery(recover: &cairn_api::Recover) -> Self {
        if recover.writer.is_some() { Self::Write } else { Self::Read }
    }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Delete => "delete",
            Self::Import => "import",
        })
    }
}

/// A grant that is not about single journals. None implies another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Role {
    Monitor,
    Backup,
    Admin,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Monitor => "monitor",
            Self::Backup => "backup",
            Self::Admin => "admin",
        })
    }
}

/// A caller's identity with all its grants, including those of `anonymous`.
#[derive(Debug)]
pub(super) struct Principal {
    pub name: String,
    read: Prefixes,
    write: Prefixes,
    delete: Prefixes,
    import: Prefixes,
    /// Names of consumer groups. One that ends with `*` stands for all that start with the rest.
    consume: Vec<String>,
    roles: Vec<Role>,
    /// Each principal has its own, so that one's denials do not hide another's.
    pub denial_log: LogThrottle,
}

impl Principal {
    fn new(name: &str, entries: &[&Entry]) -> Self {
        let all = |list: fn(&Entry) -> &Vec<String>| entries.iter().flat_map(move |entry| list(entry));
        let writable = || all(|entry| &entry.write).chain(all(|entry| &entry.import));
        Self {
            name: name.to_owned(),
            read: Prefixes::new(all(|entry| &entry.read).chain(writable())),
            write: Prefixes::new(writable()),
            import: Prefixes::new(all(|entry| &entry.import)),
            delete: Prefixes::new(all(|entry| &entry.delete)),
            consume: all(|entry| &entry.consume).cloned().collect(),
            roles: entries.iter().flat_map(|entry| entry.roles.iter().copied()).collect(),
            denial_log: LogThrottle::default(),
        }
    }

    pub(super) fn prefixes(&self, access: Access) -> &Prefixes {
        match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
            Access::Delete => &self.delete,
            Access::Import => &self.import,
        }
    }

    pub(super) fn may_consume(&self, group: &str) -> bool {
        self.consume.iter().any(|granted| granted.strip_suffix('*').map_or(granted == group, |prefix| group.starts_with(prefix)))
    }

    /// The change to the file that grants it these groups too.
    pub(super) fn consume_remedy(&self, groups: &[&str]) -> String {
        let names = toml::Value::from(Vec::from_iter(self.consume.iter().map(String::as_str).chain(groups.iter().copied())));
        let is_bare = self.name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
        let table = match &self.name {
            _ if self.is_anonymous() => ANONYMOUS.to_owned(),
            name if is_bare => format!("principals.{name}"),
            name => format!("principals.{}", toml::Value::from(name.as_str())),
        };
        format!("put `consume = {names}` under `[{table}]`")
    }

    pub(super) fn has_role(&self, role: Role) -> bool {
        self.roles.contains(&role)
    }

    pub(super) fn has_grants(&self) -> bool {
        !(self.read.is_empty() && self.delete.is_empty() && self.roles.is_empty())
    }

    pub(super) fn is_anonymous(&self) -> bool {
        self.name == ANONYMOUS
    }
}

/// One version of the file.
#[derive(Debug)]
pub(super) struct Policy {
    /// By [`token_hash`]. The time of a lookup reveals only something about a hash.
    pub by_token: BTreeMap<String, Arc<Principal>>,
    pub by_certificate: BTreeMap<String, Arc<Principal>>,
    pub anonymous: Option<Arc<Principal>>,
    /// The start of the file's SHA-256.
    pub hash: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    #[serde(default)]
    principals: BTreeMap<String, Entry>,
    anonymous: Option<Entry>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Entry {
    tokens: Vec<String>,
    certificates: Vec<String>,
    read: Vec<String>,
    write: Vec<String>,
    delete: Vec<String>,
    import: Vec<String>,
    consume: Vec<String>,
    roles: Vec<Role>,
}

impl Policy {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let Document { principals, anonymous } = toml::from_str(text).map_err(|error| describe(text, &error))?;
        if let Some(entry) = &anonymous {
            entry.check_prefixes().map_err(|reason| format!("{ANONYMOUS}.{reason}"))?;
            if !entry.tokens.is_empty() || !entry.certificates.is_empty() {
                return Err(format!("{ANONYMOUS}: is for callers without credentials, and cannot have tokens or certificates"));
            }
        }
        let mut policy = Self {
            by_token: BTreeMap::new(),
            by_certificate: BTreeMap::new(),
            anonymous: anonymous.as_ref().map(|entry| Arc::new(Principal::new(ANONYMOUS, &[entry]))),
            hash: sha256_hex(text.as_bytes())[..POLICY_HASH_DIGITS].to_owned(),
        };
        let of_everyone = anonymous.unwrap_or_default();
        for (name, entry) in principals {
            if name == ANONYMOUS {
                return Err(format!("principals.{name}: the name is reserved; grants for everyone go into `[{ANONYMOUS}]`"));
            }
            policy.add(&name, &entry, &of_everyone).map_err(|reason| format!("principals.{name}.{reason}"))?;
        }
        Ok(policy)
    }

    /// For each principal that could join one of these groups with `read` alone, and lacks `consume` for it, the remedy. A group is
    /// given by its name and prefix.
    pub(super) fn missing_consume_grants(&self, groups: &[(&str, &str)]) -> Vec<String> {
        let principals = self.by_token.values().chain(self.by_certificate.values()).chain(&self.anonymous);
        let remedy = |principal: &Arc<Principal>| {
            let is_lost = |(name, prefix): &&(&str, &str)| {
                principal.read.contains(name) && principal.read.contains(prefix) && !principal.may_consume(name)
            };
            let lost = Vec::from_iter(groups.iter().filter(is_lost).map(|(name, _)| *name));
            (!lost.is_empty()).then(|| principal.consume_remedy(&lost))
        };
        BTreeSet::from_iter(principals.filter_map(remedy)).into_iter().collect()
    }

    pub(super) fn refuses_everyone(&self) -> bool {
        self.by_token.is_empty() && self.by_certificate.is_empty() && self.anonymous.is_none()
    }

    fn add(&mut self, name: &str, entry: &Entry, of_everyone: &Entry) -> Result<(), String> {
        entry.check_prefixes()?;
        let principal = Arc::new(Principal::new(name, &[entry, of_everyone]));
        let insert = |map: &mut BTreeMap<String, Arc<Principal>>, key| match map.insert(key, Arc::clone(&principal)) {
            Some(other) if other.name != name => Err(format!("already belongs to principal {:?}", other.name)),
            _ => Ok(()),
        };
        for (index, hash) in entry.tokens.iter().enumerate() {
            let digits = hash.strip_prefix(HASH_PREFIX).unwrap_or_default();
            if digits.len() != 64 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
                return Err(format!(
                    "tokens[{index}]: must be `{HASH_PREFIX}` and 64 hex digits, as `cairn auth token` prints, and not the token itself"
                ));
            }
            insert(&mut self.by_token, hash.to_ascii_lowercase()).map_err(|reason| format!("tokens[{index}]: {reason}"))?;
        }
        for (index, name) in entry.certificates.iter().enumerate() {
            if name.is_empty() || name.contains(['=', ' ']) && !name.contains(':') {
                return Err(format!("certificates[{index}]: must be a DNS name or a URI among the subject alternative names"));
            }
            // DNS names ignore case, and URIs do not.
            let name = if name.contains(':') { name.clone() } else { name.to_ascii_lowercase() };
            insert(&mut self.by_certificate, name).map_err(|reason| format!("certificates[{index}]: {reason}"))?;
        }
        Ok(())
    }
}

impl Entry {
    fn check_prefixes(&self) -> Result<(), String> {
        for (key, prefixes) in [("read", &self.read), ("write", &self.write), ("delete", &self.delete), ("import", &self.import)]
        {
            if let Some(index) = prefixes.iter().position(|prefix| prefix.ends_with('*')) {
                return Err(format!("{key}[{index}]: is a prefix and not a pattern: remove the `*`; \"\" matches every id"));
            }
        }
        if let Some(index) =
            self.consume.iter().position(|name| name.is_empty() || name.strip_suffix('*').unwrap_or(name).contains('*'))
        {
            return Err(format!(
                "consume[{index}]: must be the name of a group, or its start and a `*`; \"*\" matches every group"
            ));
        }
        Ok(())
    }
}

/// The error with its line number, and without the quoted line or value.
fn describe(text: &str, error: &toml::de::Error) -> String {
    let message = error.message();
    let message = match (message.find('"'), message.rfind('"')) {
        (Some(start), Some(end)) if start < end => format!("{}(hidden){}", &message[..start], &message[end + 1..]),
        _ if message.starts_with("unknown variant") => "a role must be `monitor`, `backup` or `admin`".to_owned(),
        _ => message.to_owned(),
    };
    match error.span() {
        Some(span) => format!("line {}: {message}", text.bytes().take(span.start).filter(|byte| *byte == b'\n').count() + 1),
        None => message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_hash_is_sha256_in_hex() {
        assert_eq!(token_hash("abc"), "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }

    #[test]
    fn principal_has_the_grants_of_anonymous_and_write_includes_read() {
        let text = "[anonymous]\nread = ['news|']\nroles = ['monitor']\n\
                    [principals.app]\ncertificates = ['App.Example', 'spiffe://x/App']\nwrite = ['order|']\ndelete = ['old|']";
        let policy = Policy::parse(text).expect("is valid");
        assert_eq!(Vec::from_iter(policy.by_certificate.keys()), ["app.example", "spiffe://x/App"]);
        let app = &policy.by_certificate["app.example"];
        assert_eq!(app.prefixes(Access::Read).as_slice(), ["news|", "order|"]);
        assert_eq!(app.prefixes(Access::Write).as_slice(), ["order|"]);
        assert_eq!(app.prefixes(Access::Delete).as_slice(), ["old|"]);
        assert!(app.has_role(Role::Monitor) && !app.has_role(Role::Admin));
    }

    #[test]
    fn last_credential_and_last_principal_can_be_removed() {
        for text in ["", "# nothing\n", "[principals]", "[principals.app]\ntokens = []\nread = ['']"] {
            let policy = Policy::parse(text).expect("is valid");
            assert!(policy.refuses_everyone());
        }
    }

    #[test]
    fn invalid_file_names_the_place_and_never_quotes_a_token() {
        let hash = token_hash("one");
        let shared = format!("[principals.a]\ntokens = ['{hash}']\n[principals.b]\ntokens = ['{hash}']");
        for (text, expected) in [
            ("[principals.a]\ntokens = ['SECRET']", "principals.a.tokens[0]: must be `sha256:`"),
            ("[principals.a]\ntokens = 'SECRET'", "line 2: invalid type"),
            ("[principals.a]\ntokens = [SECRET]", "line 2: "),
            ("[principals.a]\ntoken = 'SECRET'", "line 2: unknown field `token`"),
            ("[principals]\na = 'SECRET'", "line 2: invalid type"),
            ("SECRET\n", "line 1: "),
            ("[principals.a]\nroles = ['SECRET']", "line 2: a role must be"),
            ("[principals.a]\nread = ['order|*']", "principals.a.read[0]: is a prefix"),
            ("[principals.a]\ncertificates = ['CN=app']", "principals.a.certificates[0]: must be a DNS name"),
            ("[principals.a]\nconsume = ['']", "principals.a.consume[0]: must be the name of a group"),
            ("[principals.a]\nconsume = ['*', 'a*b']", "principals.a.consume[1]"),
            ("[principals.anonymous]", "the name is reserved"),
            ("[anonymous]\ncertificates = ['app']", "cannot have tokens or certificates"),
            (&shared, "principals.b.tokens[0]: already belongs to principal \"a\""),
        ] {
            let error = Policy::parse(text).expect_err(text);
            assert!(error.contains(expected) && !error.contains("SECRET"), "{text}: {error}");
        }
    }
}
