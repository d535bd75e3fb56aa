//! Commands that do not change a forest: `--dry-run`, `list`, `status`, `connect`, `logs` and `config check`.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

use forest_tests::apache::PASSWORD;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{CloudServerSimulationMode, OperatorMachineFixture};
use forest_tests::command::RunningCommand;
use forest_tests::fake_hetzner::{ApiFaultInjectionRule, InjectedApiFault, TOKEN};
use forest_tests::process::{is_running, signal};
use forest_tests::terminal::PtySession;
use forest_tests::wait::wait_until;
use forest_tests::{nats, permissions};
use rustix::process::Signal;
use serde_json::json;

use crate::common::cloud::{assert_no_cloud_resources, cloud_with_backing, healthy_cloud};
use crate::common::schema::assert_matches_schema;

/// A fake ssh that logs its arguments. It prints a journal entry for `journalctl` and denies everything else.
const FAKE_SSH: &str = r#"#!/bin/sh
printf '%s\n' "$*" >>"$HOME/ssh.log"
case "$*" in
*journalctl*) printf '%s\n' '{"__REALTIME_TIMESTAMP":"1795377600000000","MESSAGE":"step share: mounted"}' ;;
*) echo "Permission denied (publickey)." >&2; exit 255 ;;
esac
"#;

