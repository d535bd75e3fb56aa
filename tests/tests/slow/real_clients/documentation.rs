//! Follows the README, the tutorials and the production guide as a reader would.
//!
//! Each line of an `sh` block is a command, and so is each line of a `console` block that starts with a prompt. It must
//! succeed, unless its comment ends in "exits with CODE". One with the comment "shows TEXT" is repeated until it prints that.
//! A block whose introduction ends in "as `NAME`:" is saved as that file.

use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::Path;
use std::process::Command;

use forest_tests::application_probe::ExternalLogin;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::executables::{built_binary, copy_executable};
use forest_tests::netns::SimulatedHostsBridgeNetwork;
use forest_tests::s3_server::{BACKUP_URL, S3Implementation, S3Server};
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::wait_for_value;
use forest_tests::webhook::WebhookReceiver;
use forest_tests::{nats, nimsforest};

use super::programs::test_file;
use crate::common::backup::stored_message_count;
use crate::common::cli_host::LocalForestCliFixture;

/// Commands that build or download programs, which the tests provide instead. `make fresh` runs `make demo`.
/// The `nats` CLI is skipped too, because the tests do not install it.
const SKIPPED_COMMANDS: [&str; 4] = ["cargo install ", "make ", "python3 -m venv ", "nats "];
/// Commands that a reader would repeat during an election, or while the first scheduled backup is running.
const RETRIED_COMMANDS: [&str; 4] =
    ["morpheus status ", "morpheus doctor ", "morpheus stream list ", "morpheus backup create "];
/// The exit code of `timeout` when it has stopped its command.
const TIMEOUT_EXIT_CODE: i32 = 124;

pub(super) fn read_page(path: &str) -> String {
    fs::read_to_string(test_file(&format!("../{path}"))).unwrap()
}

pub(super) fn install_programs(bin: &Path, nats_server: &Path) {
    fs::create_dir_all(bin).unwrap();
    // morpheus prefers the agent next to its own file, which has symbols and is slow to upload.
    copy_executable(&built_binary("morpheus"), &bin.join("morpheus"));
    symlink(stripped_agent_binary(), bin.join("forest-agent")).unwrap();
    symlink(nats_server, bin.join("nats-server")).unwrap();
}

/// Saves the files of `page` in `home`, runs its commands there, and returns all that they print. `shell` must build a
/// command for `sh` that has `home/bin` in its `PATH`.
fn follow_page(page: &str, home: &Path, shell: impl Fn() -> Command) -> String {
    let runs_nimsforest = page.contains("kind: nimsforest");
    let server = if runs_nimsforest { nats::oldest_supported() } else { nats::server() };
    install_programs(&home.join("bin"), &server);
    // Each command has its own shell, so this script carries the variables from one to the next.
    let mut prelude = "morpheus() { command morpheus \"$@\" --yes; }\n".to_owned();
    let mut transcript = String::new();
    let mut parts = page.split("```");
    while let (Some(introduction), Some(block)) = (parts.next(), parts.next()) {
        let (language, contents) = block.split_once('\n').unwrap();
        if let Some(name) = file_name(introduction) {
            fs::write(home.join(name), contents).unwrap();
        }

        let commands = contents.lines().filter_map(|line| match language {
            "sh" => Some(line),
            "console" => line.strip_prefix("$ "),
            _ => None,
        });
        for line in commands {
            if line.starts_with("export ") {
                prelude.extend([line, "\n"]);
            } else if !SKIPPED_COMMANDS.iter().any(|start| line.starts_with(start)) {
                let mut command = shell();
                command.arg("-c").arg(format!("{prelude}{line}")).current_dir(home);
                command.env("PYTHONPATH", test_file("../.tools/nats-py"));
                let output = run_line(line, &mut command);
                transcript.extend([output.stderr, output.stdout]);
            }
        }
    }
    transcript
}

fn local_shell(home: &Path) -> Command {
    let mut shell = Command::new("/bin/sh");
    shell.env_clear().env("HOME", home).env("XDG_STATE_HOME", home);
    shell.env("PATH", format!("{}/bin:/usr/bin:/bin", home.display()));
    shell
}

fn file_name(introduction: &str) -> Option<&str> {
    let (words, name) = introduction.trim_end().strip_suffix("`:")?.rsplit_once('`')?;
    (words.split_whitespace().next_back() == Some("as")).then_some(name)
}

fn run_line(line: &str, command: &mut Command) -> CapturedCommandOutput {
    println!("$ {line}");
    let usual_code = if line.starts_with("timeout ") { TIMEOUT_EXIT_CODE } else { 0 };
    let expected = line.rsplit_once("exits with ").map_or(usual_code, |(_, code)| code.parse().unwrap());
    if let Some((_, text)) = line.split_once("# shows ") {
        return wait_for_value(line, || run_command(command), |output| output.stdout.contains(text));
    }
    if RETRIED_COMMANDS.iter().any(|start| line.starts_with(start)) {
        return wait_for_value(line, || run_command(command), |output| output.code == Some(expected));
    }
    run_command(command).assert_exit_code(expected)
}

