//! The ssh logins of a command on cloud servers, with the real ssh and sshd.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{OperatorMachineFixture, SimulatedCloud};
use forest_tests::executables::write_script;
use serde_json::Value;

const SSH_THROUGH_PROXY: &str = r#"#!/bin/sh
exec /usr/bin/ssh -F /dev/null -i "$HOME/.ssh/id_ed25519" -o "ProxyCommand=$HOME/sshd-%h" "$@"
"#;

/// Lets the real ssh reach an sshd on each machine. Each connection adds the machine's name to the file `logins`.
fn install_real_ssh(cloud: &SimulatedCloud, cli: &OperatorMachineFixture) {
    fs::create_dir_all(cli.path("bin")).unwrap();
    write_script(&cli.path("bin/ssh"), SSH_THROUGH_PROXY);

    let servers = cloud.api.project().resources("servers");
    let requests: Vec<Value> =
        cloud.api.project().request_log.iter().map(|request| request.body.clone()).collect();
    cloud.for_each_machine(|machine| {
        let name = machine.name.as_str();
        let order = requests.iter().rfind(|body| body["name"] == name && body["user_data"].is_string());
        let user_data: Value = serde_saphyr::from_str(order.unwrap()["user_data"].as_str().unwrap()).unwrap();
        let disk = machine.disk_dir();
        let host_key = disk.join("etc/host_key");
        fs::write(&host_key, user_data["ssh_keys"]["ed25519_private"].as_str().unwrap()).unwrap();
        fs::set_permissions(host_key, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(disk.join("etc/shadow"), "root:*:1::::::\n").unwrap();
        fs::create_dir(disk.join("run/sshd")).unwrap();

        let server = servers.iter().find(|server| server["name"] == name).unwrap();
        let address = server["public_net"]["ipv6"]["ip"].as_str().unwrap().replace("::/64", "::1");
        let proxy = format!(
            "#!/bin/sh\necho {name} >>\"$HOME/logins\"\nexec nsenter --target {} --net --mount /usr/sbin/sshd -i \
             -f /dev/null -h /etc/host_key -o StrictModes=no -o AuthorizedKeysFile={}\n",
            machine.pid(),
            machine.authorized_keys_path().display()
        );
        write_script(&cli.path(&format!("sshd-{address}")), &proxy);
    });
}

/// Gives the operator a key that the real ssh can use. This must precede the plant.
pub(super) fn generate_ssh_key(cli: &OperatorMachineFixture) {
    let mut keygen = Command::new("ssh-keygen");
    keygen.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(cli.path(".ssh/id_ed25519"));
    run_command(&mut keygen).assert_exit_code(0);
}

/// Restarts the two-node forest `grove`.
pub(super) fn command_logs_in_to_each_cloud_server_once(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    install_real_ssh(cloud, cli);

    cli.run(&["node", "restart", "grove", "--yes"]).assert_exit_code(0);

    let logins = fs::read_to_string(cli.path("logins")).unwrap();
    let mut logins: Vec<&str> = logins.lines().collect();
    logins.sort_unstable();
    assert_eq!(logins, ["grove-node-1", "grove-node-2"]);
}
