//! Tests that a gateway serves RDMA tokens on every port of its host. They need several devices:
//!
//! `tools/with-rxe --topo multi --nodes 3 -- target/debug/deps/gateway-… --ignored tokens::ports::`

use super::verbs::{base_token_config, copy_to_registered_buffer, start, with_timeout};
use super::{REPLY_HEADER, read_over_http, send_ok};
use crate::support::client::TestRequest;
use crate::support::harness::pseudo_random_bytes;
use crate::support::{ALICE, ModelServer};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::process::Command;
use std::time::Duration;
use tenfour_api_rdma::token::TokenConfig;
use tenfour_client::token::{TokenClient, TokenClientConfig};
use tenfour_types::rdma_token::control::Connect;
use tenfour_types::rdma_token::headers::CONNECT_PATH;
use tenfour_types::rdma_token::{Psn, QueuePairToken};

/// The address of the device `rxeN`.
fn port_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, number, 1)
}

/// Returns the address of the port on which the gateway accepts a client with `client_address`.
async fn gateway_port_for(server: &ModelServer, client_address: Ipv4Addr) -> Ipv4Addr {
    let connect = Connect {
        queue_pair: QueuePairToken::new(0x1234, client_address.to_ipv6_mapped().octets(), 1, 0),
        psn: Psn::new(1),
    };
    let mut request = TestRequest::new("POST", CONNECT_PATH, ALICE);
    for (name, value) in connect.to_headers() {
        request = request.header(name, &value);
    }
    let response = send_ok(request, server).await;
    let reply = response.headers[REPLY_HEADER].to_str().unwrap();
    let token: QueuePairToken = reply.strip_prefix("200:").unwrap().parse().unwrap();
    Ipv6Addr::from(token.gid).to_ipv4_mapped().unwrap()
}

/// Stores an object with each protocol, and reads it with the other.
async fn round_trip_from(server: &ModelServer, client_address: Ipv4Addr) {
    let mut config =
        TokenClientConfig::new(&format!("http://{}", server.address), ALICE.0, ALICE.1);
    config.pool_bytes = 4 << 20;
    config.address = Some(client_address.into());
    let client = TokenClient::open(config).unwrap();
    let connection = client.connect().await.unwrap();
    let data = pseudo_random_bytes(client_address.to_bits().into(), 600_000);
    let body = copy_to_registered_buffer(&client, &data).await;
    let pulled_key = format!("pulled-{client_address}");
    let pushed_key = format!("pushed-{client_address}");
    connection
        .put_object("photos", &pulled_key, &body, &[])
        .await
        .unwrap();
    client
        .put_agreed(("photos", &pushed_key), None, &body)
        .await
        .unwrap();
    let buffer = client.buffer(data.len()).await.unwrap();
    let pushed = connection
        .get_object("photos", &pushed_key, buffer, None)
        .await;
    let pushed = pushed.map_err(|(_, error)| error).unwrap();
    assert!(pushed.buffer[..] == data);
    let buffer = client.buffer(data.len()).await.unwrap();
    let pulled = client.get_agreed(("photos", &pulled_key), buffer, 0).await;
    assert!(pulled.map_err(|(_, error)| error).unwrap().buffer[..] == data);
    assert!(
        read_over_http(server, &format!("/photos/{pulled_key}"))
            .await
            .unwrap()
            == data
    );
    connection.disconnect().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs several RDMA devices: tools/with-rxe --topo multi"]
async fn clients_are_served_on_the_port_of_their_subnet() {
    with_timeout(async {
        let server = start(TokenConfig {
            preferred_addresses: vec![port_address(2).into()],
            ..base_token_config()
        })
        .await;
        let addresses = [1, 2, 3].map(port_address);
        futures::future::join_all(addresses.map(|address| round_trip_from(&server, address))).await;
        for address in addresses {
            assert_eq!(gateway_port_for(&server, address).await, address);
        }
        server.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs several RDMA devices: tools/with-rxe --topo multi"]
async fn configured_address_restricts_the_gateway_to_its_port() {
    with_timeout(async {
        let server = start(TokenConfig {
            address: Some(port_address(2).into()),
            ..base_token_config()
        })
        .await;
        round_trip_from(&server, port_address(2)).await;
        assert_eq!(
            gateway_port_for(&server, port_address(3)).await,
            port_address(2)
        );
        server.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs several RDMA devices: tools/with-rxe --topo multi"]
async fn device_that_appears_later_is_used() {
    with_timeout(async {
        let server = start(base_token_config()).await;
        round_trip_from(&server, port_address(1)).await;
        let add_device = "ip link add rxe-net99 mtu 4500 up type dummy && \
             ip addr add 10.77.99.1/24 dev rxe-net99 && rdma link add rxe99 type rxe netdev rxe-net99";
        let status = Command::new("sh").args(["-c", add_device]).status();
        assert!(status.unwrap().success());
        while gateway_port_for(&server, port_address(99)).await != port_address(99) {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        round_trip_from(&server, port_address(99)).await;
        server.stop().await;
    })
    .await;
}
