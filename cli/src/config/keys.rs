//! The single definition of the keys of `config.yaml`, with their types, defaults and documentation.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use forest_basics::binary::EngineKind;
use forest_basics::binary_location::BinaryLocation;
use forest_basics::yaml::{ConfigFile, ConfigKeySchema};
use forest_core::nats::jetstream_config::JetStreamSection;
pub use forest_core::spec::MachineProviderKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// All valid configuration keys.
pub static CONFIG_KEYS: LazyLock<ConfigKeySchema> = LazyLock::new(ConfigYaml::key_schema);

/// The default image has glibc 2.41, so it runs binaries that were built on Debian 13, Ubuntu 24.04 or anything older.
pub(crate) const DEFAULT_IMAGE: &str = "debian-13";
pub(crate) const DEFAULT_LOCATION: &str = "fsn1";

forest_basics::config_sections! {
    /// The configuration of morpheus, config.yaml.
    ConfigYaml {
        /// The provider of machines, and the settings of new cloud servers.
        machine: Option<MachineSection>,
        /// The location of the registry. Local forests do not need it.
        registry: Option<RegistrySection>,
        /// The binary that provides the NATS server.
        engine: Option<EngineBinarySelectionConfig>,
        /// Durability and size limits of the JetStream stores of new forests.
        jetstream: Option<JetStreamSection>,
        /// Credentials, which morpheus never displays.
        secrets: Option<SecretsSection>,
    }

    /// The `machine` section of config.yaml.
    MachineSection {
        /// Target of `plant` if the command names none.
        provider: Option<MachineProviderKind>,
        /// Defaults for the servers of new Hetzner Cloud forests.
        hetzner: Option<HetznerSection>,
        /// This computer's SSH key for cloud servers.
        ssh: Option<SshKeySection>,
        /// IPv4 connectivity of new cloud forests.
        ipv4: Option<Ipv4Section>,
    }

    /// The `machine.hetzner` section of config.yaml.
    #[derive(Deserialize)]
    HetznerSection {
        /// Server type of a new forest, such as `cx23`. Default: the cheapest with 2 cores and 4 GB of memory.
        server_type: Option<String>,
        /// Types to try, cheapest first, if the preferred type is sold out. If neither key is set, other adequate
        /// types are tried.
        server_type_fallback: Option<Vec<String>> = [],
        /// Operating system image of a new forest.
        image: Option<String> = DEFAULT_IMAGE,
        /// Preferred location of a new forest. Nearby ones are the fallback.
        location: Option<String> = DEFAULT_LOCATION,
    }

    /// The `machine.ssh` section of config.yaml.
    #[derive(Deserialize)]
    SshKeySection {
        /// Name of the SSH key in the Hetzner project. Default: automatic.
        key_name: Option<String>,
        /// This computer's public key, which a new cloud forest gets in `hetzner.ssh_keys`.
        /// Default: the first of `id_ed25519.pub`, `id_ecdsa.pub` and `id_rsa.pub` in `~/.ssh`.
        key_path: Option<PathBuf> as "path",
    }

    /// The `machine.ipv4` section of config.yaml.
    Ipv4Section {
        /// Adds an IPv4 address to each server of a new forest, at extra cost.
        enabled: Option<bool> = false,
    }

    /// The `registry` section of config.yaml.
    RegistrySection {
        /// Where the registry is stored: on a Storage Box, or in a local or mounted directory.
        r#type: Option<RegistryStorageKind>,
        /// For `storagebox`: WebDAV URL of `registry.json`.
        /// Default: `https://<storagebox_host>/morpheus/registry.json`.
        #[schemars(example = &"https://u12345.your-storagebox.de/morpheus/registry.json")]
        url: Option<String> as "URL",
        /// For `local`: absolute path of the registry's `.json` file.
        path: Option<PathBuf> as "path",
        /// For `storagebox`: SMB host that the nodes mount. Default: the host of `url`.
        storagebox_host: Option<String>,
        /// Account name, required for `storagebox`.
        #[schemars(example = &"u12345")]
        username: Option<String>,
        /// Account password, required for `storagebox`.
        #[schemars(example = &"${STORAGEBOX_PASSWORD}")]
        password: Option<String>,
    }

    /// The `engine` section of config.yaml.
    #[derive(Default, Deserialize)]
    EngineBinarySelectionConfig {
        /// Program that provides the NATS server. Default: `nats-server`, or `nimsforest` if `binary` is a URL.
        kind: Option<EngineKind>,
        /// Absolute path of the engine binary for new forests. NimsForest also takes an HTTPS URL, which may end in
        /// `#sha256=DIGEST`. Default: `nats-server` in `PATH`.
        #[schemars(extend("x-remedy" = "use an absolute path, or a URL such as https://HOST/PATH"))]
        binary: Option<BinaryLocation> as "path or URL",
    }

    /// The `secrets` section of config.yaml.
    SecretsSection {
        /// Hetzner Cloud API token with Read & Write access.
        hetzner_api_token: Option<String>,
        /// Seed of the operator key, which signs documents and unseals secrets. `config init` or the first `plant`
        /// creates it. `MORPHEUS_OPERATOR_KEY` overrides it.
        operator_key: Option<String>,
    }
}

impl EngineBinarySelectionConfig {
    /// Returns the path in `binary`, or `None` if that key is not set or is a URL.
    #[must_use]
    pub fn binary_path(&self) -> Option<&Path> {
        self.binary.as_ref()?.as_path()
    }
}

impl ConfigFile for ConfigYaml {
    const EMPTY_FILE_REMEDY: &'static str = "add at least `machine: { provider: local }`";
}

/// The kind of storage that holds the registry, as set by `registry.type`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RegistryStorageKind {
    /// A Storage Box, or another WebDAV server.
    Storagebox,
    /// A local or mounted directory.
    Local,
}

/// Returns whether the value of this configuration key is a secret that must never be displayed.
#[must_use]
pub fn is_secret(name: &str) -> bool {
    name == "registry.password" || name.starts_with("secrets.")
}
