//! Tests of usage errors and other command-line behaviour.

use crate::kit::{TempHome, fake_agent_path, run_command};
use crate::schema::assert_matches_schema;

#[test]
fn plant_command_without_a_provider_or_config_suggests_local_and_cloud() {
    let home = TempHome::new();
    let output = home.run(&["plant"]).assert_exit_code(2);
    assert!(
        output.stderr.contains("morpheus plant local") && output.stderr.contains("morpheus plant cloud"),
        "{output:?}"
    );
    let json = home.run(&["plant", "--json"]).assert_exit_code(2).json();
    assert_matches_schema("error", &json);
}

#[test]
fn creating_a_cloud_cluster_reports_each_missing_config_setting() {
    let home = TempHome::new();
    let plant_error = |code: i32| {
        let output = home.run(&["plant", "cloud", "--json"]).assert_exit_code(code).json();
        assert_matches_schema("error", &output);
        let error = &output["error"];
        (error["reason"].as_str().unwrap().to_owned(), error.to_string())
    };
    let (reason_code, message) = plant_error(78);
    assert!(
        reason_code == "config_unreadable" && message.contains("morpheus config init cloud"),
        "{message}"
    );
    let config = home.path().join(".morpheus/config.yaml");
    std::fs::create_dir(home.path().join(".morpheus")).unwrap();
    std::fs::write(&config, "machine: { provider: hetzner }\n").unwrap();
    let (reason_code, message) = plant_error(78);
    assert!(reason_code == "config_invalid" && message.contains("registry.type"), "{message}");
    assert!(message.contains("morpheus config init cloud"), "{message}");
    let storage =
        "{ type: storagebox, url: \"https://127.0.0.1:9/registry.json\", username: u, password: p }";
    std::fs::write(&config, format!("machine: {{ provider: hetzner }}\nregistry: {storage}\n")).unwrap();
    let (reason_code, message) = plant_error(1);
    assert!(reason_code == "hetzner_no_token" && message.contains("HCLOUD_TOKEN"), "{message}");
    let output = home.run(&["plant"]).assert_exit_code(1);
    assert!(output.stderr.contains("no Hetzner Cloud API token"), "{output:?}");
}

#[test]
fn check_command_does_not_mention_http_headers_for_a_directory_share() {
    let home = TempHome::new();
    let config = format!("registry: {{ type: local, path: '{}/registry.json' }}", home.path().display());
    std::fs::write(home.path().join("share.yaml"), config).unwrap();
    let output = home.run(&["config", "check", "storage", "--config", "share.yaml"]).assert_exit_code(0);
    assert!(output.stdout.contains("the share is writable"), "{output:?}");
    assert!(!output.stdout.contains("If-Match"), "{output:?}");
}

