//! Client connections on threads of their own.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use cairn_client::Cairn;
use cairn_node::{Io, Listener, Network};
use cairn_testkit::{Cluster, Disk, client_address, client_of, payloads};

/// The ports that accepted connections, each with whether a client thread did.
type Accepted = Arc<Mutex<BTreeSet<(char, bool)>>>;

/// Records accepted connections.
struct Watched<T>(T, Accepted);

#[async_trait::async_trait]
impl Network for Watched<Arc<dyn Network>> {
    async fn listen(&self, address: &str) -> std::io::Result<Box<dyn Listener>> {
        Ok(Box::new(Watched(self.0.listen(address).await?, Arc::clone(&self.1))))
    }

    async fn connect(&self, address: &str) -> std::io::Result<Io> {
        self.0.connect(address).await
    }
}

#[async_trait::async_trait]
impl Listener for Watched<Box<dyn Listener>> {
    fn address(&self) -> String {
        self.0.address()
    }

    async fn accept(&mut self) -> std::io::Result<Io> {
        let io = self.0.accept().await?;
        let port = self.address().pop().expect("an address has a port");
        self.1.lock().unwrap().insert((port, std::thread::current().name() == Some("cairn-client")));
        Ok(io)
    }
}

async fn write(cairn: Cairn, journal: usize, events: std::ops::Range<u8>) {
    let mut writer = cairn.journal(format!("journal-{journal}")).expect("a name").claim().await.expect("is claimed");
    for event in events {
        writer.append(vec![event]).await.expect("is stored");
    }
}

#[tokio::test]
async fn clients_are_served_off_the_raft_thread_across_leader_changes_and_restarts() {
    const JOURNALS: usize = 16;
    let dir = tempfile::tempdir().expect("a directory");
    let disk = |id| Disk::Files { dir: dir.path().join(format!("node-{id}")) };
    let mut cluster = Cluster::of_members(3, 1, disk, |settings| settings.limits.client_threads = Some(2));
    let accepted = Accepted::default();
    for member in cluster.members.values_mut() {
        member.network = Arc::new(Watched(Arc::clone(&member.network), Arc::clone(&accepted)));
    }
    cluster.start_all().await;
    cluster.all_ready().await;
    let cairn = client_of(cluster.node(1)).await;
    for events in [0..40, 40..80] {
        let writers = Vec::from_iter((0..JOURNALS).map(|journal| tokio::spawn(write(cairn.clone(), journal, events.clone()))));
        let leader = cluster.leader(0).await;
        cluster.stop(leader).await;
        cluster.start(leader).await;
        futures::future::try_join_all(writers).await.expect("no writer fails");
    }
    for journal in 0..JOURNALS {
        assert_eq!(payloads(&cairn, &format!("journal-{journal}")).await, Vec::from_iter((0..80).map(|event| vec![event])));
    }
    let client_port = client_address(1).pop().expect("an address has a port");
    let accepted = accepted.lock().unwrap();
    assert!(accepted.len() >= 2 && accepted.iter().all(|(port, is_off)| *is_off == (*port == client_port)), "{accepted:?}");
}
