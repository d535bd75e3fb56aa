//! The `machine` section of the configuration. It is expanded and validated only when a command works on a cloud
//! forest.

use std::path::{Path, PathBuf};

use forest_basics::secret::Secret;
use forest_basics::yaml::{ConfigError, ConfigField, ConfigProblem};
use forest_core::spec::HetznerSpec;

use super::expand::decode;
use super::keys::{DEFAULT_IMAGE, DEFAULT_LOCATION, HetznerSection, SshKeySection};
use super::{load_with, with_root};
use crate::host::environment::EnvironmentVariables;

/// The defaults for the servers of new cloud forests, and the settings for SSH access.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CloudMachineConfig {
    /// Hetzner server type. `None` selects the cheapest adequate type.
    pub server_type: Option<String>,
    /// Server types to try, cheapest first, if the preferred type is unavailable.
    pub fallback_types: Vec<String>,
    /// Name of the OS image for new cloud servers.
    pub image: String,
    pub location: String,
    /// Whether servers get an IPv4 address in addition to IPv6.
    pub ipv4: bool,
    /// Name of the SSH key in the Hetzner project.
    pub key_name: Option<String>,
    pub key_path: Option<PathBuf>,
}

impl Default for CloudMachineConfig {
    fn default() -> Self {
        Self {
            server_type: None,
            fallback_types: Vec::new(),
            image: DEFAULT_IMAGE.to_owned(),
            location: DEFAULT_LOCATION.to_owned(),
            ipv4: false,
            key_name: None,
            key_path: None,
        }
    }
}

impl CloudMachineConfig {
    /// Returns the values that a new forest gets for the keys that its spec omits.
    #[must_use]
    pub fn spec_defaults(&self) -> HetznerSpec {
        let mut spec = HetznerSpec {
            server_type: self.server_type.clone(),
            server_type_fallback: self.fallback_types.clone(),
            image: Some(self.image.clone()),
            ipv4: Some(self.ipv4),
            ..HetznerSpec::default()
        };

        // Without a preference, later servers join the first ones, even if those had to go to another location.
        if self.location != DEFAULT_LOCATION {
            spec.locations.push(self.location.clone());
        }
        spec
    }
}

/// Reads the `machine` section of the configuration file at `path`.
pub fn load_machine_config(
    path: &Path,
    env: &EnvironmentVariables,
) -> Result<CloudMachineConfig, ConfigError> {
    load_with(path, |text| with_root(text, |root| parse_machine_section(&root.at("machine"), env)))
}

/// Reads the Hetzner API token from the configuration file at `path`. Returns `None` if the file has none or
/// `HCLOUD_TOKEN` overrides it.
pub fn load_api_token(path: &Path, env: &EnvironmentVariables) -> Result<Option<Secret>, ConfigError> {
    let read = |root: &ConfigField<'_>| match env.get("HCLOUD_TOKEN") {
        // An overridden value may refer to an unset variable.
        Some(_) => Ok(None),
        None => decode::<Option<String>>(&root.at("secrets.hetzner_api_token"), env),
    };
    Ok(load_with(path, |text| with_root(text, read))?.map(Secret::from))
}

fn parse_machine_section(
    machine: &ConfigField<'_>,
    env: &EnvironmentVariables,
) -> Result<CloudMachineConfig, ConfigProblem> {
    let hetzner: HetznerSection = decode(&machine.at("hetzner"), env)?;
    let SshKeySection { key_name, key_path } = decode(&machine.at("ssh"), env)?;
    Ok(CloudMachineConfig {
        server_type: hetzner.server_type,
        fallback_types: hetzner.server_type_fallback.unwrap_or_default(),
        image: hetzner.image.unwrap_or_else(|| DEFAULT_IMAGE.to_owned()),
        location: hetzner.location.unwrap_or_else(|| DEFAULT_LOCATION.to_owned()),
        ipv4: machine.at("ipv4.enabled").decode()?,
        key_name,
        key_path,
    })
}

#[cfg(test)]
mod tests {

    use super::*;

    const SAMPLE_CONFIG: &str = "machine:\n  hetzner: { server_type: \"${MORPHEUS_TYPE}\", server_type_fallback: [a, b], location: hel1 }\n  \
                        ssh: { key_path: /k.pub }\nsecrets: { hetzner_api_token: \"${HETZNER_API_TOKEN}\" }\n";

    fn read(env: &EnvironmentVariables) -> Result<(CloudMachineConfig, Option<Secret>), ConfigError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), SAMPLE_CONFIG).unwrap();
        Ok((load_machine_config(file.path(), env)?, load_api_token(file.path(), env)?))
    }

    #[test]
    fn hetzner_settings_and_api_token_are_read_from_config_with_env_variables_expanded() {
        let (machine, token) =
            read(&EnvironmentVariables::from([("MORPHEUS_TYPE", "cx23"), ("HETZNER_API_TOKEN", "t0")]))
                .unwrap();
        assert_eq!((machine.server_type.as_deref(), machine.location.as_str()), (Some("cx23"), "hel1"));
        assert_eq!(
            (machine.fallback_types.len(), machine.image.as_str(), machine.ipv4),
            (2, "debian-13", false)
        );
        assert_eq!(token.unwrap().expose(), "t0");
        let err = read(&EnvironmentVariables::from([("MORPHEUS_TYPE", "cx23")])).unwrap_err().to_string();
        assert!(
            err.contains("secrets.hetzner_api_token: the variable HETZNER_API_TOKEN is not set"),
            "{err}"
        );
        let with_hcloud_token = [("MORPHEUS_TYPE", "cx23"), ("HCLOUD_TOKEN", "t1")];
        assert!(read(&EnvironmentVariables::from(with_hcloud_token)).unwrap().1.is_none());
    }
}
