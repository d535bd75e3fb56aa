//! Users other than root, login shells that print, and machines on which nothing can be installed or removed.

use std::fmt::Write as _;
use std::fs;

use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::executables::{development_binary, write_script};
use forest_tests::nats;
use forest_tests::ssh::{SimulatedSshMachines, generate_key};
use forest_tests::wait::wait_until;
use serde_json::Value;

use super::{assert_one_login_each, read_agent_yaml};
use crate::common::ssh::{
    assert_uninstalled, dir_entry_names, machines_with_share, morpheus_command, read_registry,
    remove_inventory, retry_until_success, run_morpheus, run_plant,
};

/// SSH options, each of which keeps a plain `ssh HOST COMMAND` from being a clean pipe.
const INTERACTIVE_SSH_OPTIONS: &str = "Host *\n  RequestTTY force\n  RemoteCommand tmux attach\n  StdinNull yes\n  \
                                       SessionType none\n  ForkAfterAuthentication yes\n  ControlMaster auto\n  \
                                       ControlPersist 10m\n  LogLevel QUIET\n  LocalForward 7001 localhost:1";

#[test]
#[ignore = "slow: make test-slow"]
fn forest_is_managed_with_one_login_per_command_through_sudo_tcsh_and_startup_files_that_print() {
    let machines = machines_with_share(2);
    machines.add_user(1, "ops", 4001, "/usr/bin/tcsh");
    fs::write(machines.disk_path(1, "mnt/ops/.cshrc"), "umask 077\necho -n welcome\n").unwrap();
    let bashrc = "printf 'caf\\351 {'; echo notice >&2; trap 'echo goodbye' EXIT\n";
    fs::write(machines.disk_path(2, "root/.bashrc"), bashrc).unwrap();
    let plain_config = fs::read(machines.path(".ssh/config")).unwrap();
    machines.prepend_ssh_config(INTERACTIVE_SSH_OPTIONS);

    let plant = "plant ssh ops@m1 root@m2 --name grove --yes";
    let verbose_log =
        assert_one_login_each(&machines, &[1, 2], || run_plant(&machines, &format!("{plant} -vv"))).stderr;
    assert!(!verbose_log.contains("GET http://[fd5a:f0e5:7::2]:8223"), "health is never queried unencrypted");
    let session = || run_morpheus(&machines, "ssh grove grove-node-2 -- id -un");
    let user = assert_one_login_each(&machines, &[2], session).stdout;
    assert!(user.contains("root\n") && !user.contains("morpheus-output"), "{user}");
    let logs = assert_one_login_each(&machines, &[1, 2], || run_morpheus(&machines, "logs grove")).stdout;
    assert!(
        logs.contains("grove-node-1") && logs.contains("grove-node-2") && !logs.contains("welcome"),
        "{logs}"
    );
    let upgrade = format!(
        "upgrade grove --engine-binary {} --agent-binary {} --yes --json",
        nats::previous().display(),
        stripped_agent_binary().display()
    );
    let _ = assert_one_login_each(&machines, &[1, 2], || run_morpheus(&machines, &upgrade));
    let status = retry_until_success(&machines, "status grove --json -vv");
    for node in status.json()["nodes"].as_array().unwrap() {
        assert_eq!(node["health"]["engine"]["version"], nats::PREVIOUS_VERSION, "{node:#}");
    }
    let is_unencrypted = |line: &str| line.contains("GET http://") && line.contains("/health");
    assert!(
        status.stderr.contains("GET https://") && !status.stderr.lines().any(is_unencrypted),
        "{status:?}"
    );

    fs::write(machines.disk_path(1, "usr-local-bin/journalctl"), "#!/bin/sh\nexit 1\n").unwrap();
    let failure = run_morpheus(&machines, "logs grove grove-node-1").assert_exit_code(1).stderr;
    assert!(failure.contains("ops@m1"), "{failure}");

    let _ =
        assert_one_login_each(&machines, &[1, 2], || run_morpheus(&machines, "teardown grove --data --yes"));
    fs::write(machines.path(".ssh/config"), plain_config).unwrap();
    assert_uninstalled(&machines, 1);
    assert_eq!(machines.run(1, "find /var/lib -mindepth 1").stdout, "");
    wait_until("no ssh process outlives morpheus", || {
        machines.network.run(1, &["ss", "-Htn", "state", "established"]).unwrap().is_empty().then_some(())
    });
}

/// A sudo that warns, as the real one does on a machine whose name does not resolve. If its command line contains the text
/// in `/mnt/cut`, it first ends the connection by killing the sshd process that has started it.
const SUDO_THAT_LOSES_THE_CONNECTION: &str = r#"#!/bin/sh
echo "sudo: unable to resolve host m1: Name or service not known" >&2
if [ -s /mnt/cut ] && echo "$*" | grep -qf /mnt/cut; then
    printf '\nmorpheus-output-start\n'
    sleep 1
    pid=$$
    until grep -q '^sshd' "/proc/$pid/comm"; do pid=$(sed -n 's/^PPid:\t//p' "/proc/$pid/status"); done
    kill -KILL "$pid"
    exit 1
