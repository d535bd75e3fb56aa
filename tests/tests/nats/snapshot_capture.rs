//! The copy of a bucket fails instead of leaving out a key that no request can name.

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

use async_nats::jetstream::stream;
use forest_core::backup::SnapshotFileKind;
use forest_jetstream::client::NatsClient;
use forest_jetstream::snapshot::{RangeOptions, SnapshotSink, capture_stream};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nats;
use forest_tests::node::node_builder;
use forest_tests::wait::WAIT_TIMEOUT;

use crate::common::standalone_server::{StandaloneNatsServer, default_stream_config};

const INVALID_KEY: &[u8] = b"caf\xe9";
/// The valid key that looks the same in JSON.
const LOOKALIKE_KEY: &[u8] = "caf\u{fffd}".as_bytes();

/// Stores a value and waits for the acknowledgement. async-nats accepts only valid subjects.
fn put(address: SocketAddr, key: &[u8], value: &[u8]) {
    let mut connection = TcpStream::connect(address).unwrap();
    connection.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let arguments = format!(" ack {}\r\n", value.len());
    let parts: [&[u8]; 5] =
        [b"CONNECT {}\r\nSUB ack 1\r\nPUB keys.", key, arguments.as_bytes(), value, b"\r\n"];
    connection.write_all(&parts.concat()).unwrap();
    let mut lines = BufReader::new(connection).lines().map(Result::unwrap);
    let ack = lines.find(|line| line.starts_with('{')).unwrap();
    assert!(!ack.contains("error"), "{ack}");
}

/// Overwrites a key whenever the copy writes, so that the copy never reaches that key.
struct OverwritingSink {
    address: SocketAddr,
    key: &'static [u8],
}

impl Write for OverwritingSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        put(self.address, self.key, b"new");
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotSink for OverwritingSink {
    fn start_file(&mut self, _: SnapshotFileKind) -> io::Result<()> {
        Ok(())
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn copy_fails_if_it_misses_an_overwritten_key_that_is_not_valid_utf8() {
    let server = nats::server();
    let node = node_builder("grove-node-1", &server).prepare();
    let _server = StandaloneNatsServer::start(&node, &server);
    let address = node.client_address();
    let client = BlockingJetStreamTestClient::connect(&[address]);
    let config = stream::Config { max_messages_per_subject: 1, ..default_stream_config("keys") };
    client.run(async |js| drop(js.create_stream(config).await.unwrap()));
    // These values exceed what the server sends ahead of the copy.
    let mut noise = vec![0_u8; 250_000];
    for number in 0..100 {
        rand::fill(noise.as_mut_slice());
        put(address, number.to_string().as_bytes(), &noise);
    }

    for added_key in [INVALID_KEY, LOOKALIKE_KEY] {
        put(address, added_key, b"old");

        let result = client.run(async |_| {
            let nats = NatsClient::connect(address, WAIT_TIMEOUT).await.unwrap();
            let damaged = BTreeSet::new();
            let options = RangeOptions { earlier: None, damaged: &damaged, backup_bytes: 0 };
            let mut sink = OverwritingSink { address, key: INVALID_KEY };
            Box::pin(capture_stream(&nats, "keys", options, &mut sink, &|_| ())).await
        });

        let fault = result.unwrap_err();
        assert!(fault.message.contains("not valid UTF-8"), "{fault}");
    }
}
