//! Measures how soon `morpheus auth revoke` closes the routes of a node whose attacker keeps a server running. It also
//! reports the time of the plant, which includes creating and admitting the keys.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use forest_tests::stolen_server::{StolenServer, routed_servers};
use forest_tests::wait::wait_until;

use crate::build::{BenchmarkCliSandbox, builds_to_compare};
use crate::print_latency_row;

const ROUNDS: usize = 7;
const REVOKED_NODE: &str = "grove-node-3";
const STOLEN_SERVER: &str = "canary";

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== revoke one of three nodes ({ROUNDS} alternating rounds)");
    let builds = builds_to_compare();
    let mut times = vec![(Vec::new(), (Vec::new(), Vec::new())); builds.len()];
    for _ in 0..ROUNDS {
        for (build, (planted, revoked)) in builds.iter().zip(&mut times) {
            let cli = build.new_cli_env()?;
            planted.push(cli.time_plant("grove", 3)?);
            revoked.extend([time_revocation(&cli)?]);
        }
    }
    for (build, (planted, (closed, ended))) in builds.iter().zip(&mut times) {
        print_latency_row(&format!("planting the three nodes: {}", build.name), planted);
        print_latency_row(&format!("until all routes to the node are closed: {}", build.name), closed);
        print_latency_row(&format!("until the command ends: {}", build.name), ended);
    }
    Ok(())
}

/// Returns the times from the command's start until the routes are closed, and until it ends.
fn time_revocation(cli: &BenchmarkCliSandbox) -> anyhow::Result<(Duration, Duration)> {
    let addresses = wait_until("the forest is healthy", || cli.node_addresses("grove").ok());
    let targets: Vec<_> = addresses.iter().map(|ip| SocketAddr::new(*ip, 6222)).collect();
    let stolen = StolenServer::start(&cli.node_dir("grove", REVOKED_NODE), STOLEN_SERVER, &targets, false);
    // A server that is being restarted has no routes.
    let has_route = |ip: &IpAddr| {
        routed_servers(*ip)
            .iter()
            .flatten()
            .any(|name| [REVOKED_NODE, STOLEN_SERVER].contains(&name.as_str()))
    };
    std::thread::scope(|scope| {
        let started_at = Instant::now();
        let command = scope.spawn(move || {
            cli.run_morpheus(&["auth", "revoke", "grove", REVOKED_NODE]).map(|_| started_at.elapsed())
        });
        wait_until("the routes are closed", || {
            (command.is_finished() || !addresses[..2].iter().any(has_route)).then_some(())
        });
        let closed = started_at.elapsed();
        let ended = command.join().expect("the thread that runs morpheus panicked")?;
        stolen.assert_refused_by(&targets[..2]);
        Ok((closed, ended))
    })
}
