//! Tests of `morpheus config init` and `morpheus config`.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use crate::kit::{TempHome, run_command};
use crate::schema::assert_matches_schema;

const SECRET: &str = "hunter2";

#[test]
fn config_can_be_created_located_changed_and_listed() {
    let home = TempHome::new();
    let no_config = home.run(&["config", "path"]).assert_exit_code(78);
    assert!(no_config.stderr.contains("morpheus config init"), "{no_config:?}");
    let path = home.run(&["config", "init", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("config-path", &path);
    home.run(&["config", "init"]).assert_exit_code(1);
    let path = home.run(&["config", "path"]).assert_exit_code(0).stdout;
    assert!(path.trim().ends_with(".config/morpheus/config.yaml"), "{path}");
    let set =
        home.run(&["config", "set", "machine.hetzner.location", "hel1", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("config-set", &set);
    home.run(&["config", "set", "machine.provider", "mars"]).assert_exit_code(78);
    let list = home.run(&["config", "list", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("config-list", &list);
    let values = list["values"].as_array().unwrap();
    for (key, value) in [("machine.provider", "local"), ("machine.hetzner.location", "hel1")] {
        assert!(values.iter().any(|entry| entry["key"] == key && entry["value"] == value), "{list}");
    }
    let unknown = home.run(&["config", "set", "machine.providr", "local"]).assert_exit_code(2);
    assert!(unknown.stderr.contains("did you mean `machine.provider`?"), "{unknown:?}");
}

#[test]
fn config_get_prints_one_value_by_its_current_or_legacy_name() {
    let home = TempHome::new();
    home.run(&["config", "init"]).assert_exit_code(0);
    home.run(&["config", "get", "machine.hetzner.location"]).assert_exit_code(78);
    home.run(&["config", "get", "machine.providr"]).assert_exit_code(2);

    home.run(&["config", "set", "location", "hel1"]).assert_exit_code(0);

    for key in ["machine.hetzner.location", "location"] {
        assert_eq!(home.run(&["config", "get", key]).assert_exit_code(0).stdout, "hel1\n");
    }
    assert_matches_schema("config-get", &home.run(&["config", "get", "location", "--json"]).json());
}

#[test]
fn legacy_config_is_read_and_its_unused_sections_are_reported() {
    let home = TempHome::new();
    home.run(&["config", "init"]).assert_exit_code(0);
    let path = home.run(&["config", "path"]).assert_exit_code(0).stdout.trim().to_owned();
    let text =
        "infrastructure: { provider: local, ssh: { key_path: \"\" } }\nprovisioning: { ssh_port: 22 }\n";
    std::fs::write(&path, text).unwrap();
    let output = home.run(&["config", "list"]).assert_exit_code(0);
    assert!(output.stdout.contains("machine.provider  local"), "{output:?}");
    assert!(output.stderr.contains("can be deleted: provisioning\n"), "{output:?}");
    home.run_plant(&["-n", "2", "--dry-run"]).assert_exit_code(0);
}

#[test]
fn config_set_reads_a_secret_from_stdin_and_never_prints_it() {
    let home = TempHome::new();
    home.run(&["config", "init"]).assert_exit_code(0);
    let refused = home.run(&["config", "set", "secrets.hetzner_api_token", SECRET]).assert_exit_code(2);
    assert!(refused.stderr.contains("command line") && !refused.stderr.contains(SECRET), "{refused:?}");
    let mut set = home.command(&["config", "set", "secrets.hetzner_api_token"]);
    let mut child = set.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    writeln!(child.stdin.take().unwrap(), "{SECRET}").unwrap();
    assert!(child.wait().unwrap().success());
    let file = home.path().join(".config/morpheus/config.yaml");
    assert!(std::fs::read_to_string(&file).unwrap().contains(SECRET));
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    for command in
        [&["config", "list"][..], &["config", "list", "--json"], &["config", "get", "hetzner_api_token"]]
    {
        let output = home.run(command).assert_exit_code(0);
        assert!(output.stdout.contains("********") && !output.stdout.contains(SECRET), "{output:?}");
    }
    home.run(&["config", "set", "registry.password", "${STORAGEBOX_PASSWORD}"]).assert_exit_code(0);
    let bad_variable = home.run(&["config", "set", "registry.password", "${AWS_SECRET}"]).assert_exit_code(2);
    assert!(bad_variable.stderr.contains("${MORPHEUS_AWS_SECRET}"), "{bad_variable:?}");
}

#[test]
fn invalid_config_error_shows_the_position_but_no_other_content() {
    let home = TempHome::new();
    let text = format!("registry:\n  password: {SECRET}\n  usr: me\n");
    std::fs::write(home.path().join("config.yaml"), text).unwrap();
    let output =
        home.run(&["plant", "local", "--json", "--config", "config.yaml"]).assert_exit_code(78).json();
    assert_matches_schema("error", &output);
    let message = output["error"]["message"].as_str().unwrap();
    assert!(message.starts_with("config.yaml:3:3: registry.usr: unknown key"), "{message}");
    assert!(!message.contains(SECRET));
}

#[test]
fn config_file_is_searched_in_a_fixed_order() {
    let home = TempHome::new();
    let write = |name: &str| {
        let path = home.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, "machine: { provider: local }\n").unwrap();
        path.display().to_string()
    };
    let path = |arguments: &[&str]| {
        home.run(&[arguments, &["config", "path"]].concat()).assert_exit_code(0).stdout.trim().to_owned()
    };
    let xdg = write(".config/morpheus/config.yaml");
    assert_eq!(path(&[]), xdg);
    let dot_morpheus = write(".morpheus/config.yaml");
    assert_eq!(path(&[]), dot_morpheus);
    write("config.yaml");
    assert_eq!(path(&[]), dot_morpheus, "config.yaml in the current directory must be ignored");
    assert_eq!(path(&["--config", "config.yaml"]), "config.yaml");
    let other = write("other.yaml");
    let mut command = home.command(&["config", "path"]);
    assert_eq!(run_command(command.env("MORPHEUS_CONFIG", &other)).assert_exit_code(0).stdout.trim(), other);
    assert_eq!(path(&["--config", &other]), other);
}

/// An attacker who controls the current directory could use a configuration file there to steal the operator's tokens.
#[test]
fn config_in_the_current_directory_cannot_leak_secrets() {
    let home = TempHome::new();
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    server.set_nonblocking(true).unwrap();
    let config = |password: &str| {
        let url = format!("http://{}/registry.json", server.local_addr().unwrap());
        format!("registry: {{ type: storagebox, url: \"{url}\", username: u, password: \"{password}\" }}\n")
    };
    let file = home.path().join("config.yaml");
    let run = |arguments: &[&str]| {
        let output =
            run_command(home.command(arguments).env("HCLOUD_TOKEN", SECRET).env("AWS_SECRET", SECRET));
        assert!(!output.stdout.contains(SECRET) && !output.stderr.contains(SECRET), "{output:?}");
        output
    };
    std::fs::write(&file, config("${HCLOUD_TOKEN}")).unwrap();
    run(&["list"]).assert_exit_code(0);
    let no_config = run(&["config", "path"]).assert_exit_code(78);
    assert!(no_config.stderr.contains("--config config.yaml"), "{no_config:?}");
    // A file that is named explicitly is validated before it is used.
    std::fs::write(&file, config("${AWS_SECRET}")).unwrap();
    let bad_variable = run(&["list", "--config", "config.yaml"]).assert_exit_code(78);
    assert!(bad_variable.stderr.contains("the variable AWS_SECRET is not allowed"), "{bad_variable:?}");
    std::fs::write(&file, config("plain")).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o664)).unwrap();
    for arguments in [&["list"][..], &["config", "list"], &["plant", "local"]] {
        let writable_by_others =
            run(&[arguments, &["--config", "config.yaml"]].concat()).assert_exit_code(78);
        assert!(writable_by_others.stderr.contains("is writable by other users"), "{writable_by_others:?}");
    }
    assert!(server.accept().is_err(), "morpheus must not connect to the registry server");
}

#[test]
fn init_keeps_a_file_that_has_unknown_keys_beside_the_operator_key() {
    let home = TempHome::new();
    let path = home.path().join("later.yaml");
    for unknown in ["format_version: 2\n", "  another_key: value\n"] {
        let text = format!("secrets:\n  operator_key: ${{KEY}}\n{unknown}");
        std::fs::write(&path, &text).unwrap();

        let output = home.run(&["--config", "later.yaml", "config", "init"]).assert_exit_code(1);

        assert!(output.stderr.contains("already exists"), "{output:?}");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
    }
}
