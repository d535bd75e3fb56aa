//! What morpheus and make do on systems that cannot run forest-agent.

use std::process::Command;

use crate::kit::{CapturedCommandOutput, TempHome, fake_agent_path, run_command};

fn run_on(system: &str, home: &TempHome, arguments: &[&str]) -> CapturedCommandOutput {
    run_command(home.command(arguments).env("MORPHEUS_SIMULATE_OS", system))
}

#[test]
fn local_forest_is_refused_with_the_alternatives_on_macos_and_android() {
    for (system, name) in [("macos", "macOS"), ("android", "Android")] {
        let home = TempHome::new();
        std::fs::write(home.path().join("grove.yaml"), "name: grove\nprovider: local\n").unwrap();
        for arguments in [&["plant", "local", "--json"][..], &["apply", "--file", "grove.yaml", "--json"]] {
            let output = run_on(system, &home, arguments).assert_exit_code(1).json();
            assert_eq!(output["error"]["reason"], "not_supported");
            let message = output["error"].to_string();
            for expected in [name, "morpheus plant cloud", "morpheus plant ssh"] {
                assert!(message.contains(expected), "{message}");
            }
        }
        assert!(!home.state_dir().exists());
    }
}

#[test]
fn first_commands_do_not_suggest_a_local_forest_where_it_is_unsupported() {
    let home = TempHome::new();
    for (command, code) in [(&["list"][..], 0), (&["plant"], 2), (&["config", "init"], 0)] {
        let output = run_on("macos", &home, command).assert_exit_code(code);
        let text = output.stdout + &output.stderr;
        assert!(text.contains("morpheus config init cloud") && !text.contains("plant local"), "{text}");
    }
}

#[test]
fn backup_verification_names_its_alternative_where_the_agent_cannot_run() {
    let output = run_on("android", &TempHome::new(), &["backup", "verify", "grove"]).assert_exit_code(1);
    assert!(output.stderr.contains("--checksums-only"), "{output:?}");
}

#[test]
fn config_check_warns_that_a_machine_without_a_linux_agent_cannot_plant() {
    // morpheus would find the agent that was built beside it.
    let installation = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let morpheus = installation.path().join("morpheus");
    std::fs::hard_link(env!("CARGO_BIN_EXE_morpheus"), &morpheus).unwrap();
    let home = TempHome::new();
    let check_agent = || {
        let mut command = Command::new(&morpheus);
        command.args(["config", "check", "--json"]).current_dir(home.path());
        command.env_clear().env("HOME", home.path()).env("PATH", home.path());
        let output = run_command(command.env("MORPHEUS_SIMULATE_OS", "macos")).assert_exit_code(0).json();
        output["checks"]
            .as_array()
            .unwrap()
            .iter()
            .find(|check| check["name"] == "forest-agent")
            .unwrap()
            .clone()
    };

    let missing = check_agent();
    assert_eq!(missing["status"], "warn");
    for expected in ["can operate forests but not plant or recreate one", "run `make install`"] {
        assert!(missing["detail"].as_str().unwrap().contains(expected), "{missing}");
    }

    forest_basics::testing::write_script(&home.path().join("forest-agent"), "#!/bin/sh\n");
    assert_eq!(check_agent(), missing, "only a Linux executable counts");

    std::os::unix::fs::symlink(fake_agent_path(), installation.path().join("forest-agent")).unwrap();
    assert_eq!(check_agent()["status"], "pass");
}

#[test]
fn unknown_simulated_system_is_a_usage_error() {
    let output = run_on("darwin", &TempHome::new(), &["list"]).assert_exit_code(2);
    assert!(output.stderr.contains("MORPHEUS_SIMULATE_OS must be macos or android"), "{output:?}");
}

#[test]
fn make_refuses_the_demo_and_builds_only_morpheus_on_macos_and_android() {
    let home = TempHome::new();
    // Older versions of macOS have no `uname -o`, and `uname -s` prints Linux on Android.
    for (name, uname) in [
        ("macOS", r#"[ "$1" = -s ] && echo Darwin"#),
        ("Android", r#"[ "$1" = -s ] && echo Linux || echo Android"#),
    ] {
        forest_basics::testing::write_script(&home.path().join("uname"), &format!("#!/bin/sh\n{uname}\n"));
        let make = |target| {
            let mut command = Command::new("make");
            command.args(["--dry-run", target]).current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
            let path = format!("{}:{}", home.path().display(), std::env::var("PATH").unwrap());
            run_command(command.env_clear().env("PATH", path))
        };
        let demo = make("demo").assert_exit_code(2);
        assert!(demo.stderr.contains(name) && demo.stderr.contains("morpheus plant cloud"), "{demo:?}");
        assert_eq!(demo.stdout, "", "nothing is built before the refusal");
        let build = make("build").assert_exit_code(0).stdout;
        assert!(build.contains("-p morpheus") && !build.contains("forest-agent"), "{build}");
    }
}
