//! Serves the monitoring port. The real server shares NimsForest's process, so its `/stacksz` shows the handlers. The fake
//! answers that request itself, and passes all others to its nats-server.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use forest_basics::wait::Poller;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::goroutines::Goroutines;

/// Listens at `address` as soon as the nats-server does at `server`.
pub(super) async fn serve(address: SocketAddr, server: SocketAddr, goroutines: Goroutines) -> io::Result<()> {
    Poller::without_timeout(Duration::from_millis(5)).until(|| TcpStream::connect(server)).await?;
    let listener = TcpListener::bind(address).await?;
    loop {
        let (client, _) = listener.accept().await?;
        tokio::task::spawn(relay(client, server, goroutines.clone()));
    }
}

async fn relay(mut client: TcpStream, server: SocketAddr, goroutines: Goroutines) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    let mut request = vec![0; 4096];
    let mut response = vec![0; 65536];
    loop {
        tokio::select! {
            count = client.read(&mut request) => match &request[..count?] {
                [] => return Ok(()),
                request if request.starts_with(b"GET /stacksz") => {
                    let stacks = goroutines.render_stacks();
                    let text = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{stacks}", stacks.len());
                    client.write_all(text.as_bytes()).await?;
                }
                request => server.write_all(request).await?,
            },
            count = server.read(&mut response) => match &response[..count?] {
                [] => return Ok(()),
                response => client.write_all(response).await?,
            },
        }
    }
}