#[test]
fn check_command_reports_setup_problems_with_their_fixes() {
    let home = TempHome::new();
    let output = home.run(&["config", "check", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("setup-check", &output);
    assert_eq!(output["checks"].as_array().unwrap().len(), 2, "no provider is in use: {output}");
    home.run(&["config", "init"]).assert_exit_code(0);
    home.run(&["config", "set", "machine.provider", "hetzner"]).assert_exit_code(0);
    let config = home.run(&["config", "check", "config", "--json"]).assert_exit_code(1).json();
    assert_matches_schema("setup-check", &config);
    let item = |name: &str| {
        let checks = config["checks"].as_array().unwrap();
        checks
            .iter()
            .find(|item| item["name"] == name)
            .unwrap_or_else(|| panic!("check {name} is missing from the output"))
            .clone()
    };
    assert_eq!(
        (&item("file")["status"], &item("registry")["reason"]),
        (&"pass".into(), &"config_invalid".into())
    );
    let ssh = home.run(&["config", "check", "ssh"]).assert_exit_code(1);
    assert!(ssh.stdout.contains("ssh-keygen -t ed25519"), "{ssh:?}");
    assert!(home.run(&["config", "check", "weather"]).assert_exit_code(2).stderr.contains("possible values"));
}

#[test]
fn misspelled_forest_name_or_subcommand_gets_a_did_you_mean_suggestion() {
    let home = TempHome::new();
    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    for command in ["status", "grow", "logs", "teardown"] {
        let output = home.run(&[command, "grvoe"]).assert_exit_code(3);
        assert!(
            output.stderr.contains("forest `grvoe` not found (did you mean `grove`?); known forests: grove"),
            "{output:?}"
        );
    }
    let json = home.run(&["status", "pine", "--json"]).assert_exit_code(3).json();
    assert!(json["error"].to_string().contains("pass its spec file"), "{json:#}");
    assert_matches_schema("error", &json);
    assert_eq!(json["error"]["reason"], "forest_unknown");
    assert!(home.run(&["statsu", "grove"]).assert_exit_code(2).stderr.contains("similar"));
}

#[test]
fn commands_without_a_forest_name_use_the_only_forest_or_the_selected_default() {
    let home = TempHome::new();
    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    assert_eq!(
        home.run(&["status", "--json"]).json()["forest_id"],
        "grove",
        "the only forest must be the default"
    );
    home.run_plant(&["--name", "elm"]).assert_exit_code(0);
    assert!(home.run(&["status"]).assert_exit_code(2).stderr.contains("<FOREST>"));
    let run_with_default = |args: &[&str]| run_command(home.command(args).env("MORPHEUS_FOREST", "elm"));
    assert_eq!(run_with_default(&["status", "--json"]).json()["forest_id"], "elm");
    assert!(
        run_with_default(&["teardown", "--yes"]).assert_exit_code(2).stderr.contains("<FOREST>"),
        "teardown must require an explicit forest name"
    );
}

#[test]
fn command_line_usage_errors_are_printed_as_json_with_the_json_flag() {
    let home = TempHome::new();
    for invalid_args in
        [&["plnt", "--json"][..], &["plant", "local", "--name", "Grove", "--json"], &["grow", "--json"]]
    {
        let json = home.run(invalid_args).assert_exit_code(2).json();
        assert_matches_schema("error", &json);
        assert_eq!(json["error"]["reason"], "usage");
    }
}

#[test]
fn missing_agent_or_nats_server_binary_is_reported_with_advice() {
    let home = TempHome::new();
    let output = home.run(&["plant", "local", "--agent-binary", "/bin/true"]);
    // A developer's machine may have a nats-server in `/usr/bin`.
    assert!(
        ["nats-server/releases", "is not a forest-agent binary"]
            .iter()
            .any(|expected| output.stderr.contains(expected)),
        "{output:?}"
    );
    let output = home.run(&["plant", "local", "--agent-binary", "nothing-here"]).assert_exit_code(1);
    assert!(output.stderr.contains("nothing-here does not exist"), "{output:?}");
    assert_eq!(home.registry()["forests"].get("grove"), None);
}

#[test]
fn binaries_that_are_not_really_the_agent_or_nats_server_are_refused_before_any_change() {
    let home = TempHome::new();
    let agent = fake_agent_path();
    let assert_refused = |args: &[&str], reason: &str| {
        let before = home.registry();
        let output = home.run(&[args, &["--json"]].concat()).assert_exit_code(1).json();
        assert_eq!(output["error"]["reason"], reason, "{output:#}");
        assert_eq!(home.registry(), before);
    };
    let plant = ["plant", "local", "--name", "grove", "--engine-binary", "/bin/true", "--agent-binary"];
    assert_refused(&[&plant[..], &[agent.to_str().unwrap()]].concat(), "engine_not_executable");
    assert_refused(&[&plant[..], &["/bin/true"]].concat(), "agent_start");
    let _ = home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    assert_refused(&["upgrade", "grove", "--engine-binary", "/bin/true"], "engine_not_executable");
    assert_refused(&["upgrade", "grove", "--agent-binary", "/bin/true"], "agent_start");
    let _ = home.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
}

#[test]
fn new_local_cluster_avoids_a_loopback_subnet_that_already_has_a_listener() {
    let home = TempHome::new();
    let ip = || {
        let planted = home.run_plant(&["--name", "grove", "--json"]).assert_exit_code(0).json();
        home.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
        planted["nodes"][0]["ip"].as_str().expect("the node has no IP address").to_owned()
    };
    let first = ip();
    let _listener = std::net::TcpListener::bind(format!("{first}:8223")).unwrap();
    assert_ne!(ip(), first);
}

#[test]
fn completions_command_prints_a_shell_completion_script() {
    let home = TempHome::new();
    assert!(home.run(&["config", "completions", "bash"]).assert_exit_code(0).stdout.contains("_morpheus"));
    assert_matches_schema(
        "completions",
        &home.run(&["config", "completions", "zsh", "--json"]).assert_exit_code(0).json(),
    );
}

#[test]
fn version_command_matches_the_version_flag() {
    let home = TempHome::new();
    assert_eq!(
        home.run(&["version"]).assert_exit_code(0).stdout,
        home.run(&["--version"]).assert_exit_code(0).stdout
    );
    assert_matches_schema("version", &home.run(&["version", "--json"]).assert_exit_code(0).json());
}

#[test]
fn init_cloud_without_a_token_names_the_environment_variable() {
    let output = TempHome::new().run(&["config", "init", "cloud"]).assert_exit_code(2);
    assert!(output.stderr.contains("HCLOUD_TOKEN") && !output.stderr.contains("argument"), "{output:?}");
}

#[test]
fn plant_command_takes_an_unknown_word_for_a_machine_only_with_the_target_ssh() {
    let output = TempHome::new().run(&["plant", "local", "meduim"]).assert_exit_code(2);
    assert!(output.stderr.contains("meduim is neither") && output.stderr.contains("medium"), "{output:?}");
}

#[test]
fn forest_of_a_spec_file_is_not_called_unknown_if_no_machine_can_be_asked() {
    let home = TempHome::new();
    let refusal = "echo 'ssh: connect to host nats-1 port 22: Connection refused' >&2; exit 255";
    forest_basics::testing::write_script(&home.path().join("ssh"), &format!("#!/bin/sh\n{refusal}\n"));
    std::fs::write(home.path().join("oak.yaml"), "name: oak\nmachines: [nats-1]\n").unwrap();

    let output = run_command(home.command(&["status", "oak.yaml"]).env("PATH", home.path()));

    assert!(output.stderr.contains("Connection refused"), "{output:?}");
}

#[test]
fn version_shows_the_commit_of_a_build_from_a_git_checkout() {
    let mut git = std::process::Command::new("git");
    git.current_dir(env!("CARGO_MANIFEST_DIR")).args(["ls-files", "--error-unmatch", "Cargo.toml"]);
    let is_checkout = git.output().is_ok_and(|output| output.status.success());
    let home = TempHome::new();

    let version = home.run(&["version", "--json"]).assert_exit_code(0).json();

    let commit = version["commit"].as_str();
    assert_eq!(commit.is_some(), is_checkout || option_env!("FOREST_COMMIT").is_some(), "{version}");
    assert!(home.run(&["--version"]).assert_exit_code(0).stdout.contains(commit.unwrap_or_default()));
}

#[test]
fn upgrade_refuses_contradictory_or_incomplete_choices_of_binaries() {
    let home = TempHome::new();
    for options in [
        "--bundled-agent --agent-binary a",
        "--engine-version 2.15.1 --engine-binary a",
        "--engine-version latest",
        "--bundled-agent --downgrade",
    ] {
        let args: Vec<&str> = ["upgrade", "grove"].into_iter().chain(options.split(' ')).collect();
        home.run(&args).assert_exit_code(2);
    }
    // Valid options get as far as the lookup of the forest.
    home.run(&["upgrade", "grove", "--engine-version", "2.12.8", "--downgrade"]).assert_exit_code(3);
}

#[test]
fn option_that_would_be_ignored_is_a_usage_error() {
    let home = TempHome::new();
    let exposed = home.run_plant(&["--name", "grove", "--accept-exposure"]).assert_exit_code(2);
    assert!(format!("{exposed:?}").contains("applies only to NimsForest"), "{exposed:?}");

    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    std::fs::write(home.path().join("grove.yaml"), "name: grove").unwrap();
    let other_server = home.path().join("other-server");
    std::fs::copy(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake-nats-server"), &other_server).unwrap();
    std::fs::write(&other_server, std::fs::read_to_string(&other_server).unwrap() + "\n").unwrap();

    for (line, ignored) in [
        ("grow grove --nodes 1 --machine spare", "--machine"),
        ("grow grove --auto --machine spare", "--machine"),
        ("grow grove --nodes 1 --max-nodes 1", "--max-nodes"),
        ("grow grove --nodes 1 --cooldown 1h", "--cooldown"),
        ("grow grove --nodes 1 --threshold 50", "--threshold"),
        ("grow grove --nodes 1 --engine-binary other-server", "other-server"),
        ("grow grove --engine-binary other-server", "--engine-binary"),
        ("node replace grove grove-node-1 --machine spare", "--machine"),
        ("node repair grove --machine spare", "--machine"),
        ("node repair grove --engine-binary other-server", "other-server"),
        ("node repair grove --standby-binary other-server", "--standby-binary"),
        ("apply -f grove.yaml --agent-binary /bin/true", "/bin/true"),
        ("user add grove shop --no-publish --deny-publish a", "--deny-publish"),
        ("user add grove shop --no-subscribe --deny-subscribe a", "--deny-subscribe"),
        ("config check ssh --fix", "--fix"),
    ] {
        let output = home.run(&line.split(' ').collect::<Vec<_>>());
        assert!(output.code == Some(2) && output.stderr.contains(ignored), "{line}: {output:?}");
    }

    // A script may repeat the binary with which it has planted the forest.
    let mut apply = home.command(&["apply", "-f", "grove.yaml", "--dry-run", "--agent-binary"]);
    run_command(apply.arg(fake_agent_path())).assert_exit_code(0);
}
