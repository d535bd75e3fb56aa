//! Four plain nats-servers without agents, so that nothing but the test's own movers changes a replica.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use forest_core::nats::monitor::Jsz;
use forest_core::streams::{AssignedStreams, StreamInventory, StreamServerResponses};
use forest_host::supervisor::ChildCommand;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsServerRequestError;
use forest_jetstream::meta_leader::MetaLeaderClient;
use forest_jetstream::monitor::MonitoringClient;
use forest_jetstream::mover::{ReplicaMover, ReplicaMoverOptions};
use forest_jetstream::observer::ClusterObserver;
use forest_jetstream::system;
use forest_tests::child_guard::ChildGuard;
use forest_tests::client::retry;
use forest_tests::wait::WAIT_TIMEOUT;
use futures::future::BoxFuture;

pub(super) const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];

#[derive(Debug)]
pub(super) struct PlainCluster {
    pub(super) nats: NatsClient,
    pub(super) system: NatsClient,
    ips: [Ipv4Addr; 4],
    _servers: Vec<ChildGuard>,
    _dir: tempfile::TempDir,
}

impl PlainCluster {
    /// Starts the servers, and makes `n1` the meta leader.
    pub(super) async fn start(binary: &Path) -> Arc<Self> {
        let dir = tempfile::tempdir().unwrap();
        let [a, b] = rand::random::<[u8; 2]>();
        let ips = [1, 2, 3, 4].map(|n| Ipv4Addr::new(127, a.max(1), b, n));
        let routes = ips.map(|ip| format!("nats://{ip}:6222"));
        let mut servers = Vec::new();
        for (name, ip) in NODES.into_iter().zip(ips) {
            let store = dir.path().join(name);
            let config = store.with_extension("conf");
            let text = format!(
                r#"server_name: {name}, server_tags: ["node:{name}"], listen: "{ip}:4222", http: "{ip}:8222"
                jetstream {{ store_dir: {store:?}, max_file_store: 1G }}
                accounts {{ $SYS: {{ users: [{{ user: agent, password: sys }}] }} }}
                cluster {{ name: grove, listen: "{ip}:6222", routes: {routes:?} }}"#
            );
            std::fs::write(&config, text).unwrap();
            let command = ChildCommand::new(binary).args(["-c".as_ref(), config.as_os_str()]);
            servers.push(ChildGuard::start(&command, &store.with_extension("log")).unwrap());
        }
        let address = SocketAddr::from((ips[0], 4222));
        let password = "sys".into();
        let nats = retry("connect", || NatsClient::connect(address, WAIT_TIMEOUT)).await;
        let system =
            retry("log in", || NatsClient::connect_with_password(address, "agent", &password, WAIT_TIMEOUT))
                .await;
        let elect = || async {
            let group = system::fetch_meta_group(&system, WAIT_TIMEOUT).await?;
            MetaLeaderClient::Login(system.clone()).transfer_to("n1", WAIT_TIMEOUT).await?;
            let is_ready = group.is_some_and(|group| {
                group.leader == "n1" && NODES.iter().all(|node| group.has_current_member(node))
            });
            anyhow::ensure!(is_ready, "the meta group is not ready");
            Ok(())
        };
        retry("form the cluster", elect).await;
        Arc::new(Self { nats, system, ips, _servers: servers, _dir: dir })
    }

    pub(super) fn client_addresses(&self) -> [SocketAddr; 4] {
        self.ips.map(|ip| (ip, 4222).into())
    }

    pub(super) fn mover(self: &Arc<Self>, options: ReplicaMoverOptions) -> ReplicaMover {
        ReplicaMover::new(self.nats.clone(), Arc::<Self>::clone(self), options)
    }

    pub(super) async fn read(&self) -> Arc<StreamInventory> {
        retry("read the servers", || self.inventory()).await
    }
}

impl ClusterObserver for PlainCluster {
    fn inventory(&self) -> BoxFuture<'_, Result<Arc<StreamInventory>, NatsServerRequestError>> {
        Box::pin(async {
            let monitor = MonitoringClient::new(WAIT_TIMEOUT).unwrap();
            let mut responses = StreamServerResponses::default();
            for (name, ip) in NODES.into_iter().zip(self.ips) {
                let mut jsz: Jsz = monitor.jsz_with_consumers((ip, 8222).into()).await?;
                jsz.raftz = monitor.raftz((ip, 8222).into(), "$G").await?;
                responses.servers.insert(name.to_owned(), jsz);
            }
            let mut assigned = BTreeMap::new();
            for stream in self.nats.stream_names().await? {
                let consumers = self.nats.fetch_all_pages(&format!("CONSUMER.NAMES.{stream}")).await?;
                assigned.insert(stream, consumers);
            }
            Ok(Arc::new(StreamInventory::build(&responses, &AssignedStreams::Listed(assigned))))
        })
    }
}
