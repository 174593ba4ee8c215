//! What each method requires, as far as its headers can tell. Handlers check persistence ids.

use super::policy::Access::{self, Delete, Import, Read, Write};
use super::policy::{Principal, Role};

/// What a principal needs to call a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Nothing more.
    Principal,
    /// This grant on some prefix.
    Prefix(Access),
    /// Any grant on some prefix.
    AnyPrefix,
    Role(Role),
}

impl Need {
    /// Returns what the principal lacks as the error.
    pub(super) fn check(self, principal: &Principal) -> Result<(), String> {
        let lacks = |access| principal.prefixes(access).is_empty();
        match self {
            Self::Prefix(access) if lacks(access) => Err(format!("has no `{access}` grant")),
            Self::AnyPrefix if lacks(Read) && lacks(Delete) => Err("has no `read`, `write` or `delete` grant".to_owned()),
            Self::Role(role) if !principal.has_role(role) => Err(format!("does not have the role `{role}`")),
            Self::Principal | Self::Prefix(_) | Self::AnyPrefix | Self::Role(_) => Ok(()),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// A health check, which needs no credentials.
    Open,
    /// One response, which is delivered even after a revocation, because it may acknowledge a command.
    Unary(Need),
    /// A stream of responses, which a revocation ends.
    Stream(Need),
}

/// The rule of the method at `path`, or `None` if it must be denied.
pub(super) fn rule_of(path: &str) -> Option<Rule> {
    use Rule::{Open, Stream, Unary};
    Some(match path.strip_prefix('/')?.split_once('/')? {
        ("grpc.health.v1.Health", "Check" | "Watch") => Open,
        ("grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection", "ServerReflectionInfo") => {
            Stream(Need::Principal)
        }
        ("cairn.v1.Journal", "Pipeline") => Stream(Need::AnyPrefix),
        ("cairn.v1.Journal", "Write" | "Claim") => Unary(Need::Prefix(Write)),
        ("cairn.v1.Journal", "Import") => Unary(Need::Prefix(Import)),
        ("cairn.v1.Journal", "Highest" | "List") => Unary(Need::Prefix(Read)),
        ("cairn.v1.Journal", "Replay" | "Recover" | "Follow" | "FollowShard") => Stream(Need::Prefix(Read)),
        ("cairn.v1.Journal", "DeleteTo") => Unary(Need::Prefix(Delete)),
        ("cairn.v1.Snapshots", "Upload" | "Withdraw" | "Save") => Unary(Need::Prefix(Write)),
        ("cairn.v1.Snapshots", "Load") => Stream(Need::Prefix(Read)),
        ("cairn.v1.Snapshots", "List") => Unary(Need::Prefix(Read)),
        ("cairn.v1.Snapshots", "Delete" | "DeleteMatching") => Unary(Need::Prefix(Delete)),
        ("cairn.v1.Streams", "Read" | "Subscribe") => Stream(Need::Prefix(Read)),
        ("cairn.v1.Streams", "OffsetAt") => Unary(Need::Prefix(Read)),
        ("cairn.v1.Streams", "SaveSnapshot") => Unary(Need::Prefix(Write)),
        ("cairn.v1.Sources", "Import" | "Mark") => Unary(Need::Prefix(Import)),
        ("cairn.v1.Sources", "List" | "Convert") => Unary(Need::Prefix(Read)),
        ("cairn.v1.Sources", "Pin") => Unary(Need::Role(Role::Admin)),
        ("cairn.v1.Consumers", "Consume") => Stream(Need::Prefix(Read)),
        // It shows only what the caller may see.
        ("cairn.v1.Consumers", "List") => Unary(Need::Principal),
        ("cairn.v1.Consumers", "Create" | "Update" | "Seek" | "Retry" | "Skip" | "Redeliver" | "SetPaused" | "Delete") => {
            Unary(Need::Role(Role::Admin))
        }
        ("cairn.v1.Maintenance", "Stats") => Stream(Need::Prefix(Read)),
        ("cairn.v1.Maintenance", "Prune") => Stream(Need::Prefix(Delete)),
        ("cairn.v1.Maintenance", "Inspect" | "Repair" | "Undelete" | "ListAudit") => Unary(Need::Role(Role::Admin)),
        ("cairn.v1.Maintenance", "Delete") => Unary(Need::Prefix(Delete)),
        // Clients route by it.
        ("cairn.v1.Cluster", "Status") => Unary(Need::Principal),
        ("cairn.v1.Cluster", "Add" | "Remove" | "Replace" | "TransferLeader" | "FinishUpgrade") => Unary(Need::Role(Role::Admin)),
        ("cairn.v1.Addresses", "SetAddress") => Unary(Need::Role(Role::Admin)),
        ("cairn.v1.Erasure", "Purge") => Unary(Need::Role(Role::Admin)),
        ("cairn.v1.Backup", "Base") => Stream(Need::Role(Role::Backup)),
        ("cairn.v1.Backup", "Entries" | "Mark" | "Location") => Unary(Need::Role(Role::Backup)),
        _ => return None,
    })
}
