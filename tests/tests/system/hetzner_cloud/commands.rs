//! Commands that do not change a forest: `--dry-run`, `list`, `status`, `connect`, `logs` and `check`.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use forest_tests::apache::PASSWORD;
use forest_tests::cloud::laptop::said;
use forest_tests::cloud::{Behind, Laptop};
use forest_tests::hetzner::{Fault, Rule, TOKEN};
use forest_tests::process::{runs, signal};
use forest_tests::terminal::Terminal;
use forest_tests::wait::until;
use forest_tests::{nats, owned};
use rustix::process::Signal;
use serde_json::json;

use crate::common::cloud::{behind, nothing_costs, well};
use crate::common::schema::check as fits;

/// A fake ssh that logs its arguments. It prints a journal entry for `journalctl` and denies everything else.
const SSH: &str = r#"#!/bin/sh
printf '%s\n' "$*" >>"$HOME/ssh.log"
for word; do case "$word" in UserKnownHostsFile=*) eval "file=${word#*=}"; echo "a host key" >>"$file" ;; esac; done
case "$*" in
*journalctl*) printf '%s\n' '{"__REALTIME_TIMESTAMP":"1795377600000000","MESSAGE":"step share: mounted"}' ;;
*) echo "Permission denied (publickey)." >&2; exit 255 ;;
esac
"#;

