//! Tests of the user data as cloud-init, curl and the agent read it.

// `cfg(test)` allows the helpers in these modules to unwrap.
#[cfg(test)]
mod fetch;
#[cfg(test)]
mod hostile;
#[cfg(test)]
mod shape;

use forest_basics::binary::{BinaryDownloadUrlAndDigest, EngineKind};
use forest_basics::secret::Secret;
use forest_cloud_init::{
    AgentDownloadSource, CloudInitInputs, EngineInstallSource, ShareSourceAndCredentials,
};

const DIGEST: &str = "5891b5b522d5df086d0ff0b110fbd9d21bb4fc7163af34d08286a2e846f6be03";

/// Returns the user data inputs of a NimsForest node that uses a StorageBox.
fn example_inputs() -> CloudInitInputs {
    CloudInitInputs {
        forest: "grove".parse().expect("a valid id"),
        node: "grove-node-1".parse().expect("a valid id"),
        operator: Some(forest_core::node_files::agent_yaml::OperatorSection {
            keys: vec!["OCF4LGJ6RCZ7TFNQ3QVBXAE5HFMUNBP2YWKJDT6EXAMPLEPUBLICKEY2".to_owned()],
            instance: Some("c0ffee0123456789".to_owned()),
            min_counter: None,
        }),
        share: ShareSourceAndCredentials {
            source: "//u12345.your-storagebox.de/backup/morpheus".into(),
            username: "u12345".into(),
            password: Secret::from("correct horse"),
        },
        agent: AgentDownloadSource {
            download: download("https://u12345.your-storagebox.de/morpheus/bin/forest-agent"),
            uses_share_login: true,
        },
        engine: EngineInstallSource {
            kind: EngineKind::Nimsforest,
            download: Some(download("file:///mnt/forest/bin/forest")),
        },
        witness: Some(download("file:///mnt/forest/bin/nats-server")),
        engine_secrets: Vec::new(),
        ssh_host_key: None,
        node_key: None,
    }
}

fn download(url: &str) -> BinaryDownloadUrlAndDigest {
    BinaryDownloadUrlAndDigest { url: url.parse().expect("a URL"), sha256: DIGEST.parse().expect("a digest") }
}

fn render(inputs: &CloudInitInputs) -> String {
    inputs.render().expect("the user data renders").expose().to_owned()
}
