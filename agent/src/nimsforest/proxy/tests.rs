use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use super::listener::RELAY_TIMEOUTS;
use super::*;
use crate::health::test_node_status;
use crate::listener::RelayTimeouts;
use crate::node::ClientProxyTarget;

/// Timeout for operations that should complete immediately.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a fake engine that sends its name and then echoes its input. It runs until the test process exits.
fn fake_engine(name: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    thread::spawn(move || {
        for client in listener.incoming() {
            let mut client = client.unwrap();
            thread::spawn(move || {
                client.write_all(name.as_bytes()).unwrap();
                // Ignore clients that disconnect midway.
                let _ = io::copy(&mut client.try_clone().unwrap(), &mut client);
            });
        }
    });
    addr
}

/// Returns an address that is currently free. Another process is unlikely to take it before it is used.
fn free_address() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

struct NimsforestClientProxyFixture {
    listen: SocketAddr,
    proxy: NimsforestClientTcpProxy,
    status_updates: watch::Sender<Arc<NodeStatus>>,
    stop: CancellationToken,
}

impl NimsforestClientProxyFixture {
    fn new(listen: SocketAddr) -> Self {
        let (status_updates, published) = watch::channel(Arc::new(test_node_status(Instant::now())));
        let stop = CancellationToken::new();
        let proxy = NimsforestClientTcpProxy::start(listen, published, stop.clone()).unwrap();
        Self { listen, proxy, status_updates, stop }
    }

    fn set_target(&self, pid: u32, address: SocketAddr) {
        self.status_updates.send_modify(|node_status| {
            Arc::make_mut(node_status).proxy_target = Some(ClientProxyTarget { pid, address });
        });
    }

    /// Connects as soon as the proxy listens, and checks that the engine `name` responds.
    fn client(&self, name: &str) -> TcpStream {
        let mut client = wait_for(|| TcpStream::connect(self.listen).ok());
        client.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let mut received = vec![0; name.len()];
        client.read_exact(&mut received).unwrap();
        assert_eq!(received, name.as_bytes());
        client
    }
}

impl Drop for NimsforestClientProxyFixture {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

fn wait_for<T>(mut poll: impl FnMut() -> Option<T>) -> T {
    let started_at = Instant::now();
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(started_at.elapsed() < TEST_TIMEOUT, "timed out waiting for the condition");
        thread::park_timeout(Duration::from_millis(5));
    }
}

fn is_closed(mut client: TcpStream) -> bool {
    matches!(client.read(&mut [0]), Ok(0) | Err(_))
}

#[test]
fn proxy_relays_data_unchanged_and_supports_half_close() {
    let fixture = NimsforestClientProxyFixture::new(free_address());
    assert!(TcpStream::connect(fixture.listen).is_err(), "the proxy must not listen without a target");
    fixture.set_target(1, fake_engine("one"));
    let mut client = fixture.client("one");
    let sent: Vec<u8> = (0..3_000_000_u32).map(|n| n.to_le_bytes()[0] ^ n.to_le_bytes()[1]).collect();
    let mut writer = client.try_clone().unwrap();
    let all = sent.clone();
    let writer_thread = thread::spawn(move || {
        writer.write_all(&all).unwrap();
        writer.shutdown(Shutdown::Write).unwrap();
    });
    let mut received = Vec::new();
    client.read_to_end(&mut received).unwrap();
    writer_thread.join().unwrap();
    assert!(received == sent, "{} of {} bytes came back", received.len(), sent.len());
}

#[test]
fn client_proxy_switches_to_a_new_server_process_and_closes_old_connections() {
    let fixture = NimsforestClientProxyFixture::new(free_address());
    fixture.set_target(1, fake_engine("one"));
    let first = fixture.client("one");
    fixture.set_target(2, fake_engine("two"));
    assert!(is_closed(first));
    // A client that connects during the switch is disconnected too. Its next attempt reaches the new engine.
    wait_for(|| {
        let mut client = TcpStream::connect(fixture.listen).ok()?;
        let mut received = [0; 3];
        client.read_exact(&mut received).ok().filter(|()| received == *b"two")
    });
}

#[test]
fn client_proxy_reports_its_port_in_use_and_binds_it_once_it_is_free() {
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let fixture = NimsforestClientProxyFixture::new(other.local_addr().unwrap());
    let listen_error = fixture.proxy.listen_error();
    assert_eq!(*listen_error.borrow(), None);
    fixture.set_target(1, fake_engine("one"));
    let cause = wait_for(|| listen_error.borrow().clone());
    assert!(cause.contains(&fixture.listen.to_string()) && cause.contains("listen.client"), "{cause}");
    drop(other);
    fixture.client("one");
    assert_eq!(*listen_error.borrow(), None);
}

/// Starts a proxy listener with `limits` that relays to `engine`. Returns its address and the runtime that keeps it
/// running.
fn start_listener(limits: ProxyLimits, engine: SocketAddr) -> (SocketAddr, tokio::runtime::Runtime) {
    let listen = free_address();
    let (error_tx, _) = watch::channel(None);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.spawn(async move {
        ProxyListener { listen, limits, error_tx }
            .forward(Some(ClientProxyTarget { pid: 1, address: engine }))
            .await;
    });
    (listen, runtime)
}

#[test]
fn proxy_client_over_the_connection_limit_gets_the_nats_max_connections_error() {
    let (listen, _runtime) =
        start_listener(ProxyLimits { max_connections: 2, timeouts: RELAY_TIMEOUTS }, fake_engine("one"));
    let connect = || wait_for(|| TcpStream::connect(listen).ok());
    let mut clients: Vec<TcpStream> = (0..2).map(|_| connect()).collect();
    for client in &mut clients {
        client.read_exact(&mut [0; 3]).unwrap();
    }
    let mut response = String::new();
    connect().read_to_string(&mut response).unwrap();
    assert_eq!(response, "-ERR 'maximum connections exceeded'\r\n");
    // A disconnect frees a slot.
    clients.pop();
    wait_for(|| connect().read_exact(&mut [0; 3]).ok());
}

#[test]
fn proxy_disconnects_a_client_that_does_not_read_without_blocking_others() {
    let short = Duration::from_millis(300);
    let timeouts = RelayTimeouts { write: short, half_close: short, ..RELAY_TIMEOUTS };
    let (listen, _runtime) =
        start_listener(ProxyLimits { max_connections: 10, timeouts }, fake_engine("one"));
    let stuck = wait_for(|| TcpStream::connect(listen).ok());
    // This client sends endlessly and never reads the echo.
    let mut writer = stuck.try_clone().unwrap();
    let writer_thread = thread::spawn(move || while writer.write_all(&[0; 65536]).is_ok() {});
    let mut other = TcpStream::connect(listen).unwrap();
    let mut received = [0; 5];
    other.write_all(b"PI").unwrap();
    other.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"onePI");
    wait_for(|| writer_thread.is_finished().then_some(()));
}
