//! Runs `forest-agent install` and `uninstall` on a simulated machine.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use forest_core::program::Sha256;
use forest_tests::cloud::Said;
use forest_tests::cloud::laptop::agent;
use forest_tests::nats;
use forest_tests::programs::copy;
use forest_tests::ssh::Machines;

use crate::common::schema::check;

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn uninstall_removes_the_node_and_deletes_its_data_only_on_request() {
    let machines = Machines::new(1);
    let run = |line: &str| -> Said { machines.run(1, line) };
    copy(&agent(), &machines.disk(1, "usr-local-bin/forest-agent"));
    copy(&nats::server(), &machines.disk(1, "root/server"));
    let sha256 = Sha256::of(fs::read(nats::server()).unwrap());
    let config = machines.disk(1, "etc/morpheus/agent.yaml");
    let engine = format!("{{ download: {{ url: \"file:///root/server\", sha256: \"{sha256}\" }} }}");
    let text = format!("forest_id: grove\nnode_id: grove-node-1\npoll_interval: 500ms\nengine: {engine}\n");
    fs::write(&config, text).unwrap();
    fs::set_permissions(&config, fs::Permissions::from_mode(0o600)).unwrap();

    let up = "forest-agent install && forest-agent status --wait 60s";
    let _ = run(up).exits(0);
    assert!(run("nft list tables").out.contains("forest_agent"));
    let told = run("forest-agent uninstall --json").exits(0).json();
    check("uninstall", &told);
    let removed = told["removed"].to_string();
    for what in ["the firewall's rules", "forest-agent.service", "/opt/nimsforest/bin/nats-server"] {
        assert!(removed.contains(what), "{told:#}");
    }
    let left = || {
        let run =
            run("nft list tables; pgrep -l 'nats|forest'; ls /run/forest-agent /opt /etc/systemd/system");
        run.out.replace("/etc/systemd/system:", "").replace("/opt:", "").trim().to_owned()
    };
    assert_eq!(left(), "");
    let store = machines.disk(1, "var-lib/nimsforest/jetstream/jetstream");
    assert!(store.exists(), "uninstall should keep the store");

    // A second uninstall has nothing to do, and the node can be started again.
    let told = run("forest-agent uninstall --json").exits(0).json();
    assert_eq!(told["removed"], serde_json::json!([]), "{told:#}");
    let _ =
        run("setsid forest-agent run > /root/log 2>&1 < /dev/null & forest-agent status --wait 60s").exits(0);
    let _ = run("rm /var/lib/forest-agent/instance").exits(0);
    let refused = run("forest-agent uninstall --data --json").exits(1);
    assert!(refused.out.contains("already_running") && store.exists(), "{refused:?}");
    let _ = run("install -m 644 /etc/morpheus/agent.yaml /tmp/a.yaml").exits(0);
    let nobody = "setpriv --reuid 65534 --clear-groups forest-agent uninstall --config /tmp/a.yaml";
    let refused = run(nobody).exits(1);
    assert!(refused.err.contains("sudo"), "{refused:?}");
    let _ = run("rm /tmp/a.yaml; kill $(cat /var/lib/forest-agent/agent.lock)").exits(0);
    let _ = run("while pgrep forest-agent; do sleep 0.1; done").exits(0);
    let _ = run(up).exits(0);
    // Uninstall also stops an orphaned engine.
    let _ = run("rm /run/units/forest-agent.wanted; kill -KILL $(cat /run/units/forest-agent)").exits(0);
    let _ = run("forest-agent uninstall --data").exits(0);
    assert_eq!((left(), names(&machines.disk(1, "var-lib"))), (String::new(), Vec::new()));
    assert_eq!(names(&machines.disk(1, "etc/morpheus")), ["agent.yaml"]);
    let _ = run("forest-agent uninstall --data").exits(0);
}