#[test]
#[ignore = "slow: make test-slow"]
fn readme_leads_from_three_ssh_machines_to_a_finished_job() {
    let machines = SimulatedSshMachines::new(3);
    let readme = read_page("README.md");
    let (_, section) = readme.split_once("## NATS on three machines over ssh").unwrap();
    let (section, _) = section.split_once("\n## ").unwrap();
    let shell = || {
        let mut shell = machines.command("/bin/sh");
        shell.env_remove("MORPHEUS_CONFIG").env_remove("MORPHEUS_OPERATOR_KEY");
        shell
    };

    let transcript = follow_page(&section.replace("root@nats-", "root@m"), machines.home.path(), shell);

    for shown in ["oak is ready", "stored in JOBS at sequence 1", "received resize photo 1"] {
        assert!(section.contains(shown) && transcript.contains(shown), "{shown}: {transcript}");
    }
    let output = run_command(shell().args(["-c", "morpheus stream list oak --json"]));
    assert_eq!(output.assert_exit_code(0).json()["streams"][0]["contents"]["messages"], 0);
}

#[test]
#[ignore = "slow: make test-slow"]
fn tutorial_commands_keep_all_messages_through_the_failure_of_a_node() {
    let cli = LocalForestCliFixture::new();
    let home = cli.state.path();

    let transcript = follow_page(&read_page("docs/tutorial/first-forest.md"), home, || local_shell(home));

    for expected in ["ORDERS has 200 messages", "identical", "created backup", "grove has been torn down"] {
        assert!(transcript.contains(expected), "{expected}: {transcript}");
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn nimsforest_tutorial_leads_from_a_broken_script_to_the_task_of_its_event() {
    let network = SimulatedHostsBridgeNetwork::new(1).unwrap();
    let cli = LocalForestCliFixture::new();
    let home = cli.state.path();
    symlink(nimsforest::binary(), home.join("forest")).unwrap();

    let transcript = network.in_namespace(1, || {
        follow_page(&read_page("docs/tutorial/nimsforest.md"), home, || local_shell(home))
    });

    for expected in [r#"{"status":"ok"}"#, "1 parked event", "shop has been torn down"] {
        assert!(transcript.contains(expected), "{expected}: {transcript}");
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn production_guide_leads_from_three_ssh_machines_to_a_client_that_publishes() {
    let machines = SimulatedSshMachines::without_config(3);
    let operator_address = machines.network.address(1);
    let listen = || machines.network.listen(1, (operator_address, 0));
    let webhook = WebhookReceiver::start(listen());
    let bucket = S3Server::start(S3Implementation::Minio);
    let [key_id, secret] = bucket.add_key_without_delete();
    let mut page = read_page("docs/guides/production.md");
    for (example, actual) in [
        ("nats-1", "m1"),
        ("nats-2", "m2"),
        ("nats-3", "m3"),
        ("203.0.113.0/24", &format!("{operator_address}/128")),
        ("s3://my-backups/forests", BACKUP_URL),
        ("https://s3.example.org", &bucket.add_endpoint(listen())),
        ("YOUR_KEY_ID", key_id),
        ("YOUR_SECRET", secret),
        ("https://chat.example.org/hooks/TOKEN", &webhook.url),
        ("https://heartbeat.example.org/TOKEN", &webhook.heartbeat_url),
    ] {
        assert!(page.contains(example), "the guide no longer has the example value {example}");
        page = page.replace(example, actual);
    }
    // The fixture ends the processes of the drill if the guide fails before its teardown.
    let local = LocalForestCliFixture::new();
    let shell = || {
        let mut shell = machines.command("/bin/sh");
        shell.env("XDG_STATE_HOME", local.state.path());
        shell.env_remove("MORPHEUS_OPERATOR_KEY");
        shell
    };
    // The teardown in the tutorial keeps the key of its user, who has the same name.
    let keys = machines.path(".config/morpheus/clients/grove");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&keys).unwrap();
    fs::write(keys.join("shop.nk"), nkeys::KeyPair::new_user().seed().unwrap()).unwrap();

    let transcript = follow_page(&page, machines.home.path(), shell);

    assert_eq!(transcript.matches("user shop gets a new key").count(), 1, "{transcript}");
    assert!(transcript.contains("note:     user shop gets a new key"), "{transcript}");
    assert!(transcript.contains("stored in ORDERS at sequence 1"), "{transcript}");
    assert!(transcript.contains(&format!("{BACKUP_URL}/grove/")), "{transcript}");
    assert!(transcript.contains("restored 2 streams"), "{transcript}");
    assert!(webhook.summary().iter().any(|message| message.starts_with("test")));
    assert!(webhook.state().heartbeats > 0);
    let connect_as = |user: &str| {
        let output = run_command(shell().args(["-c", &format!("morpheus user show grove {user} --json")]));
        let login: ExternalLogin = serde_json::from_value(output.assert_exit_code(0).json()).unwrap();
        machines.network.in_namespace(1, || BlockingJetStreamTestClient::connect_as(&login))
    };
    assert_eq!(connect_as("billing").fetch_one("ORDERS", "billing").payload, "first order");
    assert_eq!(stored_message_count(&connect_as("admin"), "ORDERS"), 1);
    assert!(machines.home.path().join(".config/nats/context/grove.admin.json").exists());
    assert_eq!(stored_message_count(&connect_as("tester"), "ORDERS"), 0);
    connect_as("shop").publish_numbered("orders.new", 1);
}
