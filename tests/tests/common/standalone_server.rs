//! A standalone nats-server, and plain configurations of streams and consumers.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::time::Duration;

use async_nats::jetstream::{consumer, stream};
use forest_host::supervisor::ChildCommand;
use forest_tests::child_guard::ChildGuard;
use forest_tests::node::Node;
use forest_tests::wait::wait_until;
use rustix::process::Signal;

/// A standalone nats-server that predates the forest. It uses the node's store and address.
pub(crate) struct StandaloneNatsServer {
    child: ChildGuard,
}

impl StandaloneNatsServer {
    pub(crate) fn start(node: &Node, server: &Path) -> Self {
        let store = node.path("jetstream");
        let config = node.path("old.conf");
        fs::create_dir_all(&store).unwrap();
        let text = format!(
            "server_name: old\nlisten: \"{}\"\njetstream {{ store_dir: \"{}\", max_mem: 64M, max_file: 10G }}\n",
            node.client_address(),
            store.display(),
        );
        fs::write(&config, text).unwrap();
        let command = ChildCommand::new(server).args([OsStr::new("-c"), config.as_os_str()]).cwd(store);
        Self { child: ChildGuard::start(&command, &node.path("old.log")).unwrap() }
    }

    pub(crate) fn stop(mut self) {
        self.child.signal(Signal::TERM);
        wait_until("the standalone server has exited", || (!self.child.is_running()).then_some(()));
    }
}

pub(crate) fn default_stream_config(name: &str) -> stream::Config {
    stream::Config { name: name.to_owned(), subjects: vec![format!("{name}.>")], ..stream::Config::default() }
}

pub(crate) fn durable_consumer_config(name: &str) -> consumer::pull::Config {
    consumer::pull::Config {
        durable_name: Some(name.to_owned()),
        ack_policy: consumer::AckPolicy::Explicit,
        ack_wait: Duration::from_secs(600),
        ..consumer::pull::Config::default()
    }
}
