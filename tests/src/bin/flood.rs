//! Opens many stalled connections from one address, on behalf of [`forest_tests::flood`]. It is a separate process
//! because it needs many file descriptors.
//!
//! ```text
//!   flood ADDRESS FROM half|idle COUNT
//! ```
//!
//! It opens `COUNT` connections from the IP address `FROM` to `ADDRESS`. A `half` connection sends an incomplete HTTP
//! request, and an `idle` one sends nothing. It prints `open` after every connection has been attempted once, and exits
//! when its standard input is closed.

use std::io::Read as _;
use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// Timeout for one connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before reconnecting after a connection fails or is closed.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match run(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(err) => {
            eprintln!("flood: {err:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &[&str]) -> anyhow::Result<()> {
    let [target, source, kind, count] = args else { bail!("usage: flood ADDRESS FROM half|idle COUNT") };
    let (target, source, count): (SocketAddr, IpAddr, usize) =
        (target.parse()?, source.parse()?, count.parse()?);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let (attempted_tx, mut attempted_rx) = mpsc::channel(count);
    for n in 0..count {
        // Alternate between a header within the server's size limit and one above it.
        let header_size = if *kind == "half" { [12 << 10, 48 << 10][n % 2] } else { 0 };
        runtime.spawn(reconnect_loop(target, source, header_size, attempted_tx.clone()));
    }
    runtime.block_on(async {
        for _ in 0..count {
            attempted_rx.recv().await;
        }
    });
    println!("open");
    std::io::stdin().read_to_end(&mut Vec::new())?;
    runtime.shutdown_background();
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "the delay limits the connection rate")]
async fn reconnect_loop(
    target: SocketAddr,
    source: IpAddr,
    header_size: usize,
    attempted_tx: mpsc::Sender<()>,
) {
    let mut attempted_tx = Some(attempted_tx);
    loop {
        let stream = timeout(CONNECT_TIMEOUT, connect(target, source)).await;
        if let Some(attempted_tx) = attempted_tx.take() {
            // The send fails only if the receiver has stopped counting, which is harmless.
            let _ = attempted_tx.send(()).await;
        }
        if let Ok(Ok(stream)) = stream {
            // It does not matter how the server closes the connection.
            let _ = stall(stream, header_size).await;
        }
        sleep(RECONNECT_DELAY).await;
    }
}

async fn connect(target: SocketAddr, source: IpAddr) -> std::io::Result<TcpStream> {
    let socket = if target.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(SocketAddr::new(source, 0))?;
    socket.connect(target).await
}

/// Sends an incomplete HTTP request, or nothing if `header_size` is 0. Returns when the server responds or closes the
/// connection.
async fn stall(mut stream: TcpStream, header_size: usize) -> std::io::Result<()> {
    if header_size > 0 {
        stream.write_all(b"GET /health HTTP/1.1\r\nX: ").await?;
        stream.write_all(&vec![b'x'; header_size]).await?;
    }
    stream.read(&mut [0]).await.map(drop)
}