fn with_ssh(laptop: &Laptop) -> impl Fn(&[&str]) -> forest_tests::cloud::Said {
    let dir = laptop.path("bin");
    fs::create_dir(&dir).unwrap();
    forest_tests::programs::script(&dir.join("ssh"), SSH);
    move |args| said(laptop.command(args).env("PATH", format!("{}:/usr/bin:/bin", dir.display())))
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn dry_run_without_a_nats_server_shows_the_release_and_downloads_nothing() {
    let (cloud, laptop) = well();
    let mut plant = laptop.command(&["plant", "cloud", "--dry-run", "--yes", "--agent-binary"]);
    plant.arg(forest_tests::cloud::laptop::agent());
    plant.env("MORPHEUS_NATS_RELEASE_URL", "http://127.0.0.1:1");
    // `PATH` may provide only `ip`, which starts morpheus in the CLI host's namespace.
    let bin = laptop.path("only-ip");
    fs::create_dir(&bin).unwrap();
    let ip = ["/usr/sbin/ip", "/sbin/ip"].into_iter().find(|path| fs::exists(path).unwrap()).unwrap();
    std::os::unix::fs::symlink(ip, bin.join("ip")).unwrap();

    let output = said(plant.env("PATH", bin)).exits(0);

    assert!(output.out.contains("-0000000000000000 from http://127.0.0.1:1/v2."), "{}", output.out);
    assert!(!laptop.path(".cache").exists());
    nothing_costs(&cloud);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn cli_state_files_have_safe_permissions() {
    owned::with_own_umask(|clear_umask| {
        let (cloud, laptop) = well();
        let run = with_ssh(&laptop);
        clear_umask();
        said(&mut laptop.plant(&nats::server(), &["small", "--name", "grove"])).exits(0);
        cloud.register("grove");
        let _ = run(&["logs", "grove"]);
        let count = owned::check(laptop.home.path(), &[TOKEN, PASSWORD].map(str::to_owned));
        assert!(count > 8, "{count}");
    });
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn dry_run_shows_servers_prices_and_user_data_and_creates_nothing() {
    let (cloud, laptop) = well();
    let dry = |more: &[&str]| {
        let args = [&["medium", "--name", "grove", "--dry-run"], more].concat();
        said(&mut laptop.plant(&nats::server(), &args)).exits(0)
    };
    let json = dry(&["--json"]).json();
    fits("action", &json);
    let plan = &json["plan"];
    assert_eq!(plan["servers"].as_array().unwrap().len(), 3);
    assert_eq!(plan["total"]["monthly"]["net"], "10.4700", "expected three servers at 3.49 each");
    assert_eq!(plan["alternatives"][0]["server_type"], "cpx22");
    let told = plan["servers"][1]["user_data"].as_str().unwrap();
    assert!(told.starts_with("#cloud-config\n") && told.contains("node_id: grove-node-2"), "{told}");
    assert!(!told.contains("monitoring_from"), "{told}");
    let closed = dry(&["--monitoring", "closed", "--json"]).json();
    let closed = closed["plan"]["servers"][1]["user_data"].as_str().unwrap().to_owned();
    assert!(closed.contains("monitoring_from") && closed.contains("peers"), "{closed}");
    let text = dry(&[]).out;
    let mut settings = insta::Settings::clone_current();
    settings.add_filter(r"(agent|server)-x86_64-[0-9a-f]{16}", "$1-x86_64-SHA");
    settings.add_filter(r"\b[0-9a-f]{64}\b", "SHA256");
    settings.add_filter(r" from /[^ \n]*", " from PROGRAM");
    settings.bind(|| insta::assert_snapshot!("dry_run", text));
    nothing_costs(&cloud);
    assert!(!cloud.share().exists());
    assert!(cloud.api.world().log.iter().all(|seen| seen.method == "GET"));
    // The real user data equals the dry run's, except for the credentials.
    said(&mut laptop.plant(&nats::server(), &["medium", "--name", "grove"])).exits(0);
    let own = cloud.account("grove-node-2");
    let world = cloud.api.world();
    let made = world.log.iter().find(|seen| seen.method == "POST" && seen.body["name"] == "grove-node-2");
    let made = made.unwrap().body["user_data"].as_str().unwrap();
    let shown = made.replace(&own.password, "********").replace(&own.username, "u12345-subN");
    // In this simulation, all host names of a Storage Box refer to the same server.
    assert_eq!(shown.replace(&cloud.storage.accounts_host(), &world.storage.1), told);
    assert_eq!(made.matches(&own.password).count(), 2, "the password should appear once for the share and once for curl");
    assert!(!made.contains(PASSWORD), "user data should not contain the CLI's password");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn list_status_connect_and_logs_work_on_a_cloud_forest() {
    let (cloud, laptop) = well();
    said(&mut laptop.plant(&nats::server(), &["--nodes", "2", "--name", "grove"])).exits(0);
    cloud.register("grove");
    let list = laptop.run(&["list", "--json"]).exits(0).json();
    fits("list", &list);
    let grove = &list["forests"][0];
    assert_eq!(
        (&grove["provider"], &grove["location"], &grove["nodes"]),
        (&json!("hetzner"), &json!("fsn1"), &json!(2))
    );
    let status = laptop.run(&["status", "grove"]).exits(0);
    assert!(status.out.contains("morpheus connect grove"), "{status:?}");
    let ssh = with_ssh(&laptop);
    let connect = ssh(&["connect", "grove", "--json"]).exits(0).json();
    fits("connect", &connect);
    let command: Vec<&str> =
        connect["command"].as_array().unwrap().iter().map(|word| word.as_str().unwrap()).collect();
    assert!(
        command.contains(&"127.0.0.1:4222:127.0.0.1:4222") && command.contains(&"BatchMode=yes"),
        "{command:?}"
    );
    assert!(!laptop.path("ssh.log").exists(), "connect --json should not run ssh");
    let refused = ssh(&["connect", "grove", "grove-node-2"]).exits(1);
    assert!(
        refused.err.contains("Permission denied") && refused.err.contains("morpheus check ssh"),
        "{refused:?}"
    );
    assert!(ssh(&["connect", "grove", "grove-node-7"]).exits(3).err.contains("known: grove-node-1"));

    let logs = ssh(&["logs", "grove", "grove-node-1", "--since", "10m"]).exits(0);
    assert_eq!(logs.out, "grove-node-1 agent | step share: mounted\n");
    let lines = ssh(&["logs", "grove", "--json"]).exits(0).out;
    assert_eq!(lines.lines().count(), 2);
    fits("logs", &serde_json::from_str(lines.lines().next().unwrap()).unwrap());
    let called = fs::read_to_string(laptop.path("ssh.log")).unwrap();
    assert!(called.contains("known_hosts/grove-") && called.contains("--since=@"), "{called}");

    let host_keys = || fs::read_dir(laptop.path(".local/state/morpheus/known_hosts")).unwrap().count();
    assert_eq!(host_keys(), 1, "expected one known_hosts file for the forest");
    laptop.run(&["teardown", "grove"]).exits(2);
    laptop.run(&["teardown", "grove", "--yes"]).exits(0);
    laptop.run(&["status", "grove"]).exits(3);
    assert_eq!(host_keys(), 0, "teardown should delete the host keys, because addresses are reused");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn check_reports_each_part_of_the_setup() {
    let (cloud, laptop) = well();
    let ssh = with_ssh(&laptop);
    let check = |code: i32| {
        let json = ssh(&["check", "--json"]).exits(code).json();
        fits("setup-check", &json);
        json
    };
    let item = |json: &serde_json::Value, part: &str, name: &str| {
        let all = json["checks"].as_array().unwrap();
        all.iter().find(|item| item["part"] == part && item["name"] == name).unwrap().clone()
    };
    fs::set_permissions(laptop.path("config.yaml"), fs::Permissions::from_mode(0o600)).unwrap();
    let fresh = check(0);
    assert_eq!(item(&fresh, "storage", "directory")["status"], "warn", "the directory should not exist before plant");
    assert_eq!(item(&fresh, "network", "hetzner")["status"], "pass");
    assert!(!cloud.share().exists());
    said(&mut laptop.plant(&nats::server(), &["small", "--name", "grove"])).exits(0);
    let planted = check(0);
    assert_eq!(planted["status"], "pass", "{planted:#}");
    assert!(item(&planted, "storage", "writing")["detail"].as_str().unwrap().contains("If-Match"));
    let names =
        fs::read_dir(cloud.share()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert!(names.into_iter().all(|name| !name.starts_with(".check")), "`check` left files on the share");
    laptop.reconfigure("${STORAGEBOX_PASSWORD}", "wrong");
    let wrong = check(1);
    assert_eq!(item(&wrong, "storage", "directory")["reason"], "registry_wrong_password");
    nothing_of_the_secret(&wrong.to_string());
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn check_times_out_when_the_provider_hangs() {
    let (cloud, laptop) = well();
    // A token in the environment is enough.
    let check = || {
        let mut command = laptop.command(&["check", "network", "--json"]);
        said(command.env_remove("MORPHEUS_CONFIG"))
    };
    assert_eq!(check().exits(0).json()["status"], "pass");
    cloud.api.inject(Rule::next(Fault::Hang).always());
    let begun = Instant::now();
    let silent = check().exits(1).json();
    assert!(begun.elapsed() < Duration::from_secs(60), "{:?}", begun.elapsed());
    fits("setup-check", &silent);
    let item = silent["checks"].as_array().unwrap().iter().find(|item| item["name"] == "hetzner").unwrap();
    assert_eq!(item["reason"], "hetzner_unreachable", "{silent:#}");
}

fn nothing_of_the_secret(text: &str) {
    assert!(!text.contains(TOKEN), "{text}");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn connect_forwards_a_local_port_to_a_node_while_it_runs() {
    let (cloud, laptop) = behind(Behind::Machine);
    said(&mut laptop.plant(&nats::server(), &["--nodes", "1", "--name", "grove"])).exits(0);
    cloud.open_to(&laptop);
    let port = 4333;
    // The first round stops `connect` with SIGINT. The second kills its ssh process.
    for by_hand in [true, false] {
        let connect = Terminal::start(&mut laptop.command(&["connect", "grove", "--port", "4333"]));
        let tunnel = cloud.tunnel(&laptop);
        assert_eq!(tunnel.port, port);
        connect.shows("grove-node-1 is at nats://127.0.0.1:4333 for as long as this runs");
        let mut greeting = String::new();
        let client = cloud.laptops_own(port).unwrap();
        BufReader::new(client).read_line(&mut greeting).unwrap();
        assert!(greeting.starts_with("INFO {") && greeting.contains("grove-node-1"), "{greeting}");
        let (pid, how) = if by_hand { (connect.id(), Signal::INT) } else { (tunnel.ssh, Signal::KILL) };
        signal(pid, how);
        let (status, screen) = connect.ended();
        assert_eq!(status.code(), Some(i32::from(!by_hand)), "{screen}");
        assert_eq!(screen.contains("it ended"), !by_hand, "{screen}");
        until("the ssh process has exited", || (!runs(tunnel.ssh)).then_some(()));
        until("the local port is closed", || cloud.laptops_own(port).is_err().then_some(()));
    }
    // Another process holds the port.
    let _taken = cloud.laptop_listens(port);
    let refused = laptop.run(&["connect", "grove", "--port", "4333"]).exits(1);
    assert!(refused.err.contains("port 4333 of this machine is taken"), "{refused:?}");
}
