//! Tests of a local forest's lifecycle, from planting to teardown.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::json;

use crate::kit::{Home, cut, kill, run_at_terminal, said, until};
use crate::schema::check;

#[test]
fn three_node_forest_can_be_planted_inspected_and_torn_down() {
    let home = Home::new();
    let planted = home.planted(&["medium", "--name", "grove", "--json"]).exits(0).json();
    check("action", &planted);
    assert_eq!(planted["nodes"].as_array().unwrap().len(), 3);
    assert_eq!(home.agents("grove").len(), 3);

    let list = home.run(&["list", "--json"]).exits(0).json();
    check("list", &list);
    assert_eq!(list["forests"][0]["size"], "medium");
    assert_eq!(list["forests"][0]["nodes"].to_string(), "3");
    let status = home.run(&["status", "grove", "--json"]).exits(0).json();
    check("status", &status);
    assert_eq!((&status["status"], status["client_urls"].as_array().unwrap().len()), (&json!("pass"), 3));
    let grow = home.run(&["grow", "grove", "--json"]).exits(0).json();
    check("grow", &grow);
    assert_eq!((grow["total_connections"].to_string(), &grow["cpu_high"]), ("6".to_owned(), &json!(false)));

    let taken = home.planted(&["--name", "grove", "--json"]).exits(1).json();
    check("error", &taken);
    assert_eq!(taken["error"]["reason"], "name_taken");
    let gone = home.run(&["teardown", "grove", "--yes", "--json"]).exits(0).json();
    check("action", &gone);
    home.has_nothing_of("grove");
    home.run(&["status", "grove"]).exits(3);
}

#[test]
fn text_output_shows_tables_and_a_client_url() {
    let home = Home::new();
    let planted = home.planted(&["--name", "grove"]).exits(0);
    assert!(
        planted.out.contains("grove is ready") && planted.out.contains("clients:  nats://127."),
        "{planted:?}"
    );
    assert!(planted.err.contains("grove-node-1  ready"), "{planted:?}");
    assert!(!planted.out.contains('\u{1b}') && !planted.err.contains('\u{1b}'), "piped output must not contain colour codes");
    assert!(home.run(&["list"]).exits(0).out.contains("grove   local"));
    assert!(home.run(&["status", "grove"]).exits(0).out.starts_with("grove: pass\n"));
    assert!(
        home.run(&["grow", "grove"])
            .exits(0)
            .out
            .contains("1 of 1 node answer; 2 clients, the agents' own among them")
    );
    let asks = home.run(&["teardown", "grove"]).exits(2);
    assert!(asks.err.contains("--yes"), "{asks:?}");
    assert_eq!(home.agents("grove").len(), 1, "an unconfirmed teardown must not stop the agent");
}

#[test]
fn dry_run_reports_the_plan_and_changes_nothing() {
    let home = Home::new();
    let planned = home.planted(&["large", "--name", "grove", "--dry-run", "--json"]).exits(0).json();
    check("action", &planned);
    assert_eq!(planned["nodes"][4]["status"], "planned");
    assert_eq!(home.registry(), json!({}));
    let planted = home.planted(&["large", "--name", "grove", "--json"]).exits(0).json();
    assert_eq!(planted["nodes"][4]["ip"], planned["nodes"][4]["ip"]);
}

#[test]
fn plant_timeout_names_the_unhealthy_node_and_its_check() {
    let home = Home::new();
    // The timeout leaves enough time for the other two nodes on a loaded machine.
    let mut plant = home.plant(&["medium", "--name", "grove", "--timeout", "15s"]);
    let late = said(plant.env("FAKE_WARN", "grove-node-2")).exits(4);
    assert!(late.err.contains("nodes  2 of 3 are ready"), "{late:?}");
    let late = said(
        home.plant(&["medium", "--name", "grove", "--timeout", "1", "--json"])
            .env("FAKE_WARN", "grove-node-2"),
    );
    let late = late.exits(4).json();
    check("action", &late);
    let message = late["error"]["message"].as_str().unwrap();
    for part in [
        "1 of 3",
        "grove-node-2: nats:jetstream: no leader here (jetstream_no_leader)",
        "morpheus logs grove grove-node-2",
    ] {
        assert!(message.contains(part), "{message}");
    }
    let status = home.run(&["status", "grove", "--json"]).exits(4).json();
    assert_eq!(status["status"], "warn");
    // Running the same command again resumes the plant and restarts the stopped agents.
    for pid in home.agents("grove") {
        kill(pid);
    }
    home.planted(&["medium", "--name", "grove"]).exits(0);
}

#[test]
fn agent_exit_is_reported_immediately_with_its_last_log_line() {
    let home = Home::new();
    let mut plant = home.plant(&["--name", "grove", "--timeout", "600", "--json"]);
    let ended = said(plant.env("FAKE_EXIT", "grove-node-1")).exits(4).json();
    assert_eq!(ended["nodes"][0]["status"], "exited");
    assert!(ended["error"]["message"].as_str().unwrap().contains("FAKE_EXIT is set"), "{ended}");
}

#[test]
fn grow_adds_the_next_node_numbers_and_auto_adds_none_when_idle() {
    let home = Home::new();
    home.planted(&["--name", "grove"]).exits(0);
    let grown = home.run(&["grow", "grove", "--nodes", "2", "--json"]).exits(0).json();
    check("grow", &grown);
    assert_eq!(grown["added"], json!(["grove-node-2", "grove-node-3"]));
    let quiet = home.run(&["grow", "grove", "--auto"]).exits(0).json();
    assert_eq!((quiet["added"].clone(), home.agents("grove").len()), (json!([]), 3));
}