fi
exec /usr/bin/sudo "$@"
"#;

#[test]
#[ignore = "slow: make test-slow"]
fn lost_connection_is_named_instead_of_a_warning_of_sudo_and_the_command_then_works() {
    let machines = machines_with_share(1);
    machines.add_user(1, "ops", 4001, "/bin/sh");
    write_script(&machines.disk_path(1, "usr-local-bin/sudo"), SUDO_THAT_LOSES_THE_CONNECTION);
    let cut = machines.disk_path(1, "mnt/cut");

    let plant: &dyn Fn() -> _ = &|| run_plant(&machines, "plant ssh ops@m1 --name grove --yes");
    let restart = &|| run_morpheus(&machines, "node restart grove --yes");
    let logs = &|| run_morpheus(&machines, "logs grove");
    let cases: [(&str, &dyn Fn() -> _); 3] =
        [("echo exists", plant), ("forest-agent rpc", restart), ("journalctl", logs)];
    for (interrupted, run) in cases {
        fs::write(&cut, interrupted).unwrap();
        let message = run().assert_exit_code(1).stderr;
        assert!(message.contains("the ssh connection was lost") && !message.contains("sudo"), "{message}");

        fs::remove_file(&cut).unwrap();
        let _ = run().assert_exit_code(0);
    }
}

fn remedies_for_sudo_lead_to_a_plan(machines: &SimulatedSshMachines) {
    let plan = || run_plant(machines, "plant ssh guest@m1 --name grove --dry-run");
    let as_root = |script: &str| drop(machines.run(1, script).assert_exit_code(0));
    machines.add_user(1, "guest", 4002, "/bin/sh");
    as_root(
        "mkdir -p /etc/sudoers.d; printf 'Defaults requiretty\\n@includedir /etc/sudoers.d\\n' >>/etc/sudoers",
    );

    for cause in ["must have a tty", "a password is required"] {
        let message = plan().assert_exit_code(1).stderr;
        assert!(message.contains(cause), "{message}");
        as_root(message.split('`').nth(1).unwrap());
    }
    let _ = plan().assert_exit_code(0);
}

fn remedy_for_too_many_keys_leads_to_a_plan(machines: &SimulatedSshMachines) {
    let plan = || run_plant(machines, "plant ssh root@m1 --name grove --dry-run");
    let config = fs::read_to_string(machines.path(".ssh/config")).unwrap();
    let mut others = "Host m1\n".to_owned();
    for number in 0..7 {
        let path = machines.path(&format!(".ssh/other-{number}"));
        let _ = generate_key(&path);
        writeln!(others, "  IdentityFile {}", path.display()).unwrap();
    }
    machines.prepend_ssh_config(&others);

    let message = plan().assert_exit_code(1).stderr;
    assert!(message.contains("`IdentitiesOnly yes`") && message.contains("`Host m1`"), "{message}");
    fs::write(machines.path(".ssh/config"), format!("Host m1\n  IdentitiesOnly yes\n{config}")).unwrap();
    let _ = plan().assert_exit_code(0);
}

