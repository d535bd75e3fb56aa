//! Checks that arbitrary values reach the machine unchanged, and only in files.

use forest_core::secret::Secret;
use proptest::prelude::*;
use serde::Deserialize;

use super::{example, rendered};

/// The user data as cloud-init parses it.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CloudConfig {
    write_files: Vec<File>,
    runcmd: Vec<Vec<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    path: String,
    permissions: String,
    content: String,
}

impl CloudConfig {
    fn of(text: &str) -> Self {
        serde_saphyr::from_str(text).unwrap_or_else(|err| panic!("{err}:\n{text}"))
    }

    fn file(&self, path: &str) -> &str {
        let file = self.write_files.iter().find(|file| file.path == path).expect(path);
        assert_eq!(file.permissions, "0600", "{path}");
        &file.content
    }
}

#[derive(Deserialize)]
struct AgentYaml {
    share: Share,
}

#[derive(Deserialize)]
struct Share {
    source: String,
    username: String,
}

/// Generates strings that are special to a shell, YAML or curl, and arbitrary strings.
fn nasty() -> impl Strategy<Value = String> {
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
    #![proptest_config(ProptestConfig { cases: 500, max_global_rejects: 100_000, ..ProptestConfig::default() })]

    #[test]
    fn hostile_values_reach_their_files_unchanged_and_never_the_commands(password in nasty(), username in nasty(), below in nasty()) {
        let mut plan = example();
        plan.share.password = Secret::from(password.clone());
        plan.share.username = username.clone();
        plan.share.source = format!("//box.example/backup/x{below}");
        // Another test covers rejected values.
        prop_assume!(plan.render().is_ok());
        let config = CloudConfig::of(&rendered(&plan));
        prop_assert_eq!(config.file("/etc/morpheus/storagebox.password"), &password);
        let agent: AgentYaml = serde_saphyr::from_str(config.file("/etc/morpheus/agent.yaml")).unwrap();
        prop_assert_eq!(agent.share.source, plan.share.source);
        prop_assert_eq!(agent.share.username, username);
        prop_assert_eq!(config.runcmd, CloudConfig::of(&rendered(&example())).runcmd);
    }
}