#[test]
fn auto_grow_adds_nodes_under_load_within_the_limit_and_cooldown() {
    let home = Home::new();
    said(home.plant(&["--name", "grove"]).env("FAKE_CPU", "95")).exits(0);
    let mut auto = home.command(&["grow", "grove", "--auto", "--max-nodes", "2"]);
    let grown = said(auto.env("FAKE_CPU", "95")).exits(0).json();
    assert_eq!((&grown["added"], &grown["cpu_high"]), (&json!(["grove-node-2"]), &json!(true)));
    assert_eq!(
        home.run(&["grow", "grove", "--auto", "--max-nodes", "2"]).exits(0).json()["added"],
        json!([])
    );
    // The limit now allows more nodes and the load is still high, but the cooldown has not passed.
    let auto = |arguments: &[&str]| {
        let mut command = home.command(&[&["grow", "grove", "--auto"], arguments].concat());
        said(command.env("FAKE_CPU", "95")).exits(0)
    };
    let waits = auto(&[]);
    assert_eq!(waits.json()["added"], json!([]));
    assert!(waits.err.contains("no other for") && waits.err.contains("seconds"), "{waits:?}");
    assert_eq!(auto(&["--cooldown", "0"]).json()["added"], json!(["grove-node-3"]));
}

#[test]
fn grow_offers_to_add_a_node_under_load_only_on_a_terminal() {
    let home = Home::new();
    said(home.plant(&["--name", "grove"]).env("FAKE_CPU", "95")).exits(0);
    let quiet = home.run(&["grow", "grove"]).exits(0);
    assert!(!quiet.err.contains("[y/N]") && quiet.out.contains("morpheus grow grove --nodes 1"), "{quiet:?}");
    assert!(!quiet.out.contains('\u{1b}') && !quiet.err.contains('\u{1b}'), "piped output must not contain colour codes: {quiet:?}");
    for (answer, nodes) in [("", 1), ("y", 2)] {
        let mut grow = home.command(&["grow", "grove"]);
        grow.env("FAKE_CPU", "95");
        let (_, shown) = run_at_terminal(grow, answer);
        assert!(shown.contains("add a node to grove? [y/N]"), "{shown}");
        assert_eq!(home.agents("grove").len(), nodes, "{shown}");
    }
}

#[test]
fn repair_restarts_dead_agents_and_leaves_running_ones_alone() {
    let home = Home::new();
    home.planted(&["medium", "--name", "grove"]).exits(0);
    let before = home.agents("grove");
    kill(before[0]);
    until("the killed agent has exited", || home.agents("grove").len() == 2);
    home.run(&["repair", "grove"]).exits(0);
    let after = home.agents("grove");
    assert_eq!(after.len(), 3);
    assert!(before[1..].iter().all(|pid| after.contains(pid)));
    // Simulate a reboot by killing every process.
    for pid in home.pids("forests/") {
        kill(pid);
    }
    until("all killed processes have exited", || home.pids("forests/").is_empty());
    home.run(&["status", "grove"]).exits(4);
    home.run(&["repair", "grove"]).exits(0);
    home.run(&["status", "grove"]).exits(0);
}

#[test]
fn teardown_stops_the_engine_of_a_dead_agent() {
    let home = Home::new();
    home.planted(&["--name", "grove"]).exits(0);
    kill(home.agents("grove")[0]);
    until("the killed agent has exited", || home.agents("grove").is_empty());
    assert_eq!(home.pids("forests/grove/").len(), 1, "the engine must outlive its killed agent");
    home.run(&["teardown", "grove", "--yes"]).exits(0);
    home.has_nothing_of("grove");
}

#[test]
fn several_local_forests_are_independent() {
    let home = Home::new();
    let start = |name| {
        home.plant(&["medium", "--name", name]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    };
    for mut plant in [start("grove"), start("elm")] {
        assert!(plant.wait().unwrap().success());
    }
    let named = home.planted(&["--json"]).exits(0).json()["forest_id"].as_str().unwrap().to_owned();
    home.run(&["teardown", "grove", "--yes"]).exits(0);
    home.has_nothing_of("grove");
    home.run(&["status", "elm"]).exits(0);
    home.run(&["status", &named]).exits(0);
}

#[test]
fn logs_can_be_filtered_by_node_and_time_and_followed() {
    let home = Home::new();
    home.planted(&["medium", "--name", "grove"]).exits(0);
    let all = home.run(&["logs", "grove", "--json"]).exits(0).out;
    let lines: Vec<serde_json::Value> = all.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    lines.iter().for_each(|line| check("logs", line));
    assert_eq!(lines.iter().filter(|line| line["source"] == "engine").count(), 3);
    let one = home.run(&["logs", "grove", "grove-node-2"]).exits(0).out;
    assert!(one.lines().all(|line| line.starts_with("grove-node-2 ")) && one.contains("up"), "{one}");
    assert_eq!(home.run(&["logs", "grove", "--since", "2099-01-01T00:00:00Z"]).exits(0).out, "");
    assert_eq!(
        home.run(&["logs", "grove", "--tail", "1"]).exits(0).out.lines().count(),
        3,
        "--tail 1 must print one line per node"
    );
    let wrong = home.run(&["logs", "grove", "grove-node-9"]).exits(3);
    assert!(wrong.err.contains("known: grove-node-1, grove-node-2"), "{wrong:?}");

    let mut follow =
        home.command(&["logs", "grove", "grove-node-1", "-f"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(follow.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("up")));
    let log = home.state().join("forests/grove/grove-node-1/agent.log");
    let mut log = std::fs::File::options().append(true).open(log).unwrap();
    std::io::Write::write_all(&mut log, b"something new\n").unwrap();
    assert!(lines.any(|line| line.ends_with("something new")));
    cut(follow);
}
