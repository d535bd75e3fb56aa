//! Inspects a machine before anything is uploaded to it. The scripts in this module change nothing.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_basics::yaml::raw;
use ipnet::IpNet;
use serde::Deserialize;

use super::connection::SshConnection;
use super::paths::{AGENT_CONFIG_PATH, REMOTE_ARTIFACT_DIR};
use super::peer_address::AssignedAddress;
use crate::error::CliError;
use crate::sanitize;

/// The directories from which a node runs binaries.
const EXECUTABLE_DIRS: [&str; 3] = [REMOTE_ARTIFACT_DIR, "/opt/nimsforest/bin", "/usr/local/bin"];
/// The other directories to which an installation writes, apart from the store's.
const WRITABLE_DIRS: [&str; 3] = ["/etc/morpheus", "/etc/systemd/system", "/var/lib/forest-agent"];

/// Prints one `key value` line for each fact, then an empty line and agent.yaml. `$1` is the registry's directory.
const GATHER_FACTS_SCRIPT: &str = r#"echo "architecture $(uname -m)"
echo "boot_id $(cat /proc/sys/kernel/random/boot_id)"
[ ! -d /run/systemd/system ] || echo "init systemd"
[ ! -d "$1" ] || echo "registry_dir exists"
! { [ -d /sys/module/wireguard ] || /sbin/modprobe -n wireguard || ip link show forest0; } >/dev/null 2>&1 || echo "wireguard present"
! findmnt /mnt/forest >/dev/null 2>&1 || echo "share mounted"
{ ip -o -4 route show default; ip -o -6 route show default; } | sed -n 's/.* dev \([^ ]*\).*/uplink \1/p'
ip -o addr show up scope global | grep -Ev ' (temporary|deprecated|dadfailed)' |
    while read -r _ interface _ address _; do echo "address $interface $address"; done
echo
[ ! -e /etc/morpheus/agent.yaml ] || cat /etc/morpheus/agent.yaml"#;

/// Prints each of the given directories that is, or would be created, on a read-only or noexec file system.
const CHECK_DIRS_SCRIPT: &str = r#"for dir; do
    existing=$dir
    while [ ! -e "$existing" ]; do existing=$(dirname "$existing"); done
    [ -w "$existing" ] || echo "read-only $dir"
    case ,$(findmnt -no OPTIONS -T "$existing" | tail -n 1), in *,noexec,*) echo "noexec $dir" ;; esac
done"#;

/// Prints `exists` and the store's marker if the data directory `$1` holds a store. The engine's user controls the
/// marker, so `dd` reads a limited amount, follows no link and does not wait for a pipe.
const READ_STORE_SCRIPT: &str = r#"[ -n "$(ls -A "$1/jetstream" 2>/dev/null)" ] || exit 0
echo exists
dd if="$1/forest-store.json" iflag=nofollow,nonblock bs=4096 count=1 2>/dev/null || true"#;

/// Prints the data directories that hold a store of node `$2` of forest `$1`, on local volumes other than the root.
const FIND_STORE_SCRIPT: &str = r#"findmnt -rno TARGET -t ext2,ext3,ext4,xfs,btrfs,zfs,f2fs | grep -vx / | while read -r volume; do
    find "$volume" -xdev -maxdepth 4 -type f -name forest-store.json 2>/dev/null
done | while read -r marker; do
    dir=$(dirname "$marker")
    if [ -d "$dir/jetstream" ] && dd if="$marker" iflag=nofollow,nonblock bs=4096 count=1 2>/dev/null |
        grep -qF "\"forest_id\":\"$1\",\"node_id\":\"$2\""; then echo "$dir"; fi
done"#;

/// The node that a configuration file or a store belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct OwningNode {
    pub(super) forest_id: String,
    pub(super) node_id: String,
}

impl OwningNode {
    pub(super) fn is(&self, forest: &ForestId, node: &NodeId) -> bool {
        self.forest_id == forest.as_str() && self.node_id == node.as_str()
    }
}

impl std::fmt::Display for OwningNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&sanitize::line(&format!("{} {}", self.forest_id, self.node_id)))
    }
}

/// The agent.yaml that is on a machine, which the operator may have edited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InstalledAgentConfig {
    pub(super) text: String,
    pub(super) owner: OwningNode,
}

impl InstalledAgentConfig {
    /// Returns the value of a key such as `engine.data_dir`.
    pub(super) fn value(&self, key: &str) -> Option<String> {
        Some(raw::parse(&self.text).ok()?.find(key)?.text()?.to_owned())
    }

