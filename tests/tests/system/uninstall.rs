//! Runs `forest-agent install` and `uninstall` on a simulated machine.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use forest_basics::binary::Sha256;
use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::stripped_agent_binary;
use forest_tests::executables::{copy_executable, write_script};
use forest_tests::nats;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::wait_for_value;

use crate::common::schema::assert_matches_schema;

fn file_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn uninstall_removes_the_node_and_deletes_its_data_only_on_request() {
    let machines = SimulatedSshMachines::new(1);
    let run = |line: &str| -> CapturedCommandOutput { machines.run(1, line) };
    copy_executable(&stripped_agent_binary(), &machines.disk_path(1, "usr-local-bin/forest-agent"));
    copy_executable(&nats::server(), &machines.disk_path(1, "root/server"));
    let sha256 = Sha256::digest(fs::read(nats::server()).unwrap());
    let config = machines.disk_path(1, "etc/morpheus/agent.yaml");
    let engine = format!("{{ download: {{ url: \"file:///root/server\", sha256: \"{sha256}\" }} }}");
    let text = format!("forest_id: grove\nnode_id: grove-node-1\npoll_interval: 500ms\nengine: {engine}\n");
    fs::write(&config, text).unwrap();
    fs::set_permissions(&config, fs::Permissions::from_mode(0o600)).unwrap();

    let install = "forest-agent install && forest-agent status --wait 60s";
    let _ = run(install).assert_exit_code(0);
    assert!(run("nft list tables").stdout.contains("forest_agent"));
    let result = run("forest-agent uninstall --json").assert_exit_code(0).json();
    assert_matches_schema("uninstall", &result);
    let removed = result["removed"].to_string();
    for item in ["the firewall rules", "forest-agent.service", "/opt/nimsforest/bin/nats-server"] {
        assert!(removed.contains(item), "{result:#}");
    }
    let leftovers = || {
        let output =
            run("nft list tables; pgrep -l 'nats|forest'; ls /run/forest-agent /opt /etc/systemd/system");
        output.stdout.replace("/etc/systemd/system:", "").replace("/opt:", "").trim().to_owned()
    };
    assert_eq!(leftovers(), "");
    let store = machines.disk_path(1, "var-lib/nimsforest/jetstream/jetstream");
    assert!(store.exists(), "uninstall should keep the store");

    // A second uninstall has nothing to do, and the node can be started again.
    let result = run("forest-agent uninstall --json").assert_exit_code(0).json();
    assert_eq!(result["removed"], serde_json::json!([]), "{result:#}");
    let _ = run("setsid forest-agent run > /root/log 2>&1 < /dev/null & forest-agent status --wait 60s")
        .assert_exit_code(0);
    let _ = run("rm /var/lib/forest-agent/instance").assert_exit_code(0);
    let refused = run("forest-agent uninstall --data --json").assert_exit_code(1);
    assert!(refused.stdout.contains("already_running") && store.exists(), "{refused:?}");
    let _ = run("install -m 644 /etc/morpheus/agent.yaml /tmp/a.yaml").assert_exit_code(0);
    let unprivileged = "setpriv --reuid 65534 --clear-groups forest-agent uninstall --config /tmp/a.yaml";
    let refused = run(unprivileged).assert_exit_code(1);
    assert!(refused.stderr.contains("sudo"), "{refused:?}");
    let _ = run("rm /tmp/a.yaml; kill $(cat /var/lib/forest-agent/agent.lock)").assert_exit_code(0);
    let _ = run("while pgrep forest-agent; do sleep 0.1; done").assert_exit_code(0);
    let _ = run(install).assert_exit_code(0);
    // `upgrade` and `remount` leave their lock file in the state directory. The other files exist only at times.
    let _ = run("cd /var/lib/forest-agent && touch upgrade.lock bootstrap gate.json notifications.json")
        .assert_exit_code(0);
    // Uninstall also stops an orphaned engine.
    let _ = run("rm /run/units/forest-agent.wanted; kill -KILL $(cat /run/units/forest-agent)")
        .assert_exit_code(0);
    let _ = run("forest-agent uninstall --data").assert_exit_code(0);
    assert_eq!((leftovers(), file_names(&machines.disk_path(1, "var-lib"))), (String::new(), Vec::new()));
    assert_eq!(file_names(&machines.disk_path(1, "etc/morpheus")), ["agent.yaml"]);

    // A node that was not removed keeps the share's password for as long as it keeps its data.
    let share = "share: { source: //share.invalid/backup, username: u1, mountpoint: /mnt/unused }\n";
    fs::write(&config, fs::read_to_string(&config).unwrap() + share).unwrap();
    let password_file = machines.disk_path(1, "etc/morpheus/storagebox.password");
    fs::write(&password_file, "canary").unwrap();
    let result = run("forest-agent uninstall --json").assert_exit_code(0).json();
    assert!(
        result["kept"].to_string().contains("storagebox.password") && password_file.exists(),
        "{result:#}"
    );
    let _ = run("forest-agent uninstall --data").assert_exit_code(0);
    assert!(!password_file.exists());
    let _ = run("forest-agent uninstall --data").assert_exit_code(0);
}

