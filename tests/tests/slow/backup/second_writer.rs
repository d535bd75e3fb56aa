//! A forest that was recreated beside its original is reported, and its backups do not pass for the original's.

use std::process::Command;

use forest_core::diagnosis::suggested_command::find_commands;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::s3_server::{BACKUP_URL, ROOT_KEY, S3Implementation, S3Server};
use forest_tests::signed::OPERATOR_KEY;
use serde_json::Value;

use crate::common::backup::{add_message, assert_failure, stored_message_count};
use crate::common::cli_host::LocalForestCliFixture;
use crate::common::s3::{expect_success, spec_with_bucket};

/// A computer with the operator key, the file `grove.yaml` and its variables.
struct Computer(LocalForestCliFixture);

impl Computer {
    fn new(server: &S3Server) -> Self {
        let cli = LocalForestCliFixture::new();
        std::fs::write(cli.state.path().join("grove.yaml"), spec_with_bucket(server, 1, "")).unwrap();
        std::os::unix::fs::symlink(&cli.engine, cli.state.path().join("nats-server")).unwrap();
        Self(cli)
    }

    fn command(&self, line: &str) -> Command {
        let home = self.0.state.path();
        let mut command = self.0.raw_command(&Vec::from_iter(line.split(' ')));
        command.current_dir(home).env("PATH", format!("{}:/usr/bin:/bin", home.display()));
        command.env("MORPHEUS_OPERATOR_KEY", OPERATOR_KEY.seed().expose());
        command.env("KEY_ID", ROOT_KEY[0]).env("KEY_SECRET", ROOT_KEY[1]);
        command
    }

    fn run(&self, line: &str) -> (Option<i32>, Value) {
        let output = run_command(self.command(line).args(["--json", "--yes"]));
        (output.code, output.json())
    }

    #[track_caller]
    fn run_ok(&self, line: &str) -> Value {
        expect_success(self.run(line))
    }

    fn connect(&self) -> BlockingJetStreamTestClient {
        let (_, status) = self.run("status grove");
        let address = format!("{}:4222", status["nodes"][0]["ip"].as_str().unwrap());
        BlockingJetStreamTestClient::connect(&[address.parse().unwrap()])
    }