    pub(super) fn address(&self) -> Option<IpAddr> {
        self.value("address")?.parse().ok()
    }

    pub(super) fn data_dir(&self) -> Option<PathBuf> {
        self.value("engine.data_dir").map(PathBuf::from)
    }
}

/// The contents of a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FoundStore {
    Missing,
    /// A store without a readable marker. The agent identifies it by its meta group.
    Unmarked,
    Owned(OwningNode),
}

/// The facts that morpheus found on a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MachineFacts {
    /// The CPU architecture, as printed by `uname -m`.
    pub(super) architecture: String,
    pub(super) boot_id: String,
    /// Whether a file system is mounted at `/mnt/forest`.
    pub(super) has_mounted_share: bool,
    /// Whether the kernel has WireGuard, or the tunnel's device exists.
    pub(super) has_wireguard: bool,
    /// The machine's global addresses, starting with those on the interfaces of its default routes.
    pub(super) addresses: Vec<AssignedAddress>,
    pub(super) config: Option<InstalledAgentConfig>,
}

impl MachineFacts {
    /// Returns why the machine cannot run the tunnel for NimsForest's routes, if its peers reach it at `address`.
    pub(super) fn tunnel_obstacle(&self, address: Option<IpAddr>) -> Option<String> {
        let is_foreign = |ip: &IpAddr| self.addresses.iter().all(|assigned| assigned.address.addr() != *ip);
        let cause = match address.filter(is_foreign) {
            Some(address) => format!("no interface has the address {address}, as behind NAT"),
            None if self.has_wireguard => return None,
            None => "the kernel has no module wireguard".to_owned(),
        };
        Some(format!("NimsForest's routes need a WireGuard tunnel, but {cause}"))
    }
}

impl SshConnection {
    /// Gathers the machine's facts, and checks that it has systemd and the directory of the registry.
    pub(super) async fn gather_facts(&self, registry_dir: &Path) -> Result<MachineFacts, CliError> {
        let text = self.run_script(GATHER_FACTS_SCRIPT, &[&registry_dir.display().to_string()], b"").await?;
        parse_facts(&self.target.destination, &text, registry_dir)
    }

    /// Checks that binaries can be written and run on the machine, and that a node can write to `data_dir`.
    pub(super) async fn check_install_dirs(&self, data_dir: Option<&Path>) -> Result<(), CliError> {
        let data_dir = data_dir.map(|dir| dir.display().to_string());
        let dirs: Vec<&str> =
            EXECUTABLE_DIRS.into_iter().chain(WRITABLE_DIRS).chain(data_dir.as_deref()).collect();
        let text = self.run_script(CHECK_DIRS_SCRIPT, &dirs, b"").await?;

        let problems = text.lines().filter_map(|line| line.split_once(' '));
        let problems: Vec<String> = problems
            .filter(|(problem, dir)| *problem != "noexec" || EXECUTABLE_DIRS.contains(dir))
            .map(|(problem, dir)| format!("{dir} is on a {problem} file system"))
            .collect();
        if problems.is_empty() {
            return Ok(());
        }

        let message = format!(
            "{}: {}; nothing was uploaded",
            self.target.destination,
            sanitize::line(&problems.join(", "))
        );
        let next = "remount the file system with the options rw and exec, or mount another one at that path";
        Err(CliError::new(Reason::NotSupported, message).with_next(next))
    }

    /// Returns whether systemd reports the agent's unit as active.
    pub(super) async fn is_agent_active(&self) -> Result<bool, CliError> {
        let script = "! systemctl is-active --quiet forest-agent || echo active";
        Ok(!self.run_script(script, &[], b"").await?.is_empty())
    }

    pub(super) async fn read_store(&self, data_dir: &Path) -> Result<FoundStore, CliError> {
        let text = self.run_script(READ_STORE_SCRIPT, &[&data_dir.display().to_string()], b"").await?;
        Ok(match text.strip_prefix("exists") {
            None => FoundStore::Missing,
            Some(marker) => serde_json::from_str(marker).map_or(FoundStore::Unmarked, FoundStore::Owned),
        })
    }

    /// Returns a data directory on any of the machine's volumes that holds the store of `node`.
    pub(super) async fn find_store(
        &self,
        forest: &ForestId,
        node: &NodeId,
    ) -> Result<Option<String>, CliError> {
        let text = self.run_script(FIND_STORE_SCRIPT, &[forest.as_str(), node.as_str()], b"").await?;
        Ok(text.lines().next().map(sanitize::line))
    }
}

