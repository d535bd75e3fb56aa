//! The confinement of the server that accepts clients from other hosts.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::TcpStream;

use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::{wait_for_value, wait_until};

use crate::common::ssh::{machines_with_share, retry_until_success, run_morpheus, run_plant};

#[test]
#[ignore = "slow: make test-slow"]
fn ingress_server_has_its_own_user_minimal_capabilities_and_limits() {
    let machines = machines_with_share(1);
    run_plant(&machines, "plant ssh root@m1 --name grove --yes").assert_exit_code(0);

    websocket_listens_on_port_443_with_that_capability_alone_or_without_tls(&machines);
    ingress_server_runs_as_its_own_user_without_access_to_the_store_and_limits_its_clients(&machines);
}

fn ingress_server_runs_as_its_own_user_without_access_to_the_store_and_limits_its_clients(
    machines: &SimulatedSshMachines,
) {
    let _ = run_morpheus(machines, "user add grove shop --publish orders").assert_exit_code(0);

    let processes = machines.run(1, "ps -eo user:20,args").assert_exit_code(0).stdout;
    let user_of = |config: &str| processes.lines().find(|line| line.ends_with(config))?.split(' ').next();
    assert_eq!(
        ["/ingress.conf", "/nats-server.conf"].map(user_of),
        [Some("forest-ingress"), Some("nimsforest")]
    );
    let can_read = |user: &str, path: &str| {
        let command = format!("setpriv --reuid {user} --regid {user} --clear-groups test -r {path}");
        machines.run(1, &command).code == Some(0)
    };
    for path in ["/var/lib/nimsforest/jetstream/jetstream", "/run/forest-agent/nats-server.conf"] {
        assert!(can_read("nimsforest", path) && !can_read("forest-ingress", path), "{path}");
    }
    let ingress_config =
        || fs::read_to_string(machines.disk_path(1, "run/forest-agent/ingress.conf")).unwrap();
    assert!(ingress_config().contains("max_connections: 4096\nmax_pending: 16777216\n"));

    // A running nats-server refuses to reload `max_pending`, so the new limits also need a restart.
    let config = machines.disk_path(1, "etc/morpheus/agent.yaml");
    let limits = "ingress: { max_connections: 3, max_pending: 2MiB }\n";
    fs::write(&config, fs::read_to_string(&config).unwrap() + limits).unwrap();
    let _ = machines.run(1, "systemctl kill forest-agent").assert_exit_code(0);
    wait_for_value("the new limits are written", ingress_config, |text| {
        text.contains("max_pending: 2097152")
    });
    wait_until("one of four connections is refused", || {
        let connect = |_| machines.network.in_namespace(2, || TcpStream::connect(("::1", 4224))).ok();
        let connections: Vec<TcpStream> = (0..4).map(connect).collect::<Option<_>>()?;
        let mut lines =
            connections.iter().flat_map(|stream| BufReader::new(stream).lines().map_while(Result::ok));
        lines.any(|line| line.contains("maximum connections exceeded")).then_some(())
    });
    let _ = retry_until_success(machines, "status grove");
}

fn websocket_listens_on_port_443_with_that_capability_alone_or_without_tls(machines: &SimulatedSshMachines) {
    for (clients, scheme, capabilities) in [
        ("websocket: 443", "wss://", "0000000000000400"),
        ("websocket: 8080, websocket_no_tls: true", "ws://", "0000000000000000"),
    ] {
        let file = machines.home.path().join("grove.yaml");
        fs::write(&file, format!("name: grove\nclients: {{ {clients} }}\nusers: {{ shop: {{}} }}")).unwrap();
        let _ = run_morpheus(machines, &format!("apply -f {} --yes", file.display())).assert_exit_code(0);

        // `doctor` completes a WebSocket handshake at the URL that is printed.
        let login = run_morpheus(machines, "user show grove shop --json").json();
        assert!(login["websocket_servers"].as_str().unwrap().starts_with(scheme), "{login:#}");
        let notes = retry_until_success(machines, "doctor grove --json").json()["notes"].to_string();
        assert!(!notes.contains(scheme), "{notes}");
        let status =
            machines.run(1, "cat /proc/$(pgrep -u forest-ingress)/status").assert_exit_code(0).stdout;
        assert!(
            status.contains(&format!("CapPrm:\t{capabilities}")) && !status.contains("Gid:\t0"),
            "{status}"
        );
    }
}
