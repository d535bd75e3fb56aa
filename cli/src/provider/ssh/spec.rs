//! Parses how the operator names a machine: an SSH destination, followed by options after commas.

use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use forest_core::id::NodeId;

use crate::error::CliError;

/// A machine as the command line or the configuration names it, such as `ops@a,address=10.0.0.1`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MachineSpec {
    pub(super) destination: String,
    /// The address at which the other nodes reach the machine.
    pub(super) address: Option<IpAddr>,
    /// The directory of the JetStream store.
    pub(super) data_dir: Option<PathBuf>,
    /// The node that `repair` binds to the machine.
    pub(super) node: Option<NodeId>,
}

impl FromStr for MachineSpec {
    type Err = CliError;

    fn from_str(text: &str) -> Result<Self, CliError> {
        let invalid = |cause: &str| {
            CliError::usage(format!(
                "invalid machine `{}`: {cause}; the format is USER@HOST[:PORT][,address=IP][,data_dir=PATH][,node=NAME]",
                text.escape_default()
            ))
        };
        let mut parts = text.split(',');
        let destination = parts.next().unwrap_or_default();
        if destination.is_empty() || destination.starts_with('-') || destination.contains(char::is_whitespace)
        {
            return Err(invalid("it does not start with an SSH destination"));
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
                Some(("node", value)) => {
                    spec.node = Some(value.parse().map_err(|_| invalid("the node's name is invalid"))?);
                }
                _ => return Err(invalid("it has an unknown option")),
            }
        }
        Ok(spec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
