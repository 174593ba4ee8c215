//! What generic gRPC tools and load balancers expect: health per service, reflection and `/serving`.

use cairn_testkit::{Cluster, Disk, eventually, get, http, joining_settings};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use crate::candidates::start_probed;

const SERVICES: [&str; 7] = [
    "cairn.v1.Addresses",
    "cairn.v1.Backup",
    "cairn.v1.Cluster",
    "cairn.v1.Erasure",
    "cairn.v1.Journal",
    "cairn.v1.Snapshots",
    "cairn.v1.Streams",
];

async fn health(cluster: &Cluster, id: u64, service: &str) -> ServingStatus {
    let request = HealthCheckRequest { service: service.to_owned() };
    HealthClient::new(cluster.channel(id)).check(request).await.expect("the service is known").into_inner().status()
}

#[tokio::test]
async fn member_without_a_leader_is_serving_but_a_node_that_waits_to_join_is_not() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    cluster.kill(2);
    cluster.kill(3);
    cluster.add(joining_settings(4, 1), Disk::memory());
    start_probed(&mut cluster, 4).await;
    eventually("node 1 is not ready", async || (health(&cluster, 1, "").await == ServingStatus::NotServing).then_some(())).await;
    assert!(http(&cluster, 1, &get("/serving")).await.starts_with("HTTP/1.1 200"));
    let waiting = eventually("node 4 gives its reason", async || {
        Some(http(&cluster, 4, &get("/serving")).await).filter(|response| response.ends_with("waiting_for_cluster\n"))
    });
    assert!(waiting.await.starts_with("HTTP/1.1 503"));
    for service in SERVICES {
        assert_eq!(health(&cluster, 1, service).await, ServingStatus::Serving);
        assert_eq!(health(&cluster, 4, service).await, ServingStatus::NotServing);
    }
}

#[tokio::test]
async fn reflection_lists_and_describes_every_service() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let ask = async |request| {
        let request = ServerReflectionRequest { host: String::new(), message_request: Some(request) };
        let responses = ServerReflectionClient::new(cluster.channel(1)).server_reflection_info(tokio_stream::once(request)).await;
        responses.unwrap().into_inner().message().await.unwrap().unwrap().message_response.unwrap()
    };
    let MessageResponse::ListServicesResponse(list) = ask(MessageRequest::ListServices(String::new())).await else { panic!() };
    for service in SERVICES {
        assert!(list.service.iter().any(|listed| listed.name == service), "{list:?}");
        let file = ask(MessageRequest::FileContainingSymbol(service.to_owned())).await;
        assert!(matches!(file, MessageResponse::FileDescriptorResponse(_)), "{file:?}");
    }
}
