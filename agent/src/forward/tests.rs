use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use super::carry::Patience;
use super::*;
use crate::health::some_snapshot;
use crate::node::Onward;

/// Timeout for operations that should complete immediately.
const HANG: Duration = Duration::from_secs(30);

/// Starts a fake engine that sends its name and then echoes its input. It runs until the test process exits.
fn engine(name: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = listener.local_addr().unwrap();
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
    at
}

/// Returns an address that is currently free. Another process is unlikely to take it before it is used.
fn free() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

struct Set {
    listen: SocketAddr,
    forwarder: Forwarder,
    snapshots: watch::Sender<Arc<Snapshot>>,
    stop: CancellationToken,
}

impl Set {
    fn new(listen: SocketAddr) -> Self {
        let (snapshots, published) = watch::channel(Arc::new(some_snapshot(Instant::now())));
        let stop = CancellationToken::new();
        let forwarder = Forwarder::start(listen, published, stop.clone()).unwrap();
        Self { listen, forwarder, snapshots, stop }
    }

    fn runs(&self, pid: u32, at: SocketAddr) {
        self.snapshots.send_modify(|snapshot| Arc::make_mut(snapshot).onward = Some(Onward { pid, at }));
    }

    /// Connects as soon as the proxy listens, and checks that the engine `name` responds.
    fn client(&self, name: &str) -> TcpStream {
        let mut client = until(|| TcpStream::connect(self.listen).ok());
        client.set_read_timeout(Some(HANG)).unwrap();
        let mut heard = vec![0; name.len()];
        client.read_exact(&mut heard).unwrap();
        assert_eq!(heard, name.as_bytes());
        client
    }
}

impl Drop for Set {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

fn until<T>(mut found: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = found() {
            return found;
        }
        assert!(begun.elapsed() < HANG, "timed out waiting for the condition");
        thread::park_timeout(Duration::from_millis(5));
    }
}

fn is_closed(mut client: TcpStream) -> bool {
    matches!(client.read(&mut [0]), Ok(0) | Err(_))
}

#[test]
fn proxy_relays_data_unchanged_and_supports_half_close() {
    let set = Set::new(free());
    assert!(TcpStream::connect(set.listen).is_err(), "the proxy must not listen without a target");
    set.runs(1, engine("one"));
    let mut client = set.client("one");
    let sent: Vec<u8> = (0..3_000_000_u32).map(|n| n.to_le_bytes()[0] ^ n.to_le_bytes()[1]).collect();
    let (mut writer, all) = (client.try_clone().unwrap(), sent.clone());
    let wrote = thread::spawn(move || {
        writer.write_all(&all).unwrap();
        writer.shutdown(Shutdown::Write).unwrap();
    });
    let mut heard = Vec::new();
    client.read_to_end(&mut heard).unwrap();
    wrote.join().unwrap();
    assert!(heard == sent, "{} of {} bytes came back", heard.len(), sent.len());
}

#[test]
fn proxy_switches_to_a_new_engine_and_closes_old_connections() {
    let set = Set::new(free());
    set.runs(1, engine("one"));
    let first = set.client("one");
    set.runs(2, engine("two"));
    assert!(is_closed(first));
    // A client that connects during the switch is disconnected too. Its next attempt reaches the new engine.
    until(|| {
        let mut client = TcpStream::connect(set.listen).ok()?;
        let mut heard = [0; 3];
        client.read_exact(&mut heard).ok().filter(|()| heard == *b"two")
    });
}

#[test]
fn port_is_free_when_the_release_returns() {
    let set = Set::new(free());
    for pid in 1..50 {
        set.runs(pid, engine("one"));
        let client = set.client("one");
        set.forwarder.release().wait();
        // Bind as a NATS server does. That works despite lingering connections, but not while another listener exists.
        let taken = TcpListener::bind(set.listen).unwrap();
        assert!(is_closed(client));
        drop(taken);
    }
    // The last snapshot still names the released process.
    assert!(TcpStream::connect(set.listen).is_err());
}

#[test]
fn port_in_use_is_reported_and_bound_once_it_is_free() {
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let set = Set::new(other.local_addr().unwrap());
    let trouble = set.forwarder.trouble();
    assert_eq!(*trouble.borrow(), None);
    set.runs(1, engine("one"));
    let why = until(|| trouble.borrow().clone());
    assert!(why.contains(&set.listen.to_string()) && why.contains("listen.client"), "{why}");
    drop(other);
    set.client("one");
    assert_eq!(*trouble.borrow(), None);
}

/// Starts a listener with these limits that relays to `engine`. Returns its address and the runtime that keeps it
/// running.
fn port(limits: Limits, engine: SocketAddr) -> (SocketAddr, tokio::runtime::Runtime) {
    let (listen, (trouble, _)) = (free(), watch::channel(None));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.spawn(async move {
        Port { listen, limits, trouble }.forward(Some(Onward { pid: 1, at: engine })).await;
    });
    (listen, runtime)
}

#[test]
fn client_over_the_limit_gets_the_nats_max_connections_error() {
    let (listen, _runtime) = port(Limits { connections: 2, patience: Patience::default() }, engine("one"));
    let connect = || until(|| TcpStream::connect(listen).ok());
    let mut guests: Vec<TcpStream> = (0..2).map(|_| connect()).collect();
    for guest in &mut guests {
        guest.read_exact(&mut [0; 3]).unwrap();
    }
    let mut said = String::new();
    connect().read_to_string(&mut said).unwrap();
    assert_eq!(said, "-ERR 'maximum connections exceeded'\r\n");
    // A disconnect frees a slot.
    guests.pop();
    until(|| connect().read_exact(&mut [0; 3]).ok());
}

#[test]
fn client_that_does_not_read_is_disconnected_without_blocking_others() {
    let short = Duration::from_millis(300);
    let patience = Patience { stuck: short, half: short, ..Patience::default() };
    let (listen, _runtime) = port(Limits { connections: 10, patience }, engine("one"));
    let stuck = until(|| TcpStream::connect(listen).ok());
    // This client sends endlessly and never reads the echo.
    let mut writer = stuck.try_clone().unwrap();
    let cut = thread::spawn(move || while writer.write_all(&[0; 65536]).is_ok() {});
    let mut other = TcpStream::connect(listen).unwrap();
    let mut heard = [0; 5];
    other.write_all(b"PI").unwrap();
    other.read_exact(&mut heard).unwrap();
    assert_eq!(&heard, b"onePI");
    until(|| cut.is_finished().then_some(()));
}
