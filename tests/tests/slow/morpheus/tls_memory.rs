//! The agent returns the memory that a burst of connections has taken.

use std::sync::Arc;

use forest_tests::nimsforest::tls_config_trusting;
use forest_tests::wait::wait_for_value;
use forest_tests::{process, signed};
use futures::{StreamExt as _, stream};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::TlsConnector;

use super::tls_ports::listen_on_a_free_port;
use crate::common::cli_host::LocalForestCliFixture;

const TLS_PORT: u16 = 9444;
const MAX_CONNECTIONS: u64 = 4096;
/// The size of the buffers of a connection.
const REQUEST_BYTES: usize = 16 << 10;
/// The least memory that an open connection takes. With less, the test would prove nothing.
const MIN_CONNECTION_BYTES: u64 = 8 << 10;

async fn echo(listener: TcpListener) {
    while let Ok((mut connection, _)) = listener.accept().await {
        tokio::spawn(async move {
            let (mut reader, mut writer) = connection.split();
            tokio::io::copy(&mut reader, &mut writer).await
        });
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn agent_returns_the_memory_of_a_full_tls_port() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    // A port takes at most a sixteenth of the agent's limit, which is the same.
    let count = limit.maximum.map_or(MAX_CONNECTIONS, |files| MAX_CONNECTIONS.min(files / 16));
    let runtime = Runtime::new().unwrap();
    let application = listen_on_a_free_port();
    let port = application.local_addr().unwrap().port();
    application.set_nonblocking(true).unwrap();
    runtime.spawn(async { echo(TcpListener::from_std(application).unwrap()).await });

    let cli = LocalForestCliFixture::new();
    let spec =
        format!("name: grove\nports: {{ echo: {{ port: {port}, tls_port: {TLS_PORT}, from: [any] }} }}");
    cli.apply_expecting("applied", &spec, &[]);
    let address = cli.addresses("grove", TLS_PORT)[0];
    let ca = signed::read_document(&cli.share_dir(), "grove").client_ca_bundle();
    let connector = TlsConnector::from(Arc::new(tls_config_trusting(&ca)));
    let (agent, _) = cli.processes().into_iter().find(|(_, line)| line.contains(" run ")).unwrap();
    let idle_bytes = process::resident_memory(agent);

    let connect = async |_| {
        let socket = TcpStream::connect(address).await.unwrap();
        let mut connection = connector.connect(address.ip().into(), socket).await.unwrap();
        connection.write_all(&[1; REQUEST_BYTES]).await.unwrap();
        connection.flush().await.unwrap();
        connection.read_exact(&mut vec![0; REQUEST_BYTES]).await.unwrap();
        connection
    };
    let mut connections: Vec<_> =
        runtime.block_on(stream::iter(1..count).map(connect).buffered(32).collect());
    let added_bytes = process::resident_memory(agent) - idle_bytes;
    assert!(added_bytes > count * MIN_CONNECTION_BYTES, "{count} connections took only {added_bytes} bytes");

    // The newest connection stays, because a heap that shrinks only at its end would pass otherwise.
    let _newest = connections.pop();
    drop(connections);

    let kept_bytes = wait_for_value(
        "the agent has returned the memory",
        || process::resident_memory(agent).saturating_sub(idle_bytes),
        |kept_bytes| *kept_bytes < added_bytes / 2,
    );
    println!("{count} connections added {added_bytes} bytes to {idle_bytes}, of which {kept_bytes} are left");
}
