//! Why a data directory cannot be used.

use std::io;

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file cannot be read or written.
    #[error("cannot access the data directory or its identity file: {0}")]
    Io(#[from] io::Error),
    /// The file is corrupt, or missing from a directory that has been used.
    #[error("identity file {path} is corrupt: {reason}")]
    Corrupt {
        /// Path of the file.
        path: String,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// The file was written by a newer version of Cairn.
    #[error("identity file {path} has the header {found:?}, which this version does not support: run the newer version")]
    UnknownVersion {
        /// Path of the file.
        path: String,
        /// Its first line.
        found: String,
    },
    /// The directory is uninitialized but contains another data directory.
    #[error(
        "the data directory is uninitialized but contains another at {path}: move its files up if you are restoring all \
         nodes from backup, otherwise move it elsewhere"
    )]
    Nested {
        /// Path of the nested directory.
        path: String,
    },
    /// The directory belongs to another node or cluster.
    #[error(
        "the data directory belongs to {what} {found}, but the settings specify {expected}: mount this node's own disk, or \
         correct the settings; if a first start with wrong settings created it and this node has never been a member, empty it"
    )]
    Mismatch {
        /// The property that differs.
        what: &'static str,
        /// The value in the directory.
        found: String,
        /// The value in the settings.
        expected: String,
    },
    /// The directory was used under another `discovery.cluster_name`.
    #[error(
        "the data directory belongs to the cluster {found:?}, but the settings specify {expected:?}: mount this node's own \
         disk, or correct the name; to rename the cluster, delete {path}"
    )]
    OtherName {
        /// Path of the file that holds the name.
        path: String,
        /// The name in the directory.
        found: String,
        /// The name in the settings.
        expected: String,
    },
    /// The WAL or the state store belongs to another node.
    #[error(
        "{path} belongs to {owner}, but {own}. Nothing was changed: mount this node's own disks, or empty that directory \
         if its owner has left its cluster"
    )]
    Foreign {
        /// Path of the WAL or the state store.
        path: String,
        /// Its owner, in words.
        owner: String,
        /// The identity of the data directory, in words.
        own: String,
    },
}
