//! Checks that arbitrary values reach the machine unchanged, and only in files.

use forest_basics::secret::Secret;
use forest_basics::testing::sampling;
use proptest::prelude::*;
use serde::Deserialize;

use super::{example_inputs, render};

/// The user data as cloud-init parses it.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CloudConfig {
    write_files: Vec<CloudInitWriteFile>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CloudInitWriteFile {
    path: String,
    permissions: String,
    content: String,
}

impl CloudConfig {
    fn parse(text: &str) -> Self {
        serde_saphyr::from_str(text).unwrap_or_else(|err| panic!("{err}:\n{text}"))
    }

    fn scripts(&self) -> Vec<&str> {
        let executable = self.write_files.iter().filter(|file| file.permissions != "0600");
        executable.map(|file| file.content.as_str()).collect()
    }

    fn file(&self, path: &str) -> &str {
        let file = self.write_files.iter().find(|file| file.path == path).expect(path);
        assert_eq!(file.permissions, "0600", "{path}");
        &file.content
    }
}

#[derive(Deserialize)]
struct AgentYaml {
    share: ShareSection,
}

#[derive(Deserialize)]
struct ShareSection {
    source: String,
    username: String,
}

/// Generates strings that are special to a shell, YAML or curl, and arbitrary strings.
fn hostile_string() -> impl Strategy<Value = String> {
    let pieces = prop::sample::select(vec![
        "'",
        "\"",
        "\\",
        "#",
        " #",
        ": ",
        "- ",
        "$(reboot)",
        "`id`",
        "${X}",
        "{{ x }}",
        "%{url}",
        "&a",
        "*a",
        "!t",
        "|",
        ">",
        "[",
        "]",
        "{",
        "}",
        ",",
        "\t",
        " ",
        "é",
        "\u{85}",
        "\u{2028}",
        "\u{feff}",
        "\u{7f}",
        "\u{1}",
        "💥",
        "yes",
        "~",
        "0600",
        "1e3",
        "---",
        "...",
        "%YAML",
        "@",
        "=",
        "\u{fffe}",
        "\u{a0}",
    ]);
    prop_oneof![
        prop::collection::vec(pieces, 1..12).prop_map(|parts| parts.concat()),
        any::<String>(),
        r"[ -~]{1,40}",
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: sampling::case_count(500),
        max_global_rejects: 100_000,
        ..ProptestConfig::default()
    })]

    #[test]
    fn hostile_cloud_init_inputs_reach_config_files_unchanged_and_never_shell_commands(password in hostile_string(), username in hostile_string(), subdir in hostile_string()) {
        let mut inputs = example_inputs();
        inputs.share.password = Secret::from(password.clone());
        inputs.share.username = username.clone();
        inputs.share.source = format!("//box.example/backup/x{subdir}");
        // Another test covers rejected values.
        prop_assume!(inputs.render().is_ok());
        let config = CloudConfig::parse(&render(&inputs));
        prop_assert_eq!(config.file("/etc/morpheus/storagebox.password"), &password);
        let agent: AgentYaml = serde_saphyr::from_str(config.file("/etc/morpheus/agent.yaml")).unwrap();
        prop_assert_eq!(agent.share.source, inputs.share.source);
        prop_assert_eq!(agent.share.username, username);
        let example = CloudConfig::parse(&render(&example_inputs()));
        prop_assert_eq!(config.scripts(), example.scripts());
    }
}
