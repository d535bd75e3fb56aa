//! morpheus is killed after an API call, is interrupted with Ctrl-C, or runs on two hosts at once.

use std::process::Command;
use std::time::Instant;

use forest_tests::bounded::Started;
use forest_tests::cloud::laptop::{ended, said};
use forest_tests::cloud::{Behind, Cloud, Laptop};
use forest_tests::hetzner::{Fault, Rule};
use forest_tests::nats;
use forest_tests::process::signal;
use forest_tests::wait::{PATIENCE, pause, until};
use rustix::process::Signal;

use crate::common::cloud::{all_is_there_once, behind, nothing_is_left, well};
use crate::common::schema::check as fits;

/// Environment variable that sets the number of API calls between kill points. Set it to 1 to test every call.
const STRIDE: &str = "FOREST_CLOUD_STRIDE";

fn plant(laptop: &Laptop) -> Command {
    laptop.plant(&nats::server(), &["--nodes", "2", "--name", "grove", "--json"])
}

fn teardown(laptop: &Laptop) -> Command {
    laptop.command(&["teardown", "grove", "--yes", "--json"])
}

/// Runs a command and kills it after API call number `n` has taken effect, before the response arrives. Returns `false`
/// if the command finished first.
fn killed_after(cloud: &Cloud, n: u64, command: &mut Command) -> bool {
    let before = cloud.api.world().requests;
    let skip = usize::try_from(n).unwrap();
    cloud.api.inject(Rule::next(Fault::HangAfter).after(skip));
    cloud.api.inject(Rule::next(Fault::Hang).after(skip).always());
    let mut child = Started::new(command);
    let begun = Instant::now();
    let killed = loop {
        if cloud.api.world().requests > before + n {
            let _ = child.kill();
            break true;
        }
        if child.has_ended().is_some() || begun.elapsed() > PATIENCE {
            let _ = ended(child).exits(0);
            break false;
        }
        pause();
    };
    cloud.api.world().rules.clear();
    killed
}

#[test]
#[ignore = "slow: make test-full"]
fn plant_and_teardown_complete_when_rerun_after_a_kill() {
    let stride = std::env::var(STRIDE).ok().and_then(|text| text.parse().ok()).unwrap_or(7);
    let (cloud, laptop) = well();
    let (mut calls, mut ends) = (0, [0, 0]);
    while ends.contains(&0) {
        if !killed_after(&cloud, calls, &mut plant(&laptop)) && ends[0] == 0 {
            ends[0] = calls;
        }
        said(&mut plant(&laptop)).exits_or(0, "name_taken");
        all_is_there_once(&cloud, 2);
        if !killed_after(&cloud, calls, &mut teardown(&laptop)) && ends[1] == 0 {
            ends[1] = calls;
        }
        said(&mut teardown(&laptop)).exits_or(0, "forest_unknown");
        nothing_is_left(&cloud);
        until("all machines are destroyed", || (cloud.standing() == 0).then_some(()));
        calls += stride;
    }
    let [plants, teardowns] = ends;
    println!("killed every {stride} API calls; plant makes {plants}, teardown {teardowns}");
    assert!(plants >= 10 && teardowns >= 5, "{ends:?} calls");
}

#[test]
#[ignore = "slow: make test-full"]
fn concurrent_plant_grow_and_teardown_leave_consistent_resources() {
    let (cloud, one) = well();
    let other = cloud.laptop();
    let both = |command: &dyn Fn(&Laptop) -> Command, meet: &'static str, calls: usize| {
        let before = cloud.api.world().count("POST", meet);
        cloud.api.inject(Rule::on("POST", meet, Fault::Hold).always());
        let started = [&one, &other].map(|laptop| Started::new(&mut command(laptop)));
        let due = before + calls;
        until("both commands have sent their requests", || (cloud.api.world().count("POST", meet) >= due).then_some(()));
        cloud.api.world().rules.clear();
        started.map(|command| ended(command).exits(0))
    };
    // Hold the firewall creation, so that neither command finds an existing firewall.
    let _ = both(&plant, "/firewalls", 2);
    all_is_there_once(&cloud, 2);
    let _ = both(&|laptop| laptop.command(&["grow", "grove", "--nodes", "2", "--json"]), "/servers", 4);
    all_is_there_once(&cloud, 6);
    assert_eq!(cloud.registry()["forests"]["grove"]["next_node"], 7);
    // Both tear the forest down concurrently.
    let ends = [&one, &other].map(|laptop| Started::new(&mut teardown(laptop))).map(ended);
    assert!(ends.iter().all(|said| [Some(0), Some(3)].contains(&said.code)), "{ends:?}");
    nothing_is_left(&cloud);
}

#[test]
#[ignore = "slow: make test-full"]
fn ctrl_c_keeps_the_servers_and_prints_how_to_resume_or_tear_down() {
    let (cloud, laptop) = behind(Behind::Nothing);
    let child = Started::new(&mut plant(&laptop));
    until("both servers are running", || {
        let world = cloud.api.world();
        let servers = world.all("servers");
        (servers.len() == 2 && servers.iter().all(|server| server["status"] == "running")).then_some(())
    });
    signal(child.id(), Signal::INT);
    let interrupted = ended(child);
    assert_eq!(interrupted.code, None, "the CLI should die from SIGINT so that the shell sees the interrupt");
    let interrupted = interrupted.json();
    fits("error", &interrupted);
    assert_eq!(interrupted["error"]["reason"], "interrupted");
    let message = interrupted["error"]["message"].as_str().unwrap();
    for way in ["morpheus plant cloud --nodes 2 --name grove", "morpheus teardown grove"] {
        assert!(message.contains(way), "{message}");
    }
    assert_eq!(cloud.api.world().all("servers").len(), 2);
    said(&mut teardown(&laptop)).exits(0);
    nothing_is_left(&cloud);
}
