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
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the parent test reads this output")]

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
const CONNECT: Duration = Duration::from_secs(1);
/// Delay before reconnecting after a connection fails or is closed.
const AGAIN: Duration = Duration::from_secs(5);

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
    let [to, from, kind, count] = args else { bail!("usage: flood ADDRESS FROM half|idle COUNT") };
    let (to, from, count): (SocketAddr, IpAddr, usize) = (to.parse()?, from.parse()?, count.parse()?);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let (came, mut coming) = mpsc::channel(count);
    for n in 0..count {
        // Alternate between a header within the server's size limit and one above it.
        let head = if *kind == "half" { [12 << 10, 48 << 10][n % 2] } else { 0 };
        runtime.spawn(press(to, from, head, came.clone()));
    }
    runtime.block_on(async {
        for _ in 0..count {
            coming.recv().await;
        }
    });
    println!("open");
    std::io::stdin().read_to_end(&mut Vec::new())?;
    runtime.shutdown_background();
    Ok(())
}

async fn press(to: SocketAddr, from: IpAddr, head: usize, came: mpsc::Sender<()>) {
    let mut came = Some(came);
    loop {
        let stream = timeout(CONNECT, connect(to, from)).await;
        if let Some(came) = came.take() {
            // The send fails only if the receiver has stopped counting, which is harmless.
            let _ = came.send(()).await;
        }
        if let Ok(Ok(stream)) = stream {
            // It does not matter how the server closes the connection.
            let _ = stay(stream, head).await;
        }
        sleep(AGAIN).await;
    }
}

async fn connect(to: SocketAddr, from: IpAddr) -> std::io::Result<TcpStream> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(SocketAddr::new(from, 0))?;
    socket.connect(to).await
}

/// Sends an incomplete request, or nothing if `header_size` is 0. Returns when the server responds or closes the
/// connection.
async fn stay(mut stream: TcpStream, head: usize) -> std::io::Result<()> {
    if head > 0 {
        stream.write_all(b"GET /health HTTP/1.1\r\nX: ").await?;
        stream.write_all(&vec![b'x'; head]).await?;
    }
    stream.read(&mut [0]).await.map(drop)
}
