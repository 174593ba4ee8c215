//! Calls that a node of version 0.1 does not have.

use std::io;

use cairn_client::memory::MemoryCairn;
use cairn_client::{Connector, Error};
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::transport::Server;

#[tokio::test(start_paused = true)]
async fn missing_streams_service_is_reported_without_retries() {
    let cluster = MemoryCairn::new();
    let members = cluster.clone();
    // The node at `old:1` has no services, so it answers UNIMPLEMENTED.
    let connector = move |address: String| {
        let member = (address != "old:1").then(|| members.connect(address));
        async move {
            let (near, mut far) = tokio::io::duplex(64 * 1024);
            if let Some(member) = member {
                let mut member = member.await?;
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut far, &mut member).await });
            } else {
                let one = futures::stream::iter([Ok::<_, io::Error>(far)]);
                tokio::spawn(Server::builder().add_routes(Routes::default()).serve_with_incoming(one));
            }
            Ok::<_, io::Error>(near)
        }
    };
    let cairn = cluster.builder().connector(connector).build().unwrap();
    let started = Instant::now();
    let read = cairn.journal("a").unwrap().read_at("old:1").read(..).start().next().await.unwrap_err();
    let subscribe = cairn.subscribe().at("old:1").start().next().await.unwrap_err();
    for (error, call) in [(read, "Read"), (subscribe, "Subscribe")] {
        let expected = format!("old:1 does not support {call}");
        assert!(matches!(&error, Error::Invalid { message } if message.starts_with(&expected)), "{error}");
    }
    assert!(started.elapsed().as_secs() < 1);
}
