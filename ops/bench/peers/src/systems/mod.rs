//! One driver per system. Each starts a cluster and uses it as a typical application would.
//!
//! Each module header describes the driver's guarantees. `ops/docs/performance.md` compares them.

mod cairn;
mod etcd;
mod jetstream;
mod postgresql;

use std::path::PathBuf;

use clap::ValueEnum;

pub use self::cairn::{built_binary, main_target_dir, main_workspace};
use crate::contender::Contender;

/// The systems that can be selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SystemName {
    /// Cairn.
    Cairn,
    /// etcd.
    Etcd,
    /// NATS JetStream with its default periodic sync.
    Jetstream,
    /// NATS JetStream, syncing before each acknowledgement.
    JetstreamSynced,
    /// PostgreSQL with two synchronous standbys.
    Postgresql,
    /// PostgreSQL with the events of many writers batched into one statement.
    PostgresqlGathered,
}

/// The name of the system that the others are compared with.
pub const OURS: &str = "cairn";

/// The name of the second Cairn in a comparison of two builds or configurations.
pub const BASELINE: &str = "cairn-baseline";

/// The driver for Cairn with other settings, each as `KEY=VALUE`.
#[must_use]
pub fn cairn_with(binary: Option<PathBuf>, settings: Vec<String>) -> Box<dyn Contender> {
    Box::new(cairn::Cairn::new(binary).with_settings(settings))
}

/// Like [`cairn_with`], under the name [`BASELINE`].
#[must_use]
pub fn baseline_with(binary: Option<PathBuf>, settings: Vec<String>) -> Box<dyn Contender> {
    Box::new(cairn::Cairn::new(binary).with_settings(settings).into_baseline())
}

impl SystemName {
    /// The driver for this system. `cairn` is the path to the cairn binary.
    #[must_use]
    pub fn contender(self, cairn: Option<PathBuf>) -> Box<dyn Contender> {
        match self {
            Self::Cairn => Box::new(cairn::Cairn::new(cairn)),
            Self::Etcd => Box::new(etcd::Etcd::find()),
            Self::Jetstream => Box::new(jetstream::Jetstream::find(jetstream::Sync::Periodic)),
            Self::JetstreamSynced => Box::new(jetstream::Jetstream::find(jetstream::Sync::BeforeAck)),
            Self::Postgresql => Box::new(postgresql::Postgresql::find(postgresql::Statements::OnePerWrite)),
            Self::PostgresqlGathered => Box::new(postgresql::Postgresql::find(postgresql::Statements::Batched)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Point;

    #[test]
    fn cli_names_match_driver_names() {
        for name in SystemName::value_variants() {
            let value = name.to_possible_value().expect("a name");
            assert_eq!(name.contender(None).name(), value.get_name());
        }
        assert_eq!(SystemName::Cairn.contender(None).name(), OURS);
    }

    #[test]
    fn cairn_runs_every_point() {
        for point in Point::value_variants() {
            assert_eq!(SystemName::Cairn.contender(None).skip_reason(*point), None);
        }
    }
}
