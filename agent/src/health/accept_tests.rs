use std::net::Ipv4Addr;
use std::path::PathBuf;

use axum::routing::get;
use forest_core::authority::{Authority, LIFETIME};
use jiff::Timestamp;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::*;
use crate::jetstream::monitor::install_crypto;

/// A timeout that only a hung test reaches.
const HANG: Duration = Duration::from_secs(60);
const ASK: &[u8] = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";

/// A test server with configurable limits and timeouts.
struct Served {
    at: SocketAddr,
    task: tokio::task::JoinHandle<Infallible>,
}

impl Served {
    async fn new(all: usize, each: usize, patience: Patience) -> Self {
        Self::certified(all, each, patience, "/nowhere".into()).await
    }

    /// Starts a server that uses the certificate in the given file.
    async fn certified(all: usize, each: usize, patience: Patience, certificate: PathBuf) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let at = listener.local_addr().unwrap();
        let app = Router::new()
            .route("/", get(async |ConnectInfo(from): ConnectInfo<SocketAddr>| from.to_string()));
        let limits = Limits { places: Places { all, each }, patience };
        Self { at, task: tokio::spawn(accept(listener, app, Tls::new(certificate), limits)) }
    }

    async fn from(&self, last: u8) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::new(127, 0, 0, last), 0).into()).unwrap();
        socket.connect(self.at).await.unwrap()
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn patience(request: Duration, idle: Duration) -> Patience {
    Patience { request, idle }
}

/// Reads until the server closes or resets the connection.
async fn rest(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    let _ = timeout(HANG, stream.read_to_end(&mut bytes)).await.expect("the server should close the connection");
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Sends one request and returns the response, leaving the connection open.
async fn asked(stream: &mut TcpStream) -> String {
    stream.write_all(ASK).await.unwrap();
    let mut bytes = [0; 1024];
    let count = timeout(HANG, stream.read(&mut bytes)).await.expect("the server should respond").unwrap();
    String::from_utf8_lossy(&bytes[..count]).into_owned()
}

#[tokio::test]
async fn connection_serves_multiple_requests_and_exposes_the_client_address() {
    let port = Served::new(4, 4, patience(HANG, HANG)).await;
    let mut stream = port.from(7).await;
    for _ in 0..3 {
        let answer = asked(&mut stream).await;
        assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("127.0.0.7:"), "{answer}");
    }
}

#[tokio::test]
async fn port_serves_both_plain_http_and_tls_with_the_node_certificate() {
    install_crypto();
    let dir = tempfile::tempdir().unwrap();
    let (file, forest, now) = (dir.path().join("routes.pem"), "grove".parse().unwrap(), Timestamp::now());
    let [ours, others] = [1, 2].map(|_| Authority::generate(&forest, now).unwrap());
    let port = Served::certified(9, 9, patience(HANG, HANG), file.clone()).await;
    let asked_by = async |authority: &Authority| {
        let root = reqwest::Certificate::from_pem(authority.certificate.as_bytes()).unwrap();
        let client = reqwest::Client::builder().no_proxy().tls_certs_only([root]).resolve("n1", port.at);
        client.build().unwrap().get(format!("https://n1:{}/", port.at.port())).send().await
    };
    asked_by(&ours).await.expect_err("TLS should fail before a certificate exists");
    let made = ours.issue(&forest, &"n1".parse().unwrap(), &[], now, LIFETIME).unwrap();
    std::fs::write(&file, made.certificate + made.key.expose()).unwrap();
    assert!(asked_by(&ours).await.unwrap().text().await.unwrap().starts_with("127.0.0.1:"));
    asked_by(&others).await.expect_err("another forest's CA should reject the certificate");
    assert!(asked(&mut port.from(7).await).await.contains("200"), "plain HTTP should still work");
}

#[tokio::test]
async fn connection_over_the_limit_evicts_an_older_one() {
    let port = Served::new(3, 2, patience(HANG, HANG)).await;
    let (mut first, mut second) = (port.from(1).await, port.from(1).await);
    assert!(asked(&mut first).await.contains("200") && asked(&mut second).await.contains("200"));
    // The address is at its limit, so its new connection replaces its oldest one.
    let mut more = port.from(1).await;
    assert!(asked(&mut more).await.contains("200"));
    assert_eq!(rest(first).await, "");
    let mut other = port.from(2).await;
    assert!(asked(&mut other).await.contains("200"));
    // The port is full, so the oldest connection of the busiest address is closed. The others stay open.
    let mut third = port.from(3).await;
    assert!(asked(&mut third).await.contains("200"));
    assert_eq!(rest(second).await, "");
    assert!(asked(&mut more).await.contains("200") && asked(&mut other).await.contains("200"));
}

#[tokio::test]
async fn partial_requests_and_idle_connections_have_separate_timeouts() {
    // Long enough for a response on a busy machine.
    let (short, long) = (Duration::from_secs(1), Duration::from_millis(400));
    let port = Served::new(9, 9, patience(short, HANG)).await;
    let mut half = port.from(1).await;
    half.write_all(&ASK[..20]).await.unwrap();
    assert_eq!(rest(half).await, "");
    // Sending one byte at a time does not extend the timeout.
    let mut dripping = port.from(1).await;
    let dripped = timeout(HANG, async {
        while dripping.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    dripped.await.expect("the server should close the connection");
    let mut patient = port.from(1).await;
    tokio::time::sleep(2 * short).await;
    assert!(asked(&mut patient).await.contains("200"), "an idle connection should outlast the request timeout");

    let port = Served::new(9, 9, patience(HANG, long)).await;
    assert_eq!(rest(port.from(1).await).await, "");
}

#[tokio::test]
async fn oversized_request_head_and_http_2_are_rejected() {
    let port = Served::new(4, 4, patience(HANG, HANG)).await;
    let mut large = port.from(1).await;
    let head = format!("GET / HTTP/1.1\r\nX: {}", "x".repeat(HEAD));
    large.write_all(head.as_bytes()).await.unwrap();
    let answer = rest(large).await;
    assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 431"), "{answer}");
    let mut newer = port.from(1).await;
    newer.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let answer = rest(newer).await;
    assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 4"), "{answer}");
}

#[test]
fn connection_limit_reserves_half_of_the_descriptors() {
    let all = |descriptors| Limits::with(descriptors).places.all;
    assert_eq!([65_536, 1024, 256, 64, 0].map(all), [256, 256, 128, 32, 1]);
    assert_eq!(all(u64::MAX), 256);
}
