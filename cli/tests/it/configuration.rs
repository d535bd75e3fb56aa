//! Tests of `morpheus init` and `morpheus config`.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use crate::kit::{Home, said};
use crate::schema::check;

const SECRET: &str = "hunter2";

#[test]
fn config_can_be_created_located_changed_and_listed() {
    let home = Home::new();
    let none = home.run(&["config", "path"]).exits(78);
    assert!(none.err.contains("morpheus init"), "{none:?}");
    let path = home.run(&["init", "--json"]).exits(0).json();
    check("config-path", &path);
    home.run(&["init"]).exits(1);
    let path = home.run(&["config", "path"]).exits(0).out;
    assert!(path.trim().ends_with(".config/morpheus/config.yaml"), "{path}");
    assert_eq!(home.run(&["config", "get", "machine.provider"]).exits(0).out, "local\n");
    let set = home.run(&["config", "set", "machine.hetzner.location", "hel1", "--json"]).exits(0).json();
    check("config-set", &set);
    let get = home.run(&["config", "get", "machine.hetzner.location", "--json"]).exits(0).json();
    check("config-get", &get);
    assert_eq!(get["value"], "hel1");
    home.run(&["config", "set", "machine.provider", "mars"]).exits(78);
    check("config-list", &home.run(&["config", "list", "--json"]).exits(0).json());
    let unknown = home.run(&["config", "get", "machine.providr"]).exits(2);
    assert!(unknown.err.contains("did you mean `machine.provider`?"), "{unknown:?}");
}

#[test]
fn legacy_config_is_read_and_its_unused_sections_are_reported() {
    let home = Home::new();
    home.run(&["init"]).exits(0);
    let path = home.run(&["config", "path"]).exits(0).out.trim().to_owned();
    let text =
        "infrastructure: { provider: local, ssh: { key_path: \"\" } }\nprovisioning: { ssh_port: 22 }\n";
    std::fs::write(&path, text).unwrap();
    let told = home.run(&["config", "get", "machine.provider"]).exits(0);
    assert_eq!(told.out, "local\n");
    assert!(told.err.contains("may be deleted: provisioning\n"), "{told:?}");
    home.planted(&["-n", "2", "--dry-run"]).exits(0);
}

#[test]
fn secret_is_read_from_stdin_and_never_printed() {
    let home = Home::new();
    home.run(&["init"]).exits(0);
    let refused = home.run(&["config", "set", "secrets.hetzner_api_token", SECRET]).exits(2);
    assert!(refused.err.contains("command line") && !refused.err.contains(SECRET), "{refused:?}");
    let mut set = home.command(&["config", "set", "secrets.hetzner_api_token"]);
    let mut child = set.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    writeln!(child.stdin.take().unwrap(), "{SECRET}").unwrap();
    assert!(child.wait().unwrap().success());
    let file = home.path().join(".config/morpheus/config.yaml");
    assert!(std::fs::read_to_string(&file).unwrap().contains(SECRET));
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    for command in [
        &["config", "list"][..],
        &["config", "list", "--json"],
        &["config", "get", "secrets.hetzner_api_token"],
    ] {
        let shown = home.run(command).exits(0);
        assert!(shown.out.contains("********") && !shown.out.contains(SECRET), "{shown:?}");
    }
    home.run(&["config", "set", "registry.password", "${STORAGEBOX_PASSWORD}"]).exits(0);
    let strange = home.run(&["config", "set", "registry.password", "${AWS_SECRET}"]).exits(2);
    assert!(strange.err.contains("${MORPHEUS_AWS_SECRET}"), "{strange:?}");
}

#[test]
fn invalid_config_error_shows_the_position_but_no_other_content() {
    let home = Home::new();
    let text = format!("registry:\n  password: {SECRET}\n  usr: me\n");
    std::fs::write(home.path().join("config.yaml"), text).unwrap();
    let said = home.run(&["plant", "local", "--json", "--config", "config.yaml"]).exits(78).json();
    check("error", &said);
    let message = said["error"]["message"].as_str().unwrap();
    assert!(message.starts_with("config.yaml:3:3: registry.usr: unknown key"), "{message}");
    assert!(!message.contains(SECRET));
}

#[test]
fn config_file_is_searched_in_a_fixed_order() {
    let home = Home::new();
    let write = |name: &str| {
        let path = home.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, "machine: { provider: local }\n").unwrap();
        path.display().to_string()
    };
    let path = |arguments: &[&str]| {
        home.run(&[arguments, &["config", "path"]].concat()).exits(0).out.trim().to_owned()
    };
    let xdg = write(".config/morpheus/config.yaml");
    assert_eq!(path(&[]), xdg);
    let own = write(".morpheus/config.yaml");
    assert_eq!(path(&[]), own);
    write("config.yaml");
    assert_eq!(path(&[]), own, "config.yaml in the current directory must be ignored");
    assert_eq!(path(&["--config", "config.yaml"]), "config.yaml");
    let other = write("other.yaml");
    let mut command = home.command(&["config", "path"]);
    assert_eq!(said(command.env("MORPHEUS_CONFIG", &other)).exits(0).out.trim(), other);
    assert_eq!(path(&["--config", &other]), other);
}

/// An attacker who controls the current directory could use a configuration file there to steal the operator's tokens.
#[test]
fn config_in_the_current_directory_cannot_leak_secrets() {
    let home = Home::new();
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    server.set_nonblocking(true).unwrap();
    let config = |password: &str| {
        let url = format!("http://{}/registry.json", server.local_addr().unwrap());
        format!("registry: {{ type: storagebox, url: \"{url}\", username: u, password: \"{password}\" }}\n")
    };
    let file = home.path().join("config.yaml");
    let run = |arguments: &[&str]| {
        let said = said(home.command(arguments).env("HCLOUD_TOKEN", SECRET).env("AWS_SECRET", SECRET));
        assert!(!said.out.contains(SECRET) && !said.err.contains(SECRET), "{said:?}");
        said
    };
    std::fs::write(&file, config("${HCLOUD_TOKEN}")).unwrap();
    run(&["list"]).exits(0);
    let none = run(&["config", "path"]).exits(78);
    assert!(none.err.contains("--config config.yaml"), "{none:?}");
    // A file that is named explicitly is validated before it is used.
    std::fs::write(&file, config("${AWS_SECRET}")).unwrap();
    let strange = run(&["list", "--config", "config.yaml"]).exits(78);
    assert!(strange.err.contains("AWS_SECRET may not stand here"), "{strange:?}");
    std::fs::write(&file, config("plain")).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o664)).unwrap();
    for arguments in [&["list"][..], &["config", "list"], &["plant", "local"]] {
        let open = run(&[arguments, &["--config", "config.yaml"]].concat()).exits(78);
        assert!(open.err.contains("can be written by others"), "{open:?}");
    }
    assert!(server.accept().is_err(), "morpheus must not connect to the registry server");
}