fn parse_facts(destination: &str, text: &str, registry_dir: &Path) -> Result<MachineFacts, CliError> {
    let unsupported = |cause: &str| CliError::new(Reason::NotSupported, format!("{destination}: {cause}"));
    let (facts, config) = text.split_once("\n\n").unwrap_or((text, ""));
    let values =
        |key: &'static str| facts.lines().filter_map(move |line| line.strip_prefix(key)?.strip_prefix(' '));

    if values("init").next().is_none() {
        return Err(unsupported("the machine does not run systemd, which forest-agent requires"));
    }
    if values("registry_dir").next().is_none() {
        let cause = format!("the registry directory {} does not exist", registry_dir.display());
        return Err(unsupported(&cause).with_next("mount the shared directory at that path"));
    }

    let parse_address = |value: &str| {
        let (interface, address) = value.split_once(' ')?;
        // The local end of a point-to-point link has no prefix length.
        let address = address.parse().ok().or_else(|| address.parse::<IpAddr>().ok().map(IpNet::from))?;
        let has_default_route = values("uplink").any(|uplink| uplink == interface);
        Some(AssignedAddress { interface: interface.to_owned(), address, has_default_route })
    };
    let mut addresses: Vec<AssignedAddress> = values("address").filter_map(parse_address).collect();
    addresses.sort_by_key(|assigned| !assigned.has_default_route);

    Ok(MachineFacts {
        architecture: sanitize::line(values("architecture").next().unwrap_or_default()),
        boot_id: values("boot_id").collect(),
        has_mounted_share: values("share").next().is_some(),
        has_wireguard: values("wireguard").next().is_some(),
        addresses,
        config: if config.trim().is_empty() { None } else { Some(parse_config(destination, config)?) },
    })
}

fn parse_config(destination: &str, text: &str) -> Result<InstalledAgentConfig, CliError> {
    let invalid = |cause: &str| {
        let message = format!("{destination}: {AGENT_CONFIG_PATH} is invalid: {}", sanitize::line(cause));
        let next = "correct the file, or delete it to have morpheus write a new one";
        CliError::new(Reason::AgentStart, message).with_next(next)
    };
    let root = raw::parse(text).map_err(|problem| invalid(&problem.message))?;
    let require = |key: &str| {
        let value = root.find(key).and_then(raw::YamlNode::text);
        value.map(str::to_owned).ok_or_else(|| invalid(&format!("it has no {key}")))
    };
    let owner = OwningNode { forest_id: require("forest_id")?, node_id: require("node_id")? };
    Ok(InstalledAgentConfig { text: text.to_owned(), owner })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FACTS: &str = "architecture x86_64\nboot_id b\ninit systemd\nregistry_dir exists\nuplink eth0\n\
                         address tun0 10.8.0.6\naddress eth0 10.0.2.15/24\n\n";

    fn parse(text: &str) -> Result<MachineFacts, CliError> {
        parse_facts("elm", text, Path::new("/mnt/forest"))
    }

    #[test]
    fn machine_facts_list_the_architecture_the_addresses_and_the_installed_node() {
        let facts = parse(FACTS).unwrap();
        let addresses: Vec<String> =
            facts.addresses.iter().map(|assigned| assigned.address.to_string()).collect();
        assert_eq!(addresses, ["10.0.2.15/24", "10.8.0.6/32"]);
        assert_eq!((facts.architecture.as_str(), facts.config), ("x86_64", None));
        let config = "forest_id: elm\n\nnode_id: 'elm-node-1'\nengine: { data_dir: /srv }\n";
        let config = parse(&format!("{FACTS}{config}")).unwrap().config.unwrap();
        assert_eq!(
            (config.owner.to_string().as_str(), config.data_dir()),
            ("elm elm-node-1", Some("/srv".into()))
        );
    }

    #[test]
    fn machine_without_systemd_the_shared_directory_or_a_valid_config_is_rejected_with_the_cause() {
        for (text, cause) in [
            (FACTS.replace("init systemd\n", ""), "systemd"),
            (FACTS.replace("registry_dir exists\n", ""), "/mnt/forest does not exist"),
            (format!("{FACTS}forest_id: elm\n"), "it has no node_id"),
        ] {
            assert!(parse(&text).unwrap_err().to_string().contains(cause), "{text}");
        }
    }
}
