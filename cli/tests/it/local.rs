//! Tests of a local forest's lifecycle, from planting to teardown.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;

use serde_json::json;

use crate::kit::{
    TempHome, kill, kill_and_reap, run_at_terminal, run_at_terminal_of_width, run_command, wait_until,
};
use crate::schema::assert_matches_schema;

#[test]
fn local_three_node_cluster_can_be_created_inspected_and_torn_down() {
    let home = TempHome::new();
    let planted = home.run_plant(&["medium", "--name", "grove", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("change", &planted);
    assert_eq!(planted["nodes"].as_array().unwrap().len(), 3);
    assert_eq!(home.agent_pids("grove").len(), 3);

    let list = home.run(&["list", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("list", &list);
    assert_eq!(list["forests"][0]["size"], "medium");
    assert_eq!(list["forests"][0]["nodes"].to_string(), "3");
    let status = home.run(&["status", "grove", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("status", &status);
    assert_eq!((&status["status"], status["client_urls"].as_array().unwrap().len()), (&json!("pass"), 3));
    let grow = home.run(&["grow", "grove", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("grow", &grow);
    assert_eq!((grow["total_connections"].to_string(), &grow["cpu_high"]), ("6".to_owned(), &json!(false)));

    let name_taken = home.run_plant(&["--name", "grove", "--json"]).assert_exit_code(1).json();
    assert_matches_schema("error", &name_taken);
    assert_eq!(name_taken["error"]["reason"], "name_taken");
    let teardown = home.run(&["teardown", "grove", "--yes", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("change", &teardown);
    home.assert_forest_removed("grove");
    home.run(&["status", "grove"]).assert_exit_code(3);
}

#[test]
fn human_readable_cli_output_shows_tables_and_a_nats_client_url() {
    let home = TempHome::new();
    let planted = home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    assert!(
        planted.stdout.contains("grove is ready") && planted.stdout.contains("clients:  nats://127."),
        "{planted:?}"
    );
    assert!(planted.stderr.contains("grove-node-1  ready"), "{planted:?}");
    assert!(
        !planted.stdout.contains('\u{1b}') && !planted.stderr.contains('\u{1b}'),
        "piped output must not contain colour codes"
    );
    assert!(home.run(&["list"]).assert_exit_code(0).stdout.contains("grove   local"));
    assert!(home.run(&["status", "grove"]).assert_exit_code(0).stdout.starts_with("grove: pass\n"));
    assert!(
        home.run(&["grow", "grove"]).assert_exit_code(0).stdout.contains("1 of 1 node reachable; 2 clients")
    );
    let unconfirmed = home.run(&["teardown", "grove"]).assert_exit_code(2);
    assert!(unconfirmed.stderr.contains("--yes"), "{unconfirmed:?}");
    assert_eq!(home.agent_pids("grove").len(), 1, "an unconfirmed teardown must not stop the agent");
}

#[test]
fn cluster_creation_dry_run_lists_the_planned_nodes_and_changes_nothing() {
    let home = TempHome::new();
    let planned =
        home.run_plant(&["large", "--name", "grove", "--dry-run", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("change", &planned);
    assert_eq!(planned["result"], "planned");
    assert_eq!(planned["changes"][5]["subject"], "grove-node-5");
    assert_eq!(home.registry(), json!({}));
    assert!(!home.state_dir().join("forests").exists());
    let planted = home.run_plant(&["large", "--name", "grove", "--json"]).assert_exit_code(0).json();
    assert_eq!(planted["changes"], planned["changes"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn cluster_creation_timeout_names_the_unhealthy_node_and_its_failing_health_check() {
    let home = TempHome::new();
    // The timeout leaves enough time for the other two nodes on a loaded machine.
    let mut plant = home.plant_command(&["medium", "--name", "grove", "--timeout", "15s"]);
    let timed_out = run_command(plant.env("FAKE_WARN", "grove-node-2")).assert_exit_code(4);
    let is_ready = [1, 2, 3].map(|number| timed_out.stderr.contains(&format!("grove-node-{number}  ready")));
    assert_eq!(is_ready, [true, false, true], "{timed_out:?}");
    let timed_out = run_command(
        home.plant_command(&["medium", "--name", "grove", "--timeout", "1", "--json"])
            .env("FAKE_WARN", "grove-node-2"),
    );
    let timed_out = timed_out.assert_exit_code(4).json();
    assert_matches_schema("change", &timed_out);
    let message = timed_out["error"]["message"].as_str().unwrap();
    for part in ["1 of 3", "grove-node-2: nats:jetstream: the meta group has no leader (jetstream_no_leader)"]
    {
        assert!(message.contains(part), "{message}");
    }
    let next = timed_out["error"]["next"].as_str().unwrap();
    assert!(next.contains("morpheus logs grove grove-node-2") && next.contains("resume with"), "{next}");
    let status = home.run(&["status", "grove", "--json"]).assert_exit_code(4).json();
    assert_eq!(status["status"], "warn");
    // Running the same command again resumes the plant and restarts the stopped agents.
    for pid in home.agent_pids("grove") {
        kill(pid);
    }
    home.run_plant(&["medium", "--name", "grove"]).assert_exit_code(0);
}

#[test]
fn agent_exit_during_cluster_creation_is_reported_immediately_with_its_last_log_line() {
    let home = TempHome::new();
    let mut plant = home.plant_command(&["--name", "grove", "--timeout", "600", "--json"]);
    let output = run_command(plant.env("FAKE_EXIT", "grove-node-1")).assert_exit_code(4).json();
    assert_eq!(output["nodes"][0]["status"], "exited");
    assert!(output["error"]["message"].as_str().unwrap().contains("FAKE_EXIT is set"), "{output}");
}

#[test]
fn spinner_shows_its_whole_reason_at_45_columns() {
    const ERASE_LINE: &str = "\u{1b}[2K";
    let home = TempHome::new();
    let mut plant = home.plant_command(&["--name", "grove", "--yes"]);
    plant.env("FAKE_EXIT", "grove-node-1").env("TERM", "xterm").env("NO_COLOR", "1");

    let (_, output) = run_at_terminal_of_width(plant, 45, "");

    let spinner = output.split(ERASE_LINE).find(|frame| frame.contains("the agent exited")).unwrap();
    let words: Vec<_> = spinner.split_whitespace().collect();
    assert!(words.join(" ").contains("exiting because FAKE_EXIT is set"), "{spinner:?}");
    assert!(!spinner.contains("error:"), "no spinner was drawn: {output:?}");
    assert!(spinner.lines().skip(1).all(|line| line.starts_with("    ")), "{spinner:?}");
}

#[test]
fn grow_command_numbers_new_nodes_consecutively_and_auto_mode_adds_none_when_idle() {
    let home = TempHome::new();
    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    let grown = home.run(&["grow", "grove", "--nodes", "2", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("change", &grown);
    let added: Vec<_> = grown["nodes"].as_array().unwrap().iter().map(|node| &node["node_id"]).collect();
    assert_eq!(added, ["grove-node-2", "grove-node-3"]);
    let output = home.run(&["grow", "grove", "--auto"]).assert_exit_code(0).json();
    assert_eq!((output["added"].clone(), home.agent_pids("grove").len()), (json!([]), 3));
}

#[test]
fn auto_grow_adds_nodes_under_load_within_the_limit_and_cooldown() {
    let home = TempHome::new();
    run_command(home.plant_command(&["--name", "grove"]).env("FAKE_CPU", "95")).assert_exit_code(0);
    let mut auto = home.command(&["grow", "grove", "--auto", "--max-nodes", "2"]);
    let grown = run_command(auto.env("FAKE_CPU", "95")).assert_exit_code(0).json();
    assert_eq!((&grown["added"], &grown["cpu_high"]), (&json!(["grove-node-2"]), &json!(true)));
    assert!(grown["reasons"].to_string().contains("`morpheus stream rebalance grove`"), "{grown:#}");
    assert_eq!(
        home.run(&["grow", "grove", "--auto", "--max-nodes", "2"]).assert_exit_code(0).json()["added"],
        json!([])
    );
    // The limit now allows more nodes and the load is still high, but the cooldown has not passed.
    let auto = |arguments: &[&str]| {
        let mut command = home.command(&[&["grow", "grove", "--auto"], arguments].concat());
        run_command(command.env("FAKE_CPU", "95")).assert_exit_code(0)
    };
    let in_cooldown = auto(&[]);
    assert_eq!(in_cooldown.json()["added"], json!([]));
    assert!(
        in_cooldown.stderr.contains("the cooldown after the last order ends in")
            && in_cooldown.stderr.contains("seconds"),
        "{in_cooldown:?}"
    );
    assert_eq!(auto(&["--cooldown", "0"]).json()["added"], json!(["grove-node-3"]));

    let assert_adds_none = |obstacle: &str| {
        let report = auto(&["--cooldown", "0"]).json();
        assert_eq!(report["added"], json!([]));
        assert!(report["reasons"].to_string().contains(obstacle), "{report:#}");
    };
    // The fake agent serves no request of a restart.
    let restart = home.run(&["node", "restart", "grove", "--yes"]);
    assert!(restart.stderr.contains("resume with"), "{restart:?}");
    assert_adds_none("is unfinished");
    kill(home.agent_pids("grove")[0]);
    wait_until("the killed agent has exited", || home.agent_pids("grove").len() == 2);
    assert_adds_none("not all nodes are healthy");
}

#[test]
fn grow_offers_to_add_a_node_under_load_only_on_a_terminal() {
    let home = TempHome::new();
    run_command(home.plant_command(&["--name", "grove"]).env("FAKE_CPU", "95")).assert_exit_code(0);
    let output = home.run(&["grow", "grove"]).assert_exit_code(0);
    assert!(
        !output.stderr.contains("[y/N]") && output.stdout.contains("morpheus grow grove --nodes 1"),
        "{output:?}"
    );
    assert!(
        !output.stdout.contains('\u{1b}') && !output.stderr.contains('\u{1b}'),
        "piped output must not contain colour codes: {output:?}"
    );
    for (answer, nodes) in [("", 1), ("y", 2)] {
        let mut grow = home.command(&["grow", "grove"]);
        grow.env("FAKE_CPU", "95");
        let (_, terminal_output) = run_at_terminal(grow, answer);
        assert!(
            terminal_output.contains("grove-node-2") && terminal_output.contains("apply this plan? [y/N]"),
            "{terminal_output}"
        );
        assert_eq!(home.agent_pids("grove").len(), nodes, "{terminal_output}");
    }
}

#[test]
fn repair_restarts_dead_agents_and_leaves_running_ones_alone() {
    let home = TempHome::new();
    home.run_plant(&["medium", "--name", "grove"]).assert_exit_code(0);
    let before = home.agent_pids("grove");
    kill(before[0]);
    wait_until("the killed agent has exited", || home.agent_pids("grove").len() == 2);
    home.run(&["node", "repair", "grove"]).assert_exit_code(0);
    let after = home.agent_pids("grove");
    assert_eq!(after.len(), 3);
    assert!(before[1..].iter().all(|pid| after.contains(pid)));
    // Simulate a reboot by killing every process.
    for pid in home.pids_using("forests/") {
        kill(pid);
    }
    wait_until("all killed processes have exited", || home.pids_using("forests/").is_empty());
    home.run(&["status", "grove"]).assert_exit_code(4);
    home.run(&["node", "repair", "grove"]).assert_exit_code(0);
    home.run(&["status", "grove"]).assert_exit_code(0);
}

#[test]
fn repair_and_start_fail_if_the_streams_cannot_be_read() {
    let home = TempHome::new();
    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    for verb in ["repair", "start"] {
        let mut command = home.command(&["node", verb, "grove", "--timeout", "1s", "--json"]);
        let report = run_command(command.env("FAKE_UNREADABLE_STREAMS", "1")).assert_exit_code(4).json();
        assert!(report["error"].to_string().contains("streams cannot be read"), "{report:#}");
    }
}

#[test]
fn repair_reports_only_warnings_that_last_and_gives_no_advice_on_the_load() {
    let home = TempHome::new();
    run_command(home.plant_command(&["--name", "grove"]).env("FAKE_CPU", "95")).assert_exit_code(0);
    let repair = |stale_reports: &str, timeout: &str| {
        let file = home.state_dir().join("forests/grove/grove-node-1/state/stale-reports");
        std::fs::write(file, stale_reports).unwrap();
        let output = home.run(&["node", "repair", "grove", "--timeout", timeout]).assert_exit_code(0);
        output.stdout + &output.stderr
    };
    let recovered = repair("10", "1m");
    assert!(!recovered.contains("has a warning") && !recovered.contains("load"), "{recovered}");
    let lasting = repair("1000", "1s");
    assert!(lasting.contains("grove-node-1 has a warning"), "{lasting}");
    assert!(
        home.run(&["grow", "grove"]).stdout.contains("the load is high; run `morpheus grow grove --nodes 1`")
    );
}

#[test]
fn teardown_keeps_the_keys_of_users_because_a_backup_may_be_in_any_directory() {
    let home = TempHome::new();
    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    let keys = home.path().join(".config/morpheus/clients/grove");
    std::fs::create_dir_all(&keys).unwrap();
    std::fs::write(keys.join("shop.nk"), "seed").unwrap();

    let teardown = home.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);

    assert_eq!(std::fs::read_to_string(keys.join("shop.nk")).unwrap(), "seed");
    assert!(teardown.stdout.contains("its users' keys stay on this machine"), "{teardown:?}");
}

#[test]
fn teardown_stops_a_nats_server_that_outlived_its_killed_agent() {
    let home = TempHome::new();
    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    kill(home.agent_pids("grove")[0]);
    wait_until("the killed agent has exited", || home.agent_pids("grove").is_empty());
    assert_eq!(home.pids_using("forests/grove/").len(), 1, "the engine must outlive its killed agent");
    home.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    home.assert_forest_removed("grove");
}

#[test]
fn tearing_down_one_local_cluster_leaves_the_others_running() {
    let home = TempHome::new();
    let start = |name| home.plant_command(&["medium", "--name", name]).stdout(Stdio::null()).spawn().unwrap();
    for mut plant in [start("grove"), start("elm")] {
        assert!(plant.wait().unwrap().success());
    }
    let generated_name =
        home.run_plant(&["--json"]).assert_exit_code(0).json()["forest_id"].as_str().unwrap().to_owned();
    home.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    home.assert_forest_removed("grove");
    home.run(&["status", "elm"]).assert_exit_code(0);
    home.run(&["status", &generated_name]).assert_exit_code(0);
}

#[test]
fn logs_can_be_filtered_by_node_and_time_and_followed() {
    let home = TempHome::new();
    home.run_plant(&["medium", "--name", "grove"]).assert_exit_code(0);
    let all_logs = home.run(&["logs", "grove", "--json"]).assert_exit_code(0).stdout;
    let lines: Vec<serde_json::Value> =
        all_logs.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    lines.iter().for_each(|line| assert_matches_schema("logs", line));
    assert_eq!(lines.iter().filter(|line| line["source"] == "engine").count(), 3);
    let node_logs = home.run(&["logs", "grove", "grove-node-2"]).assert_exit_code(0).stdout;
    assert!(
        node_logs.lines().all(|line| line.starts_with("grove-node-2 "))
            && node_logs.contains("fake agent is up"),
        "{node_logs}"
    );
    assert_eq!(
        home.run(&["logs", "grove", "--since", "2099-01-01T00:00:00Z"]).assert_exit_code(0).stdout,
        ""
    );
    assert_eq!(
        home.run(&["logs", "grove", "--tail", "1"]).assert_exit_code(0).stdout.lines().count(),
        3,
        "--tail 1 must print one line per node"
    );
    let unknown_node = home.run(&["logs", "grove", "grove-node-9"]).assert_exit_code(3);
    assert!(unknown_node.stderr.contains("known nodes: grove-node-1, grove-node-2"), "{unknown_node:?}");

    let mut follow =
        home.command(&["logs", "grove", "grove-node-1", "-f"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(follow.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("fake agent is up")));
    let log = home.state_dir().join("forests/grove/grove-node-1/agent.log");
    let mut log = std::fs::File::options().append(true).open(log).unwrap();
    std::io::Write::write_all(&mut log, b"something new\n").unwrap();
    assert!(lines.any(|line| line.ends_with("something new")));
    kill_and_reap(follow);
}

#[test]
fn logs_redact_a_variable_that_changes_while_they_are_followed_and_warn_if_the_secrets_are_unreadable() {
    let home = TempHome::new();
    let mut plant = home.plant_command(&["--nodes", "1", "--name", "grove", "--env", "API_KEY"]);
    run_command(plant.env("API_KEY", "first-canary")).assert_exit_code(0);
    let mut follow = home.command(&["logs", "grove", "-f"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(follow.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("fake agent is up")));

    run_command(home.command(&["env", "grove", "API_KEY"]).env("API_KEY", "second-canary"))
        .assert_exit_code(0);
    let log = home.state_dir().join("forests/grove/grove-node-1/agent.log");
    let mut log = std::fs::File::options().append(true).open(log).unwrap();
    std::io::Write::write_all(&mut log, b"values: first-canary second-canary\n").unwrap();
    let line = lines.find(|line| line.contains("values:")).unwrap();
    kill_and_reap(follow);
    assert!(line.ends_with("values: *** ***"), "{line}");

    std::fs::write(home.state_dir().join("secrets/grove.signed.json"), "{damaged").unwrap();
    std::fs::remove_dir_all(home.state_dir().with_file_name("documents")).unwrap();
    let stderr = home.run(&["logs", "grove"]).assert_exit_code(0).stderr;
    assert_eq!(stderr.matches("may show the forest's secrets").count(), 1, "{stderr}");
}

#[test]
fn plant_and_env_pass_no_credential_of_morpheus_to_a_node() {
    let home = TempHome::new();
    let token = "canary-token";
    let variables = [("HCLOUD_TOKEN", token), ("COPY", token), ("API_KEY", "harmless")];
    for name in ["variables", "forest.yaml"] {
        let path = home.path().join(name);
        std::fs::write(&path, format!("IN_FILE={token}\n")).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
    }
    let planted = run_command(home.plant_command(&["--name", "grove", "--env", "API_KEY"]).envs(variables))
        .assert_exit_code(0);
    assert!(
        planted.stderr.lines().any(|line| line.contains("API_KEY") && line.contains("sealed to the nodes")),
        "{planted:?}"
    );
    let inherited =
        std::fs::read_to_string(format!("/proc/{}/environ", home.agent_pids("grove")[0])).unwrap();
    assert!(!inherited.contains("HCLOUD_TOKEN"));

    for mut command in [
        home.plant_command(&["--env", "HCLOUD_TOKEN"]),
        home.plant_command(&["--env-file", "variables"]),
        home.plant_command(&["--file", "forest.yaml"]),
        home.command(&["env", "grove", "COPY"]),
        home.command(&["env", "grove", "--env-file", "variables"]),
    ] {
        let stderr = run_command(command.envs(variables)).assert_exit_code(2).stderr;
        assert!(stderr.contains("cannot upload") && !stderr.contains(token), "{stderr}");
    }
}

#[test]
fn machine_without_an_operator_key_observes_and_tears_down_but_never_takes_sealed_fields_for_empty() {
    let home = TempHome::new();
    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    std::fs::remove_file(home.path().join(".config/morpheus/config.yaml")).unwrap();

    for command in [&["export"][..], &["env"], &["node", "repair"], &["node", "restart"]] {
        let refused = home.run(&[command, &["grove", "--json"]].concat()).json();
        assert_eq!(refused["error"]["reason"], "operator_key", "{command:?}: {refused:#}");
    }
    for command in ["status", "logs"] {
        let output = home.run(&[command, "grove"]).assert_exit_code(0);
        assert!(output.stderr.contains("seal") || output.stdout.contains("seal"), "{output:?}");
    }
    home.run(&["list"]).assert_exit_code(0);
    home.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    home.assert_forest_removed("grove");
}
