//! The background work of a running node with `discovery.peers`: it has itself made a voter, and makes itself known to the listed
//! peers if it is not one of them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_api::v1::{Failure, Reason};
use cairn_raft::PeerConnector;
use futures::future::join_all;

use super::client::{Peer, describe};
use super::wire::put_node;
use crate::core::Core;
use crate::core::components::Components;
use crate::data_dir::{candidate, old_files};
use crate::network::proto::{DiscoverRequest, JoinRequest};

pub(super) const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL_REMOVED: Duration = Duration::from_secs(10);

/// The inputs of the background work.
pub(crate) struct Joining {
    pub core: Arc<Core>,
    pub components: Components,
    pub dir: PathBuf,
    pub connector: Arc<dyn PeerConnector>,
}

impl Joining {
    pub(crate) async fn run(self) {
        tokio::join!(self.become_voter(), self.announce(), self.explain_removal());
    }

    /// Nobody may have asked for the removal: a node that starts once without its volume replaces itself.
    async fn explain_removal(&self) {
        let mut readiness = self.core.readiness.clone();
        if readiness.wait_for(|reasons| reasons.contains(&NotReady::Removed)).await.is_err() {
            return;
        }
        let reason = format!(
            "node {} was removed from the cluster, or replaced itself during a start without this data directory; to add it \
             again, stop it, empty its data directory and restart it",
            self.core.identity.node_id
        );
        tracing::warn!(reason, "this data directory is obsolete");
        self.core.wait_reason.current.send_replace(Some(reason));
    }

    async fn become_voter(&self) {
        if !self.core.wait_reason.is_set() {
            return;
        }
        self.ask_for_promotion().await;
        let cleanup = async {
            let Components { fs, blocking, engine, .. } = &self.components;
            let had_old_files = old_files::remove(&**fs, &**blocking, Arc::clone(engine), &self.dir).await?;
            candidate::end_joining(&*self.components.fs, &self.dir).await.map(|()| had_old_files)
        };
        match cleanup.await {
            Ok(deleted_old_files) => tracing::info!(deleted_old_files, "this node is now a voter in every shard"),
            Err(error) => tracing::warn!(%error, "cannot delete the files of the replaced node; the next start tries again"),
        }
        self.core.wait_reason.current.send_replace(None);
    }

    /// Asks the other nodes in turn until one succeeds.
    async fn ask_for_promotion(&self) {
        let core = &self.core;
        let (cluster_id, node) = (core.identity.cluster_id.to_string(), Some(put_node(&core.own)));
        let request = JoinRequest { cluster_id, node, ..JoinRequest::default() };
        'rounds: loop {
            let mut refusals = Vec::new();
            for address in self.contacts() {
                let Err(status) = Peer::at(&self.connector, &address).promote(request.clone()).await else { return };
                if Failure::from_status(&status).is_some_and(|failure| failure.reason() == Reason::NotFound) {
                    core.wait_reason.set(describe(&status));
                    tokio::time::sleep(RETRY_INTERVAL_REMOVED).await;
                    continue 'rounds;
                }
                refusals.push(format!("{address}: {}", describe(&status)));
            }
            if core.disk.borrow().nearly_full {
                refusals.push("its disk is nearly full: enlarge it, or move the files named *.replaced-by-* away".to_owned());
            }
            core.wait_reason.set(format!("no member has made this node a voter yet: {}", refusals.join("; ")));
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// The listed peers and the known members. This node is last: it can coordinate only once it is in every shard.
    fn contacts(&self) -> Vec<String> {
        let mut addresses: BTreeSet<_> = self.core.settings.discovery.peer_addresses().into_iter().collect();
        for status in self.core.statuses() {
            addresses.extend(status.members.all().map(|node| node.peer_address.clone()));
        }
        let mut addresses = Vec::from_iter(addresses);
        addresses.sort_by_key(|address| *address == self.core.own.peer_address);
        addresses
    }

    /// If all listed peers lost their data, they would bootstrap a second cluster unless they hear of this member.
    async fn announce(&self) {
        let (discovery, own) = (&self.core.settings.discovery, &self.core.own.peer_address);
        let listed = discovery.peer_addresses();
        if listed.contains(own) {
            return;
        }
        let request =
            DiscoverRequest { cluster_name: discovery.cluster_name.clone(), process_id: 0, member_address: own.clone() };
        let calls = listed.iter().map(|address| self.announce_to(address, &request));
        join_all(calls.collect::<Vec<_>>()).await;
    }

    async fn announce_to(&self, address: &str, request: &DiscoverRequest) {
        let peer = Peer::at(&self.connector, address);
        loop {
            if let Err(status) = peer.discover(request.clone()).await {
                tracing::debug!(address, %status, "a listed peer does not respond");
            }
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
        }
    }
}