#[test]
#[ignore = "slow: make test-slow"]
fn unusable_machine_is_refused_with_the_cause_and_a_dry_run_changes_nothing() {
    let machines = machines_with_share(2);
    let refusal = |machine: &str| {
        run_plant(&machines, &format!("plant ssh {machine} --name grove")).assert_exit_code(1).stderr
    };
    unoptimized_agent_is_pointed_out(&machines);
    unsafe_data_directories_are_refused(&machines);
    remedies_for_sudo_lead_to_a_plan(&machines);
    remedy_for_too_many_keys_leads_to_a_plan(&machines);

    // Cloud images refuse root in this way, on stdout.
    let keys_path = machines.disk_path(1, "etc/ssh/authorized_keys");
    let key = fs::read_to_string(&keys_path).unwrap();
    fs::write(&keys_path, format!("command=\"echo Use the account admin instead.; exit 142\" {key}"))
        .unwrap();
    let message = refusal("root@m1");
    assert!(message.contains("Use the account admin instead."), "{message}");
    fs::write(&keys_path, key).unwrap();

    for (dir, option, path, problem) in [
        ("/opt", "noexec", "/opt/nimsforest/binaries", "noexec"),
        ("/usr/local/bin", "ro", "/usr/local/bin", "read-only"),
        ("/var/lib", "ro", "/var/lib/nimsforest/jetstream", "read-only"),
    ] {
        let _ = machines.run(1, &format!("mount -o remount,bind,{option} {dir}")).assert_exit_code(0);
        let message = refusal("root@m2 root@m1");
        assert!(message.contains(path) && message.contains(problem), "{message}");
        let _ = machines.run(1, &format!("mount -o remount,bind,rw,exec {dir}")).assert_exit_code(0);
    }
    let same = format!("plant ssh root@m1 root@{} --name grove", machines.network.address(2));
    assert!(run_plant(&machines, &same).assert_exit_code(2).stderr.contains("same machine"));

    machines.network.add_default_route(2).unwrap();
    let address = machines.network.address(3);
    let line = format!("plant ssh root@m1 root@m2,address={address} --name grove --dry-run");
    let text = run_plant(&machines, &line).assert_exit_code(0).stdout;
    assert!(text.contains("root@m2") && !text.contains("node_id:"), "{text}");
    let text = run_plant(&machines, &format!("{line} -v")).assert_exit_code(0).stdout;
    assert!(text.contains("node_id: grove-node-2"), "{text}");
    let plan = run_plant(&machines, &format!("{line} --json")).assert_exit_code(0).json();
    assert_eq!(plan["machines"][0]["address"], machines.network.address(2).to_string(), "{plan:#}");
    assert_eq!(plan["machines"][1]["address"], address.to_string(), "{plan:#}");
    assert_eq!(read_registry(&machines), Value::Null);
    assert_eq!(dir_entry_names(&machines.disk_path(1, "opt")), [""; 0]);
    assert!(!machines.path("share/secrets").exists());

    let _ = run_plant(&machines, "plant ssh root@m1 --name grove --yes").assert_exit_code(0);
    let grow = format!("grow grove --nodes 1 --machine root@m2,address={address} --json");
    let plan = run_plant(&machines, &format!("{grow} --dry-run")).assert_exit_code(0).json();
    assert_eq!(read_registry(&machines)["forests"]["grove"]["members"].as_array().unwrap().len(), 1);
    assert_uninstalled(&machines, 2);
    let _ = run_plant(&machines, &grow).assert_exit_code(0);
    // The real run signs its target first, which raises the counter.
    let without_counter = |text: &str| {
        let (before, rest) = text.split_once("min_counter: ").unwrap();
        format!("{before}{}", rest.trim_start_matches(|c: char| c.is_ascii_digit()))
    };
    let planned = plan["machines"][0]["agent_yaml"].as_str().unwrap();
    assert_eq!(without_counter(planned), without_counter(&read_agent_yaml(&machines, 2)));

    retry_until_success(&machines, "status grove");
    forced_removal_names_a_machine_that_keeps_credentials_because_it_is_not_in_the_inventory(&machines);
}

fn unoptimized_agent_is_pointed_out(machines: &SimulatedSshMachines) {
    let mut dry_run = morpheus_command(machines, "plant ssh root@m1 --name grove --dry-run");
    dry_run.arg("--agent-binary").arg(development_binary("forest-agent"));
    dry_run.arg("--engine-binary").arg(nats::oldest_supported());
    let plan = run_command(&mut dry_run).assert_exit_code(0);
    assert!(plan.stderr.contains("is an unoptimized build"), "{plan:?}");
}

fn unsafe_data_directories_are_refused(machines: &SimulatedSshMachines) {
    const SHARED: &str = "/opt/data";
    // Unlike a real one, the simulated /var/lib starts empty.
    machines.run(1, &format!("mkdir {SHARED} && touch {SHARED}/app.db /var/lib/other")).assert_exit_code(0);
    let plan = |dir: &str| {
        run_plant(machines, &format!("plant ssh root@m1,data_dir={dir} --name grove --dry-run --json"))
    };

    for dir in [SHARED, "/", "/var/lib", "/tmp/nats", "/dev/shm/nats"] {
        let output = plan(dir);
        assert_eq!(output.json()["error"]["reason"], "data_dir", "{dir}: {output:?}");
    }

    assert!(plan(SHARED).stdout.contains(&format!("data_dir={SHARED}/nats")));
    plan(&format!("{SHARED}/nats")).assert_exit_code(0);
    machines.run(1, &format!("rm -r {SHARED} /var/lib/other")).assert_exit_code(0);
}

fn forced_removal_names_a_machine_that_keeps_credentials_because_it_is_not_in_the_inventory(
    machines: &SimulatedSshMachines,
) {
    let _ = machines.run(2, "forest-agent leave").assert_exit_code(0);
    remove_inventory(machines, "grove");

    for (n, command) in [(2, "shrink grove grove-node-2"), (1, "teardown grove")] {
        let stderr = run_morpheus(machines, &format!("{command} --force --yes")).assert_exit_code(0).stderr;
        assert!(
            stderr
                .lines()
                .any(|line| line.contains(&format!("grove-node-{n}")) && line.contains("credentials")),
            "{stderr}"
        );
    }
}
