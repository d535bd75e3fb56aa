//! Checks that the agent parses the config in the generated user data as intended.

use std::path::Path;

use forest_agent::testing::config::{AgentSettings, FirewallAllowedSources};
use forest_basics::binary::{BinaryDownloadUrlAndDigest, EngineKind};
use forest_basics::secret::Secret;
use forest_cloud_init::{
    AgentDownloadSource, CloudInitInputs, EngineInstallSource, ShareSourceAndCredentials,
};

const DIGEST: &str = "5891b5b522d5df086d0ff0b110fbd9d21bb4fc7163af34d08286a2e846f6be03";

fn download(url: &str) -> BinaryDownloadUrlAndDigest {
    BinaryDownloadUrlAndDigest { url: url.parse().unwrap(), sha256: DIGEST.parse().unwrap() }
}

/// Renders the user data, extracts the `content: |` block of `agent.yaml` as cloud-init would, and parses it.
fn config_from_user_data(username: &str) -> AgentSettings {
    let inputs = CloudInitInputs {
        forest: "grove".parse().unwrap(),
        node: "grove-node-1".parse().unwrap(),
        operator: None,
        share: ShareSourceAndCredentials {
            source: "//u12345.your-storagebox.de/backup/morpheus".into(),
            username: username.into(),
            password: Secret::from("correct horse"),
        },
        agent: AgentDownloadSource {
            download: download("https://box.test/forest-agent"),
            uses_share_login: true,
        },
        engine: EngineInstallSource {
            kind: EngineKind::Nimsforest,
            download: Some(download("file:///mnt/forest/bin/forest")),
        },
        witness: Some(download("file:///mnt/forest/bin/nats-server")),
        engine_secrets: vec!["ANTHROPIC_API_KEY".to_owned()],
        ssh_host_key: None,
        node_key: None,
    };
    let text = inputs.render().unwrap();
    let lines = text.expose().lines().skip_while(|line| *line != "- path: /etc/morpheus/agent.yaml");
    let block = lines.skip(3).map_while(|line| line.strip_prefix("    "));
    let yaml: String = block.map(|line| format!("{line}\n")).collect();
    AgentSettings::parse(&yaml, Path::new("agent.yaml")).unwrap_or_else(|err| panic!("{err}:\n{yaml}"))
}

#[test]
fn agent_parses_the_config_embedded_in_the_generated_cloud_init_user_data() {
    let settings = config_from_user_data("u12345");
    let share = settings.share.unwrap();
    assert_eq!((share.host.as_str(), share.path.as_str()), ("u12345.your-storagebox.de", "backup/morpheus"));
    assert_eq!(share.password_file, Path::new("/etc/morpheus/storagebox.password"));
    assert_eq!(settings.engine.kind.as_str(), "nimsforest");
    assert_eq!(settings.engine.launch_options.secrets, ["ANTHROPIC_API_KEY"]);
    assert_eq!(settings.engine.download.unwrap().url.as_str(), "file:///mnt/forest/bin/forest");
    assert_eq!(
        settings.engine.server.unwrap().download.unwrap().url.as_str(),
        "file:///mnt/forest/bin/nats-server"
    );
    assert_eq!(settings.registry, Path::new("/mnt/forest/registry.json"));
    assert_eq!(settings.firewall.monitoring_from, FirewallAllowedSources::Peers(Vec::new()));
}

#[test]
fn share_usernames_with_yaml_special_characters_round_trip_through_cloud_init() {
    for name in [
        "007", "yes", "~", "null", "1e3", "a b", "#a", "- a", "\"", "'", "\\", "$(x)", "{a}", "é",
        "\u{2028}", " a ",
    ] {
        assert_eq!(config_from_user_data(name).share.unwrap().username, name);
    }
}