/// A fake apt-get that knows no package before an update, and finds its lock taken on the first attempt.
const FAKE_APT_GET: &str = r#"#!/bin/sh
[ "$1" = update ] && exec touch /run/package-lists
[ -e /run/lock-released ] || { touch /run/lock-released; exit 100; }
case $* in install*nftables) [ -e /run/package-lists ] && umount /usr/sbin/nft ;; *) exit 100 ;; esac
"#;

#[test]
#[ignore = "slow: make test-slow"]
fn install_adds_nftables_on_a_machine_without_nft() {
    let machines = SimulatedSshMachines::new(1);
    copy_executable(&stripped_agent_binary(), &machines.disk_path(1, "usr-local-bin/forest-agent"));
    write_script(&machines.disk_path(1, "usr-local-bin/apt-get"), FAKE_APT_GET);
    fs::write(machines.disk_path(1, "etc/morpheus/agent.yaml"), "{forest_id: grove, node_id: n1}").unwrap();
    let _ = machines.run(1, "mount --bind /dev/null /usr/sbin/nft").assert_exit_code(0);

    let _ = machines.run(1, "forest-agent install").assert_exit_code(0);

    wait_for_value(
        "the agent has installed its rules",
        || machines.run(1, "nft list tables"),
        |tables| tables.stdout.contains("forest_agent"),
    );
}

#[test]
#[ignore = "slow: make test-slow"]
fn install_enables_security_updates_without_reboots_and_leaves_the_package_to_a_unit() {
    let machines = SimulatedSshMachines::new(1);
    let run = |script: &str| machines.run(1, script).assert_exit_code(0);
    copy_executable(&stripped_agent_binary(), &machines.disk_path(1, "usr-local-bin/forest-agent"));
    write_script(&machines.disk_path(1, "usr-local-bin/apt-get"), "#!/bin/sh\ntouch /run/waited-for-apt\n");
    fs::write(machines.disk_path(1, "etc/morpheus/agent.yaml"), "{forest_id: grove, node_id: n1}").unwrap();

    // Every installation is exempt from needrestart, however the machine is updated.
    run("forest-agent install");
    run(
        r#"perl -e 'do "/etc/needrestart/conf.d/forest-agent.conf"; ($name, $restarts) = %{$nrconf{override_rc}};
        exit !($name && "forest-agent.service" =~ $name && !$restarts)'"#,
    );

    let without_apt = run("forest-agent install --security-updates");
    assert!(without_apt.stderr.contains("does not use apt"), "{without_apt:?}");

    let apt_dir = machines.disk_path(1, "etc/apt/apt.conf.d");
    let image_settings =
        "APT::Periodic::Unattended-Upgrade \"0\";\nUnattended-Upgrade::Automatic-Reboot \"true\";\n";
    fs::create_dir_all(&apt_dir).unwrap();
    fs::write(apt_dir.join("50unattended-upgrades"), image_settings).unwrap();
    run("forest-agent install --security-updates");

    let settings = run(
        "apt-config shell days APT::Periodic::Unattended-Upgrade reboot Unattended-Upgrade::Automatic-Reboot",
    );
    assert_eq!(settings.stdout, "days='1'\nreboot='false'\n");
    let unit = machines.disk_path(1, "etc/systemd/system/forest-security-updates.service");
    assert!(unit.exists() && !machines.disk_path(1, "run/waited-for-apt").exists());

    run("forest-agent uninstall");
    assert_eq!(file_names(&apt_dir), ["50unattended-upgrades"]);
    assert!(!unit.exists());
    assert!(!machines.disk_path(1, "etc/needrestart/conf.d/forest-agent.conf").exists());
}