    fn reports_second_writer(&self) -> bool {
        self.run("doctor grove").1["findings"].to_string().contains("backup_second_writer")
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn recovery_offers_the_original_although_a_copy_has_taken_the_latest_backup() {
    let server = S3Server::start(S3Implementation::Minio);
    let [production, copy, rescuer] = [(); 3].map(|()| Computer::new(&server));
    let planted = production.run_ok("apply -f grove.yaml --timeout 5m");
    assert!(!planted["warnings"].to_string().contains(BACKUP_URL), "{planted:#}");
    let client = production.connect();
    add_message(&client, "orders", 1, "first");
    production.run_ok("backup create grove");

    let mut recreate =
        copy.command(&format!("backup restore grove --from {BACKUP_URL} --timeout 5m --json --yes"));
    let recreated = run_command(recreate.envs(server.operator_env())).assert_exit_code(0).json();
    copy.run_ok("backup create grove");
    assert!(production.reports_second_writer());
    assert!(recreated["warnings"].to_string().contains("must be gone"), "{recreated:#}");
    assert_failure(production.run("backup restore grove --from latest --overwrite"), "backup_second_writer");

    client.publish_numbered("orders.new", 9);
    let wanted = production.run_ok("backup create grove")["backup"].take();
    assert!(!production.reports_second_writer());
    production.run_ok("backup verify grove --checksums-only");
    copy.run_ok("backup create grove");
    drop((production, copy));

    let table = run_command(&mut rescuer.command("backup list grove.yaml")).stdout;
    let row = table.lines().find(|line| line.contains(wanted["id"].as_str().unwrap())).unwrap();
    assert!(row.contains(wanted["instance"].as_str().unwrap()), "{table}");

    let _ = server.take_read_count();
    let refusal = rescuer.run("backup restore grove.yaml --from latest --timeout 5m");
    let choices = assert_failure(refusal, "backup_second_writer");
    assert_eq!(server.take_read_count(), 1 + 4 * 2, "one list, and each manifest and document once");

    let choice = choices.lines().find(|line| line.contains("10 messages")).unwrap();
    let line = find_commands(choice)[0].line.strip_prefix("morpheus ").unwrap();
    run_command(&mut rescuer.command(line)).assert_exit_code(0);
    let client = rescuer.connect();
    client.publish_numbered("orders.new", 1);
    assert_eq!(stored_message_count(&client, "orders"), 11);

    let recovered = rescuer.run_ok("backup create grove")["backup"].take();
    assert!(!rescuer.reports_second_writer());
    drop(rescuer);
    new_computer_is_told_about_the_existing_backups(&server, &recovered);
}

fn new_computer_is_told_about_the_existing_backups(server: &S3Server, latest: &Value) {
    let computer = Computer::new(server);
    assert_eq!(computer.run_ok("backup verify grove.yaml --checksums-only")["backup"], *latest);

    let moved = format!("provider: hetzner\n{}", spec_with_bucket(server, 1, ""));
    std::fs::write(computer.0.state.path().join("moved.yaml"), moved).unwrap();
    let message = assert_failure(computer.run("backup restore moved.yaml --from latest --dry-run"), "usage");
    assert!(message.contains("provider hetzner would be ignored"), "{message}");

    let list = || computer.command("backup list grove.yaml");
    let unset = run_command(list().env_remove("KEY_SECRET")).assert_exit_code(2);
    assert!(unset.stderr.contains("KEY_SECRET"), "{unset:?}");
    let wrong = run_command(list().env("KEY_SECRET", "wrong"));
    assert!(wrong.stderr.contains("KEY_SECRET") && !wrong.stderr.contains("AWS_"), "{wrong:?}");
    let newcomer = Computer::new(server);
    let keyless = run_command(newcomer.command("backup list grove.yaml").env_remove("MORPHEUS_OPERATOR_KEY"));
    assert!(keyless.stderr.contains("no operator key"), "{keyless:?}");

    let verified = run_command(&mut computer.command("backup verify grove.yaml --checksums-only"));
    assert!(verified.stdout.contains("a member at that time"), "{verified:?}");
    let (_, unplanted) = computer.run("backup restore drill --from grove.yaml/latest");
    assert!(unplanted["error"].to_string().contains("plant local --name drill"), "{unplanted:#}");

    // The file chooses the server to which the id is sent.
    let _ = server.take_read_count();
    run_command(list().env("KEY_ID", OPERATOR_KEY.seed().expose())).assert_exit_code(2);
    computer.run_ok("apply -f grove.yaml --dry-run");
    assert_eq!(server.take_read_count(), 0);

    let planted = computer.run_ok("apply -f grove.yaml --timeout 5m");
    assert!(planted["warnings"].to_string().contains(latest["id"].as_str().unwrap()), "{planted:#}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn latest_names_the_backup_with_the_messages_that_a_copy_or_a_loss_would_hide() {
    let server = S3Server::start(S3Implementation::Minio);
    let [production, copy, rescuer] = [(); 3].map(|()| Computer::new(&server));
    let back_up = |computer: &Computer| {
        computer.run_ok("backup create grove")["backup"]["id"].as_str().unwrap().to_owned()
    };
    production.run_ok("apply -f grove.yaml --timeout 5m");
    let client = production.connect();
    add_message(&client, "orders", 1, "first");
    let old = back_up(&production);
    client.publish_numbered("orders.new", 9);
    let full = back_up(&production);
    copy.run_ok(&format!("backup restore grove.yaml --from {old} --timeout 5m"));
    back_up(&copy);

    let restore = "backup restore grove.yaml --from latest --dry-run";
    let (_, plan) = rescuer.run(restore);
    assert!(plan["warnings"].to_string().contains(&full), "{plan:#}");

    client.request("STREAM.DELETE.orders", &Value::Null);
    add_message(&client, "orders", 1, "after the loss");
    back_up(&production);
    back_up(&copy);

    let choices = assert_failure(rescuer.run(restore), "backup_second_writer");
    assert!(choices.lines().any(|line| line.contains("loss in orders") && line.contains(&full)), "{choices}");
}
