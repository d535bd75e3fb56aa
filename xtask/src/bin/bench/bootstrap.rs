//! Bootstraps many single-node forests. The slow runs show how often the first election fails.

use std::time::Duration;

use forest_tests::nats;

use crate::build::builds_to_compare;
use crate::print_latency_row;

const RUNS: usize = 50;
/// The minimum time before a server starts another Raft election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== bootstrap of a single-node forest with its witness ({RUNS} runs)");
    let build = &builds_to_compare()[0];
    let mut times: Vec<_> =
        (0..RUNS).map(|_| build.new_cli_env()?.time_plant("bench", 1)).collect::<Result<_, _>>()?;
    let slow_count = times.iter().filter(|elapsed| **elapsed >= ELECTION_TIMEOUT).count();
    let server = nats::server();
    let name = server.file_name().unwrap_or_default().display();
    print_latency_row(&format!("{name}, {slow_count} needed a second election: now"), &mut times);
    Ok(())
}
