//! The `machines` section of the forest spec: the existing machines of a forest with the provider `ssh`. Each is an SSH
//! destination, followed by options after commas.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use forest_basics::yaml::{ConfigField, ConfigProblem};

/// Error returned for text that does not name a machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid machine `{text}`: {cause}")]
pub struct InvalidMachineSpec {
    text: String,
    cause: &'static str,
}

/// A machine as the spec, the command line or the configuration names it, such as `ops@a,address=10.0.0.1`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MachineSpec {
    /// The SSH destination: `user@host`, with an optional `:port`, or an alias from the SSH configuration.
    pub destination: String,
    /// The address at which the other nodes reach the machine.
    pub address: Option<IpAddr>,
    /// The directory of the JetStream store.
    pub data_dir: Option<PathBuf>,
    /// The node that `node repair` binds to the machine, by its name or its previous host.
    pub node: Option<String>,
}

impl FromStr for MachineSpec {
    type Err = InvalidMachineSpec;

    fn from_str(text: &str) -> Result<Self, InvalidMachineSpec> {
        let invalid = |cause| InvalidMachineSpec { text: text.escape_default().to_string(), cause };

        let mut parts = text.split(',');
        let destination = parts.next().unwrap_or_default();
        if destination.is_empty() || destination.starts_with('-') || destination.contains(char::is_whitespace)
        {
            return Err(invalid("it does not start with an SSH destination"));
        }
        if destination.contains('=') {
            return Err(invalid(
                "it is an option without a destination; in YAML, put the whole entry in quotes",
            ));
        }

        // ssh may pass the user and the host to a shell, as a part of the operator's `ProxyCommand` or `Match exec`.
        let is_plain = |character: char| character.is_alphanumeric() || r"._-+@:[]%/\".contains(character);
        if !destination.chars().all(is_plain) || destination.contains("@-") {
            return Err(invalid("it has a character that is not allowed in an SSH destination"));
        }

        let mut spec = Self { destination: destination.to_owned(), ..Self::default() };
        for option in parts {
            match option.split_once('=') {
                Some(("address", value)) => {
                    let is_reachable =
                        |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified() && !ip.is_multicast();
                    let address = value.parse().ok().filter(is_reachable);
                    let cause = "the address is not an IP address that other machines can reach";
                    spec.address = Some(address.ok_or_else(|| invalid(cause))?);
                }
                Some(("data_dir", value)) if value.starts_with('/') => spec.data_dir = Some(value.into()),
                Some(("data_dir", _)) => return Err(invalid("data_dir is not an absolute path")),
                Some(("node", value)) if !value.is_empty() && value.chars().all(is_plain) => {
                    spec.node = Some(value.to_owned());
                }
                Some(("node", _)) => return Err(invalid("the node's name is invalid")),
                _ => return Err(invalid("it has an unknown option")),
            }
        }
        Ok(spec)
    }
}

pub(super) fn validate(field: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let mut destinations = BTreeSet::new();
    for item in field.list()? {
        let machine: MachineSpec = item.parse("write it as USER@HOST[:PORT][,address=IP][,data_dir=PATH]")?;
        if machine.node.is_some() {
            return Err(item.problem("names a node", "remove node=, which applies only to `node repair`"));
        }
        if !destinations.insert(machine.destination) {
            return Err(
                item.problem("is listed twice", "remove one entry, because a machine hosts only one node")
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::ForestSpec;

    #[test]
    fn spec_rejects_an_invalid_or_repeated_machine() {
        let parse = |second: &str| {
            ForestSpec::parse(&format!("name: grove\nprovider: ssh\nmachines: [ops@a, {second}]\n"))
        };
        assert_eq!(parse("'ops@b,data_dir=/srv'").unwrap().machines, ["ops@a", "ops@b,data_dir=/srv"]);
        for (second, cause) in [
            ("'ops@a,data_dir=/srv'", "listed twice"),
            ("'ops@b,node=grove-node-1'", "names a node"),
            ("'-oProxyCommand=x'", "SSH destination"),
            ("'ops@b;c'", "not allowed"),
            ("ops@-b", "not allowed"),
            // In a list in brackets, YAML splits an unquoted entry at its comma.
            ("ops@b,data_dir=/srv", "quotes"),
        ] {
            assert!(parse(second).unwrap_err().message.contains(cause), "{second}");
        }
    }

    #[test]
    fn machine_spec_has_a_destination_and_only_valid_options() {
        let spec: MachineSpec =
            "ops@a:2222,address=fd00::1,data_dir=/srv/js,node=grove-node-1".parse().unwrap();
        assert_eq!((spec.destination.as_str(), spec.address), ("ops@a:2222", "fd00::1".parse().ok()));
        assert_eq!((spec.data_dir, spec.node), (Some("/srv/js".into()), "grove-node-1".parse().ok()));
        for invalid in
            ["", "-v", "a,address=b", "a,address=127.0.0.1", "a,data_dir=js", "a,port=1", "a@b,c@d"]
        {
            assert!(invalid.parse::<MachineSpec>().is_err(), "{invalid}");
        }
    }
}