fn with_fake_ssh(
    cli: &OperatorMachineFixture,
) -> impl Fn(&[&str]) -> forest_tests::cloud::CapturedCommandOutput {
    let dir = cli.path("bin");
    fs::create_dir(&dir).unwrap();
    forest_tests::executables::write_script(&dir.join("ssh"), FAKE_SSH);
    move |args| run_command(cli.command(args).env("PATH", format!("{}:/usr/bin:/bin", dir.display())))
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn cloud_dry_run_without_a_local_nats_server_names_the_release_but_does_not_download_it() {
    let (cloud, cli) = healthy_cloud();
    let mut plant = cli.command(&["plant", "cloud", "--dry-run", "--yes", "--agent-binary"]);
    plant.arg(forest_tests::cloud::cli_host::stripped_agent_binary());
    plant.env("MORPHEUS_NATS_RELEASE_URL", "http://127.0.0.1:1");
    // `PATH` may provide only `ip`, which starts morpheus in the CLI host's namespace.
    let bin = cli.path("only-ip");
    fs::create_dir(&bin).unwrap();
    let ip = ["/usr/sbin/ip", "/sbin/ip"].into_iter().find(|path| fs::exists(path).unwrap()).unwrap();
    std::os::unix::fs::symlink(ip, bin.join("ip")).unwrap();

    let output = run_command(plant.env("PATH", bin)).assert_exit_code(0);

    assert!(output.stdout.contains("-0000000000000000 from http://127.0.0.1:1/v2."), "{}", output.stdout);
    assert!(!cli.path(".cache").exists());
    assert_no_cloud_resources(&cloud);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn cli_state_files_have_safe_permissions() {
    permissions::with_own_umask(|clear_umask| {
        let (cloud, cli) = healthy_cloud();
        let run = with_fake_ssh(&cli);
        clear_umask();
        run_command(&mut cli.plant_command(&nats::server(), &["small", "--name", "grove"]))
            .assert_exit_code(0);
        cloud.register_members("grove");
        let _ = run(&["logs", "grove"]);
        let count =
            permissions::assert_safe_permissions(cli.home.path(), &[TOKEN, PASSWORD].map(str::to_owned));
        assert!(count > 8, "{count}");
    });
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn cloud_dry_run_shows_servers_prices_and_cloud_init_data_and_creates_nothing() {
    let (cloud, cli) = healthy_cloud();
    let dry_run = |extra_args: &[&str]| {
        let args = [&["medium", "--name", "grove", "--dry-run"], extra_args].concat();
        run_command(&mut cli.plant_command(&nats::server(), &args)).assert_exit_code(0)
    };
    let json = dry_run(&["--json"]).json();
    assert_matches_schema("change", &json);
    assert_eq!(json["new_servers"]["count"], 3);
    assert_eq!(json["new_servers"]["each"]["monthly"]["net"], "3.4900");

    let verbose = dry_run(&["-vv"]);
    for request in ["/server_types: 200 in ", "/morpheus/: 404 in "] {
        assert!(verbose.stderr.contains(request), "the log lacks {request}: {}", verbose.stderr);
    }

    let text = verbose.stdout;
    let (_, after_heading) = text.split_once("(secrets masked):\n").unwrap();
    let user_data = after_heading.split_once("\ndry run: ").unwrap().0.trim_end().to_owned();
    assert!(
        user_data.starts_with("#cloud-config\n") && user_data.contains("node_id: grove-node-1"),
        "{user_data}"
    );
    assert!(!user_data.contains("monitoring_from"), "{user_data}");
    assert!(!dry_run(&[]).stdout.contains("user data"));
    let mut settings = insta::Settings::clone_current();
    settings.add_filter(r"(agent|server)-x86_64-[0-9a-f]{16}", "$1-x86_64-SHA");
    settings.add_filter(r"\b[0-9a-f]{64}\b", "SHA256");
    settings.add_filter(r" from /[^ \n]*", " from BINARY");
    settings.bind(|| insta::assert_snapshot!("dry_run", text));
    assert_no_cloud_resources(&cloud);
    assert!(!cloud.share_dir().exists());
    assert!(cloud.api.project().request_log.iter().all(|request| request.method == "GET"));
    // The real user data equals the dry run's, except for the credentials.
    run_command(&mut cli.plant_command(&nats::server(), &["medium", "--name", "grove"])).assert_exit_code(0);
    let account = cloud.subaccount("grove-node-1");
    let node_key = cloud.node_key("grove-node-1").to_secret();
    let project = cloud.api.project();
    let created = project
        .request_log
        .iter()
        .rfind(|request| request.method == "POST" && request.body["name"] == "grove-node-1");
    let created = created.unwrap().body["user_data"].as_str().unwrap();
    let host_key = &created[created.find("-----BEGIN").unwrap()..created.rfind('"').unwrap()];
    let document = forest_tests::signed::read_document(&cloud.share_dir(), "grove");
    let redacted = created
        .replace(host_key, "********")
        .replace(node_key.expose(), "********")
        .replace(&document.operators[0].to_string(), "OPERATOR_KEY")
        .replace(&document.instance, "INSTANCE");
    // A dry run cannot know which version of the signed document the node will pin.
    let (before_counter, rest) = redacted.split_once(", min_counter: ").unwrap();
    let redacted = format!("{before_counter}{}", rest.trim_start_matches(|c: char| c.is_ascii_digit()));
    let redacted = redacted.replace(&account.password, "********").replace(&account.username, "u12345-subN");
    // In this simulation, subaccounts have their own port. URLs have lowercase host names.
    assert_eq!(redacted.replace(":8490/", ":8480/").replace("-subN.", "-subn.").trim_end(), user_data);
    assert_eq!(
        created.matches(&account.password).count(),
        2,
        "the password should appear once for the share and once for curl"
    );
    assert!(!created.contains(PASSWORD), "user data should not contain the CLI's password");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn list_status_connect_and_logs_work_on_a_cloud_forest() {
    let (cloud, cli) = healthy_cloud();
    run_command(&mut cli.plant_command(&nats::server(), &["--nodes", "2", "--name", "grove"]))
        .assert_exit_code(0);
    cloud.register_members("grove");
    let list = cli.run(&["list", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("list", &list);
    let grove = &list["forests"][0];
    assert_eq!(
        (&grove["provider"], &grove["location"], &grove["nodes"]),
        (&json!("hetzner"), &json!("fsn1"), &json!(2))
    );
    let status = cli.run(&["status", "grove"]).assert_exit_code(0);
    assert!(status.stdout.contains("morpheus connect grove"), "{status:?}");
    let ssh = with_fake_ssh(&cli);
    let connect = ssh(&["connect", "grove", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("connect", &connect);
    let command: Vec<&str> =
        connect["command"].as_array().unwrap().iter().map(|arg| arg.as_str().unwrap()).collect();
    assert!(
        command.contains(&"127.0.0.1:4222:127.0.0.1:4222") && command.contains(&"BatchMode=yes"),
        "{command:?}"
    );
    assert!(!cli.path("ssh.log").exists(), "connect --json should not run ssh");
    let refused = ssh(&["connect", "grove", "grove-node-2"]).assert_exit_code(1);
    assert!(
        refused.stderr.contains("Permission denied") && refused.stderr.contains("hetzner.ssh_keys"),
        "{refused:?}"
    );
    assert!(
        ssh(&["connect", "grove", "grove-node-7"])
            .assert_exit_code(3)
            .stderr
            .contains("known nodes: grove-node-1")
    );

    // The fake refuses this command, and morpheus exits with the status of ssh.
    ssh(&["ssh", "grove", "grove-node-1", "--", "echo", "a b"]).assert_exit_code(255);
    let logs = ssh(&["logs", "grove", "grove-node-1", "--since", "10m"]).assert_exit_code(0);
    assert_eq!(logs.stdout, "grove-node-1 agent | step share: mounted\n");
    let lines = ssh(&["logs", "grove", "--json"]).assert_exit_code(0).stdout;
    assert_eq!(lines.lines().count(), 2);
    assert_matches_schema("logs", &serde_json::from_str(lines.lines().next().unwrap()).unwrap());
    let ssh_log = fs::read_to_string(cli.path("ssh.log")).unwrap();
    assert!(ssh_log.contains("known_hosts/grove-") && ssh_log.contains("--since=@"), "{ssh_log}");
    assert!(ssh_log.contains("'a b'"), "{ssh_log}");

    let host_keys = || fs::read_dir(cli.path(".local/state/morpheus/known_hosts")).unwrap().count();
    assert_eq!(host_keys(), 1, "expected one known_hosts directory for the forest");
    cli.run(&["teardown", "grove"]).assert_exit_code(2);
    cli.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    cli.run(&["status", "grove"]).assert_exit_code(3);
    assert_eq!(host_keys(), 0, "teardown should delete the host keys");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn morpheus_check_reports_a_result_for_each_part_of_the_cloud_setup() {
    let (cloud, cli) = healthy_cloud();
    let ssh = with_fake_ssh(&cli);
    let check = |code: i32| {
        let json = ssh(&["config", "check", "--json"]).assert_exit_code(code).json();
        assert_matches_schema("setup-check", &json);
        json
    };
    let item = |json: &serde_json::Value, part: &str, name: &str| {
        let all = json["checks"].as_array().unwrap();
        all.iter().find(|item| item["part"] == part && item["name"] == name).unwrap().clone()
    };
    fs::set_permissions(cli.path("config.yaml"), fs::Permissions::from_mode(0o600)).unwrap();
    let fresh = check(0);
    assert_eq!(
        item(&fresh, "storage", "directory")["status"],
        "warn",
        "the directory should not exist before plant"
    );
    assert_eq!(item(&fresh, "network", "hetzner")["status"], "pass");
    // A dry run and a plant refuse the setup with the message of the failed check.
    cloud.api.disable_webdav();
    let failed = item(&check(1), "storage", "access settings");
    for args in [["--json", "--dry-run"], ["--json", "--yes"]] {
        let refusal = run_command(&mut cli.plant_command(&nats::server(), &args)).assert_exit_code(1).json();
        assert_eq!(refusal["error"]["reason"], "storagebox_access_disabled");
        assert_eq!(refusal["error"]["message"], failed["detail"]);
        assert_eq!(refusal["error"]["next"], failed["next"]);
    }
    assert_no_cloud_resources(&cloud);
    cloud.api.enable_storage_box_access();
    assert!(!cloud.share_dir().exists());
    run_command(&mut cli.plant_command(&nats::server(), &["small", "--name", "grove"])).assert_exit_code(0);
    let planted = check(0);
    assert_eq!(planted["status"], "pass", "{planted:#}");
    assert!(item(&planted, "storage", "write access")["detail"].as_str().unwrap().contains("If-Match"));
    let names = fs::read_dir(cloud.share_dir())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert!(
        names.into_iter().all(|name| !name.starts_with(".registry.gone.")),
        "`config check` left files on the share"
    );
    cli.replace_in_config("${STORAGEBOX_PASSWORD}", "wrong");
    let wrong = check(1);
    assert_eq!(item(&wrong, "storage", "directory")["reason"], "registry_wrong_password");
    assert_no_token(&wrong.to_string());
}

#[test]
#[ignore = "slow: make test-slow"]
fn morpheus_check_times_out_when_the_cloud_provider_api_hangs() {
    let (cloud, cli) = healthy_cloud();
    // A token in the environment is enough.
    let check = || {
        let mut command = cli.command(&["config", "check", "network", "--json"]);
        run_command(command.env_remove("MORPHEUS_CONFIG"))
    };
    assert_eq!(check().assert_exit_code(0).json()["status"], "pass");
    cloud.api.inject(ApiFaultInjectionRule::next_request(InjectedApiFault::Hang).always());
    let started_at = Instant::now();
    let timed_out = check().assert_exit_code(1).json();
    assert!(started_at.elapsed() < Duration::from_secs(60), "{:?}", started_at.elapsed());
    assert_matches_schema("setup-check", &timed_out);
    let item = timed_out["checks"].as_array().unwrap().iter().find(|item| item["name"] == "hetzner").unwrap();
    assert_eq!(item["reason"], "hetzner_unreachable", "{timed_out:#}");
}

fn assert_no_token(text: &str) {
    assert!(!text.contains(TOKEN), "{text}");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn connect_command_tunnels_a_local_port_to_a_node_over_ssh_until_it_is_stopped() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    run_command(&mut cli.plant_command(&nats::server(), &["--nodes", "1", "--name", "grove"]))
        .assert_exit_code(0);
    cloud.grant_ssh_access(&cli);
    let port = 4333;
    // The first round stops `connect` with SIGINT. The second kills its ssh process.
    for by_operator in [true, false] {
        let connect = PtySession::start(&mut cli.command(&["connect", "grove", "--port", "4333"]));
        let tunnel = cloud.wait_for_tunnel(&cli);
        assert_eq!(tunnel.port, port);
        connect.wait_for_text(
            "grove-node-1 accepts clients at nats://127.0.0.1:4333 until you stop this command",
        );
        let mut greeting = String::new();
        let client = cloud.connect_on_cli_host(port).unwrap();
        BufReader::new(client).read_line(&mut greeting).unwrap();
        assert!(greeting.starts_with("INFO {") && greeting.contains("grove-node-1"), "{greeting}");
        let (pid, stop_signal) =
            if by_operator { (connect.id(), Signal::INT) } else { (tunnel.ssh_pid, Signal::KILL) };
        signal(pid, stop_signal);
        let (status, screen) = connect.wait_with_output();
        assert_eq!(status.code(), Some(i32::from(!by_operator)), "{screen}");
        assert_eq!(screen.contains("ssh exited"), !by_operator, "{screen}");
        wait_until("the ssh process has exited", || (!is_running(tunnel.ssh_pid)).then_some(()));
        wait_until("the local port is closed", || cloud.connect_on_cli_host(port).is_err().then_some(()));
    }
    // Another process holds the port.
    let _listener = cloud.listen_on_cli_host(port);
    let refused = cli.run(&["connect", "grove", "--port", "4333"]).assert_exit_code(1);
    assert!(refused.stderr.contains("local port 4333 is already in use"), "{refused:?}");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn config_check_accepts_an_ssh_key_with_a_passphrase_only_if_ssh_agent_has_it() {
    let (_cloud, cli) = healthy_cloud();
    let key = cli.path(".ssh/id_ed25519");
    let socket = cli.path("agent.sock");
    let keygen = |args: &[&str]| run_command(Command::new("ssh-keygen").args(args).arg("-f").arg(&key));
    let check = || cli.command(&["config", "check", "ssh"]);
    keygen(&["-t", "ed25519", "-N", ""]).assert_exit_code(0);
    run_command(&mut check()).assert_exit_code(0);
    let _agent = RunningCommand::new(Command::new("ssh-agent").args(["-D", "-a"]).arg(&socket));
    wait_until("ssh-agent has the key", || {
        let added = run_command(Command::new("ssh-add").arg(&key).env("SSH_AUTH_SOCK", &socket));
        (added.code == Some(0)).then_some(())
    });

    keygen(&["-p", "-P", "", "-N", "only for this test"]).assert_exit_code(0);

    let refused = run_command(&mut check()).assert_exit_code(1);
    assert!(refused.stdout.contains("passphrase") && refused.stdout.contains("ssh-add"), "{refused:?}");
    run_command(check().env("SSH_AUTH_SOCK", &socket)).assert_exit_code(0);
}
