//! What the TCK's subjects share, whether they are in memory, an embedded node or three nodes.

use std::io::Write;
use std::time::Duration;

use cairn_actor::tck::{Effort, Report};
use cairn_client::{Builder, Cairn, Connector};

use crate::metered::Metered;

/// Two clients of one cluster, and the bytes that both have received.
pub struct Clients {
    pub first: Cairn,
    pub second: Cairn,
    pub meter: Metered,
}

impl Clients {
    pub fn new(builder: impl Fn() -> Builder, connector: impl Connector) -> Self {
        let meter = Metered::new(connector);
        let [first, second] = [1, 2].map(|seed| builder().connector(meter.clone()).seed(seed).build().expect("builds"));
        Self { first, second, meter }
    }
}

/// The methods of a `Subject` that follow from its field `clients`. The subject adds the hooks that inject its faults.
macro_rules! subject_of_clients {
    () => {
        fn store(&self) -> &dyn cairn_actor::store::Store {
            &self.clients.first
        }

        fn second_store(&self) -> &dyn cairn_actor::store::Store {
            &self.clients.second
        }

        fn actors(&self) -> Option<cairn_actor::ActorSystem> {
            Some(cairn_actor::ActorSystem::new(self.clients.first.clone()))
        }

        fn read_side(&self) -> Option<Box<dyn tck::ReadSide + '_>> {
            Some(Box::new(cairn_actor::query::ReadJournal::new(self.clients.second.clone())))
        }

        fn can(&self, _: tck::Capability) -> bool {
            true
        }

        fn effort(&self) -> tck::Effort {
            crate::tck_support::effort()
        }

        /// Exceeds the size limits of both atomic writes and metadata.
        fn unstorable(&self) -> Option<cairn_client::Payload> {
            Some(cairn_client::Payload { bytes: vec![0; 5 * 1024 * 1024].into(), ..Default::default() })
        }

        fn sent_bytes(&self) -> Option<u64> {
            Some(self.clients.meter.bytes())
        }
    };
}

pub(crate) use subject_of_clients;

/// Always the full number of events. Extra rounds only refine the measurements, which mean little in a debug build. The timeout
/// only ends a case that hangs, so it allows for thousands of sequential syncs on a slow disk.
pub fn effort() -> Effort {
    let effort = Effort { case_time_max: Duration::from_secs(1_800), ..Effort::default() };
    if cfg!(debug_assertions) { Effort { rounds: 2, ..effort } } else { effort }
}

/// Asserts that every case ran and passed, and prints the report.
pub fn assert_passed(subject: &str, report: &Report) {
    assert!(report.is_passed() && report.skipped() == 0, "{subject}:\n{report}");
    let build = if cfg!(debug_assertions) { ", in a debug build" } else { "" };
    // The test harness captures `println!`, so write to stdout directly.
    writeln!(std::io::stdout(), "{subject}{build}:\n{report}").expect("stdout is writable");
}
