use std::net::Ipv4Addr;
use std::time::Duration;

use axum::routing::get;
use forest_basics::http::{self, ProxyPolicy, TrustRoots};
use forest_core::keys::NodeKey;
use futures::FutureExt as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use super::*;
use crate::listener::{ConnLimits, ConnectionTasks, EvictionCounts};

/// A timeout that only a hung test reaches.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const GET_REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";

/// A HTTP server for health port tests, with configurable connection limits and timeouts.
struct HealthPortTestServer {
    address: SocketAddr,
    task: tokio::task::JoinHandle<!>,
    evictions: EvictionCounts,
}

impl HealthPortTestServer {
    async fn new(max_total: usize, timeouts: ConnTimeouts) -> Self {
        Self::with_key(max_total, timeouts, watch::channel(None).1).await
    }

    /// Starts a test HTTP server for the node `n1`, which presents `key`.
    async fn with_key(
        max_total: usize,
        timeouts: ConnTimeouts,
        key: watch::Receiver<Option<NodeKey>>,
    ) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let app = Router::new()
            .route("/", get(async |ConnectInfo(from): ConnectInfo<SocketAddr>| from.to_string()));
        let tls = TlsAcceptorCache::new("n1".parse().unwrap(), move || key.borrow().clone());
        let evictions = EvictionCounts::default();
        let mut connections =
            ConnectionTasks::new(ConnLimits { max_total, network_share: 1 }, evictions.clone());
        let serve = move |connection| {
            serve_connection(connection, app.clone(), Some(tls.clone()), timeouts).map(drop)
        };
        let task = tokio::spawn(async move { connections.accept(&listener, serve).await });
        Self { address, task, evictions }
    }

    async fn connect_from(&self, last_octet: u8) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::new(127, 0, 0, last_octet), 0).into()).unwrap();
        socket.connect(self.address).await.unwrap()
    }
}

impl Drop for HealthPortTestServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn connection_timeouts(request: Duration, idle: Duration) -> ConnTimeouts {
    ConnTimeouts { request, idle }
}

/// Reads until the server closes or resets the connection.
async fn read_until_closed(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    let _ = timeout(TEST_TIMEOUT, stream.read_to_end(&mut bytes))
        .await
        .expect("the server should close the connection");
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Sends one request and returns the response, leaving the connection open.
async fn send_request(stream: &mut TcpStream) -> String {
    stream.write_all(GET_REQUEST).await.unwrap();
    let mut bytes = [0; 1024];
    let count =
        timeout(TEST_TIMEOUT, stream.read(&mut bytes)).await.expect("the server should respond").unwrap();
    String::from_utf8_lossy(&bytes[..count]).into_owned()
}

#[tokio::test]
async fn health_port_connection_serves_multiple_requests_and_exposes_the_client_address() {
    let server = HealthPortTestServer::new(4, connection_timeouts(TEST_TIMEOUT, TEST_TIMEOUT)).await;
    let mut stream = server.connect_from(7).await;
    for _ in 0..3 {
        let response = send_request(&mut stream).await;
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("127.0.0.7:"), "{response}");
    }
}

#[tokio::test]
async fn health_port_proves_the_nodes_identity_key_over_tls_and_also_serves_plain_http() {
    let [first_key, second_key] = [(); 2].map(|()| NodeKey::generate().unwrap());
    let (key, key_receiver) = watch::channel(None);
    let server =
        HealthPortTestServer::with_key(9, connection_timeouts(TEST_TIMEOUT, TEST_TIMEOUT), key_receiver)
            .await;
    let get_from = async |key: &NodeKey| {
        let client = http::client_builder(
            ProxyPolicy::Direct,
            TrustRoots::PublicKey(key.public_key().identity_spki()),
        );
        client.build().unwrap().get(format!("https://{}/", server.address)).send().await
    };
    get_from(&first_key).await.expect_err("TLS should fail before a key exists");
    key.send_replace(Some(first_key.clone()));
    assert!(get_from(&first_key).await.unwrap().text().await.unwrap().starts_with("127.0.0.1:"));
    get_from(&second_key).await.expect_err("the node should not pass for another one");
    key.send_replace(Some(second_key.clone()));
    get_from(&second_key).await.expect("the certificate should follow a new key");
    assert!(
        send_request(&mut server.connect_from(7).await).await.contains("200"),
        "plain HTTP should still work"
    );
}

#[tokio::test]
async fn full_health_port_evicts_an_unused_connection_of_the_busiest_address_and_counts_it() {
    let server = HealthPortTestServer::new(3, connection_timeouts(TEST_TIMEOUT, TEST_TIMEOUT)).await;
    let mut streams = Vec::new();
    for last_octet in [2, 1, 1, 3] {
        let mut stream = server.connect_from(last_octet).await;
        assert!(send_request(&mut stream).await.contains("200"));
        streams.push(stream);
    }

    assert_eq!(read_until_closed(streams.remove(1)).await, "");
    for stream in &mut streams {
        assert!(send_request(stream).await.contains("200"));
    }
    let counts = server.evictions.by_port()[&server.address.port()];
    assert_eq!((counts.idle, counts.busy), (1, 0));
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the delays make a client slow or idle")]
async fn health_port_has_separate_timeouts_for_partial_requests_and_idle_connections() {
    // Long enough for a response on a busy machine.
    let request_timeout = Duration::from_secs(1);
    let idle_timeout = Duration::from_millis(400);
    let server = HealthPortTestServer::new(9, connection_timeouts(request_timeout, TEST_TIMEOUT)).await;
    let mut partial = server.connect_from(1).await;
    partial.write_all(&GET_REQUEST[..20]).await.unwrap();
    assert_eq!(read_until_closed(partial).await, "");
    // Sending one byte at a time does not extend the timeout.
    let mut slow_client = server.connect_from(1).await;
    let slow_writes = timeout(TEST_TIMEOUT, async {
        while slow_client.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    slow_writes.await.expect("the server should close the connection");
    let mut idle_client = server.connect_from(1).await;
    tokio::time::sleep(2 * request_timeout).await;
    assert!(
        send_request(&mut idle_client).await.contains("200"),
        "an idle connection should outlast the request timeout"
    );

    let server = HealthPortTestServer::new(9, connection_timeouts(TEST_TIMEOUT, idle_timeout)).await;
    assert_eq!(read_until_closed(server.connect_from(1).await).await, "");
}

#[tokio::test]
async fn health_port_rejects_oversized_request_headers_and_http_2() {
    let server = HealthPortTestServer::new(4, connection_timeouts(TEST_TIMEOUT, TEST_TIMEOUT)).await;
    let mut large = server.connect_from(1).await;
    let head = format!("GET / HTTP/1.1\r\nX: {}", "x".repeat(MAX_REQUEST_HEAD_BYTES));
    large.write_all(head.as_bytes()).await.unwrap();
    let response = read_until_closed(large).await;
    assert!(response.is_empty() || response.starts_with("HTTP/1.1 431"), "{response}");
    let mut http2_client = server.connect_from(1).await;
    http2_client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let response = read_until_closed(http2_client).await;
    assert!(response.is_empty() || response.starts_with("HTTP/1.1 4"), "{response}");
}

#[test]
fn health_port_connection_limit_leaves_half_of_the_file_descriptors_free() {
    let max_total_for = |descriptors| ConnLimits::for_health_port(descriptors).max_total;
    assert_eq!([65_536, 1024, 256, 64, 0].map(max_total_for), [256, 256, 128, 32, 1]);
    assert_eq!(max_total_for(u64::MAX), 256);
}
