//! Files written by morpheus and the agents have safe permissions, regardless of the caller's umask.

use std::io::Write as _;
use std::process::{Command, Stdio};

use forest_tests::node::built_binary;
use forest_tests::process::{self, signal};
use forest_tests::{command, executables, nats, permissions, signed};
use rustix::process::Signal;

#[test]
#[ignore = "needs nats-server: make test"]
fn written_files_have_safe_permissions_regardless_of_umask() {
    permissions::with_own_umask(|clear_umask| {
        let home = tempfile::tempdir().unwrap();
        clear_umask();
        let command = |args: &[&str]| {
            let mut command = Command::new(built_binary("morpheus"));
            command.args(args).env("HOME", home.path()).env_remove("MORPHEUS_CONFIG");
            command.env_remove("XDG_CONFIG_HOME").env("XDG_STATE_HOME", home.path().join("state"));
            command
        };
        let run_ok = |args: &[&str]| {
            let output = command::run_with_timeout(&mut command(args));
            assert!(output.status.success(), "{args:?}: {output:?}");
        };
        run_ok(&["config", "init"]);
        let mut set = command(&["config", "set", "secrets.hetzner_api_token"]);
        let mut set = set.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        set.stdin.take().unwrap().write_all(b"t0ken-of-the-cli\n").unwrap();
        assert!(set.wait().unwrap().success());
        let engine = home.path().join("nats-server");
        executables::copy_executable(&nats::server(), &engine);
        let engine = engine.to_str().unwrap();
        run_ok(&[
            "plant",
            "local",
            "small",
            "--name",
            "grove",
            "--engine-binary",
            engine,
            "--timeout",
            "10m",
        ]);
        run_ok(&["auth", "rotate", "grove", "--ca", "--yes", "--timeout", "10m"]);

        let node = home.path().join("state/morpheus/local/forests/grove/grove-node-1");
        let key = signed::read_node_key(&node.join("state"));
        let key_file = key.to_secret();
        let pem = key.route_key_pem();
        let secrets = key_file.expose().split('.').chain(pem.expose().lines().nth(1));
        let secrets: Vec<_> = secrets.chain(["t0ken-of-the-cli"]).map(str::to_owned).collect();
        let count = permissions::assert_safe_permissions(home.path(), &secrets);
        assert!(count > 40, "{count}");
        run_ok(&["teardown", "grove", "--yes"]);
        for (pid, _) in process::processes_using(home.path()) {
            signal(pid, Signal::KILL);
        }
    });
}
