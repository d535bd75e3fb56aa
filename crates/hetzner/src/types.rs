//! The API's request and response types, limited to the fields that morpheus uses. Missing or null fields take their
//! defaults, and unknown enum values map to a fallback variant. Only the fields that identify a resource are required.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use forest_basics::secret::Secret;
use serde::{Deserialize, Deserializer, Serialize};

use crate::error::HetznerErrorDetails;

/// Key-value labels of a Hetzner resource.
pub type ResourceLabels = BTreeMap<String, String>;

/// Deserializes null as the default value, like a missing field.
pub(crate) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::<T>::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// A virtual machine in the project.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct CloudServer {
    /// The ID that Hetzner has assigned.
    pub id: u64,
    /// Name of the server, unique within the Hetzner project.
    pub name: String,
    /// The state of the machine, which says nothing about its operating system.
    #[serde(default)]
    pub status: CloudServerStatus,
    /// The addresses on the internet.
    #[serde(default, deserialize_with = "or_default")]
    pub public_net: ServerPublicAddresses,
    /// One entry for each private network to which the server is attached.
    #[serde(default, deserialize_with = "or_default")]
    pub private_net: Vec<ServerPrivateAddress>,
    /// The server's type, which the catalogue may no longer list.
    #[serde(default, deserialize_with = "or_default")]
    pub server_type: HetznerServerType,
    /// The data center location, such as `fsn1`.
    #[serde(default, deserialize_with = "or_default")]
    pub location: NamedHetznerResource,
    /// The labels, by which a listing can select the resource.
    #[serde(default, deserialize_with = "or_default")]
    pub labels: ResourceLabels,
    /// The protection against deletion.
    #[serde(default, deserialize_with = "or_default")]
    pub protection: ResourceProtection,
}

/// The protection settings of a server or a Storage Box.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ResourceProtection {
    /// Whether the resource cannot be deleted. A protected server cannot be rebuilt either.
    pub delete: bool,
}

/// The state of a server's virtual machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CloudServerStatus {
    /// The Hetzner server is being created.
    Initializing,
    /// The Hetzner server is being powered on.
    Starting,
    /// The Hetzner server is powered on.
    Running,
    /// The Hetzner server is being powered off.
    Stopping,
    /// The Hetzner server is powered off.
    Off,
    /// The Hetzner server is being deleted.
    Deleting,
    /// A Hetzner server status that has no variant of its own.
    #[default]
    #[serde(other)]
    Unknown,
}

/// Public IP addresses of a Hetzner server.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct ServerPublicAddresses {
    /// The public IPv4 address, if the Hetzner server has one.
    pub ipv4: Option<HetznerServerPublicIp>,
    /// The Hetzner server's public IPv6 network. The server uses its first address.
    pub ipv6: Option<HetznerServerPublicIp>,
}

/// A Hetzner server's public IPv4 address or IPv6 network.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct HetznerServerPublicIp {
    /// The server's public IP address or CIDR network, unparsed.
    #[serde(default, deserialize_with = "or_default")]
    pub ip: String,
}

/// A server's attachment to a private network.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct ServerPrivateAddress {
    /// The server's IPv4 address in that network, unparsed.
    #[serde(default, deserialize_with = "or_default")]
    pub ip: String,
}

impl CloudServer {
    /// Returns the server's address in each private network to which it is attached.
    pub fn private_addresses(&self) -> Vec<IpAddr> {
        self.private_net.iter().filter_map(|attachment| attachment.ip.parse().ok()).collect()
    }

    /// Returns the server's public address of each family.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.address_v6().into_iter().chain(self.address_v4()).collect()
    }

    /// Returns the server's address: the first in its IPv6 network, or else its IPv4 address.
    pub fn address(&self) -> Option<IpAddr> {
        self.address_v6().or(self.address_v4())
    }

    /// Returns the first address in the server's IPv6 network.
    pub fn address_v6(&self) -> Option<IpAddr> {
        self.public_net.ipv6.as_ref().and_then(|net| first_host_address(&net.ip)).map(IpAddr::V6)
    }

    /// Returns the server's public IPv4 address, if it has one.
    pub fn address_v4(&self) -> Option<IpAddr> {
        self.public_net.ipv4.as_ref().and_then(|net| net.ip.parse().ok())
    }
}

/// Returns the address that a server gets from its network, such as `2001:db8::1` for `2001:db8::/64`.
fn first_host_address(network: &str) -> Option<Ipv6Addr> {
    let (address, _) = network.split_once('/').unwrap_or((network, ""));
    let address: Ipv6Addr = address.parse().ok()?;
    Some(if network.contains('/') { Ipv6Addr::from(u128::from(address) | 1) } else { address })
}

/// A Hetzner API resource of which only the name is needed.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct NamedHetznerResource {
    /// The name, which is empty if the response has none.
    #[serde(default)]
    pub name: String,
}

/// An asynchronous operation of the Hetzner API.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct HetznerAction {
    /// The ID that Hetzner has assigned.
    pub id: u64,
    /// Name of the asynchronous Hetzner operation, such as `create_server`.
    #[serde(default, deserialize_with = "or_default")]
    pub command: String,
    /// The status at the time of the response.
    #[serde(default)]
    pub status: HetznerActionStatus,
    /// The error, if the asynchronous Hetzner action failed.
    pub(crate) error: Option<HetznerErrorDetails>,
}

/// Status of an asynchronous Hetzner action. An unknown status is treated as running.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HetznerActionStatus {
    /// The action has succeeded.
    Success,
    /// The action has failed, and [`HetznerAction::failure`] says why.
    Error,
    /// The asynchronous Hetzner action has not finished.
    #[default]
    #[serde(other)]
    Running,
}

/// A Hetzner server type: a virtual machine size with its prices.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct HetznerServerType {
    /// The name by which the type is ordered, such as `cx23`.
    pub name: String,
    /// Number of virtual cores of the server type.
    #[serde(default)]
    pub cores: u32,
    /// Memory of the server type, in GB.
    #[serde(default)]
    pub memory: f64,
    /// CPU architecture of the server type: `x86` or `arm`.
    #[serde(default, deserialize_with = "or_default")]
    pub architecture: String,
    /// Prices of the server type, by location.
    #[serde(default, deserialize_with = "or_default")]
    pub prices: Vec<HetznerLocationPrice>,
    /// Hetzner locations that offer the server type.
    #[serde(default, deserialize_with = "or_default")]
    pub locations: Vec<ServerTypeAvailability>,
    /// Deprecation notice, if the Hetzner server type is being retired.
    pub deprecation: Option<DeprecationNotice>,
}

/// The price of a Hetzner server or Storage Box type in one location.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct HetznerLocationPrice {
    /// The data center location, such as `fsn1`.
    pub location: String,
    /// The price of an hour, in the project's currency.
    #[serde(default, deserialize_with = "or_default")]
    pub price_hourly: PriceAmount,
    /// The price of a full month, in the project's currency.
    #[serde(default, deserialize_with = "or_default")]
    pub price_monthly: PriceAmount,
    /// One-time fee for ordering a Storage Box.
    #[serde(default, deserialize_with = "or_default")]
    pub setup_fee: PriceAmount,
}

/// A price with and without tax, as decimal text.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct PriceAmount {
    /// The price without tax.
    #[serde(default)]
    pub net: String,
    /// The price with tax.
    #[serde(default)]
    pub gross: String,
}

/// A location that offers a server type.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct ServerTypeAvailability {
    /// The location's name, such as `fsn1`.
    pub name: String,
    /// Whether Hetzner reports the server type as available in the location. It is only a hint: it has been observed to
    /// be wrong in both directions.
    pub available: Option<bool>,
    /// Deprecation notice, if the Hetzner server type is being retired in this location.
    pub deprecation: Option<DeprecationNotice>,
}

/// Hetzner's notice that a server type, Storage Box type or OS image is being retired.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct DeprecationNotice {
    /// RFC 3339 time after which the deprecated product can no longer be ordered.
    #[serde(default, deserialize_with = "or_default")]
    pub unavailable_after: String,
}

/// A Hetzner data center location.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct DatacenterLocation {
    /// The location's name, such as `fsn1`.
    pub name: String,
    /// Hetzner network zone, which nearby locations share.
    #[serde(default, deserialize_with = "or_default")]
    pub network_zone: String,
}

/// A private network in the Hetzner project.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct PrivateNetwork {
    /// The ID that Hetzner has assigned.
    pub id: u64,
    /// The name that the Hetzner console shows.
    pub name: String,
    /// The subnets. A server can be attached only if its network zone has one.
    #[serde(default, deserialize_with = "or_default")]
    pub subnets: Vec<PrivateSubnet>,
}

/// A part of a private network, from which the servers of one network zone get their addresses.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct PrivateSubnet {
    /// `cloud`, its former name `server`, or `vswitch` for dedicated servers.
    #[serde(default, rename = "type", deserialize_with = "or_default")]
    pub kind: String,
    /// The zone whose servers can use the subnet, such as `eu-central`.
    #[serde(default, deserialize_with = "or_default")]
    pub network_zone: String,
}

/// An OS image from which Hetzner servers are created.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct OsImage {
    /// The ID that Hetzner has assigned.
    pub id: u64,
    /// Name of the Hetzner OS image. Snapshots have none.
    pub name: Option<String>,
    /// CPU architecture of the OS image: `x86` or `arm`.
    #[serde(default, deserialize_with = "or_default")]
    pub architecture: String,
    /// RFC 3339 time of deprecation, if the OS image is deprecated.
    pub deprecated: Option<String>,
    /// Deprecation notice, which replaces `deprecated` in newer responses.
    pub deprecation: Option<DeprecationNotice>,
}

/// An SSH public key in the Hetzner project.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct HetznerSshPublicKey {
    /// The ID that Hetzner has assigned.
    pub id: u64,
    /// Name of the key, unique within the Hetzner project.
    #[serde(default, deserialize_with = "or_default")]
    pub name: String,
    /// The SSH public key in the format of a `.pub` file.
    #[serde(default, deserialize_with = "or_default")]
    pub public_key: String,
    /// The labels, by which a listing can select the resource.
    #[serde(default, deserialize_with = "or_default")]
    pub labels: ResourceLabels,
}

/// A firewall that Hetzner enforces outside the servers.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct CloudFirewall {
    /// The ID that Hetzner has assigned.
    pub id: u64,
    /// Name of the firewall, unique within the Hetzner project.
    #[serde(default, deserialize_with = "or_default")]
    pub name: String,
    /// The labels, by which a listing can select the resource.
    #[serde(default, deserialize_with = "or_default")]
    pub labels: ResourceLabels,
    /// Rules for the traffic that the firewall allows.
    #[serde(default, deserialize_with = "or_default")]
    pub rules: Vec<FirewallRule>,
    /// Resources that the firewall applies to. It only matters whether there are any.
    #[serde(default, deserialize_with = "or_default")]
    pub applied_to: Vec<serde_json::Value>,
}

/// A firewall rule that allows traffic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FirewallRule {
    /// Traffic direction of a firewall rule: `in` or `out`.
    pub direction: String,
    /// Protocol that a firewall rule allows, such as `tcp` or `icmp`.
    pub protocol: String,
    /// The port or port range that a firewall rule opens. `None` for `icmp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<String>,
    /// Source networks that a firewall rule allows, in CIDR notation.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub source_ips: Vec<String>,
    /// Destination networks of an outbound rule, in CIDR notation.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub destination_ips: Vec<String>,
    /// Human-readable description of a firewall rule.
    pub description: Option<String>,
}

/// A group of servers that run on different physical hosts.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct HetznerPlacementGroup {
    /// The ID that Hetzner has assigned.
    pub id: u64,
    /// Name of the placement group, unique within the Hetzner project.
    #[serde(default, deserialize_with = "or_default")]
    pub name: String,
    /// The labels, by which a listing can select the resource.
    #[serde(default, deserialize_with = "or_default")]
    pub labels: ResourceLabels,
    /// IDs of the servers in the group.
    #[serde(default, deserialize_with = "or_default")]
    pub servers: Vec<u64>,
}

/// Parameters for creating a Hetzner Cloud server.
#[derive(Debug, Clone, Serialize)]
pub struct CreateServerRequest {
    /// The name. It must be unique within the project, so a repeated request cannot create a second server.
    pub name: String,
    /// The name of a [`HetznerServerType`].
    pub server_type: String,
    /// The data center location, such as `fsn1`.
    pub location: String,
    /// ID of the OS image for the new server.
    pub image: u64,
    /// IDs of the SSH keys that may log in to the new server.
    pub ssh_keys: Vec<u64>,
    /// User data for cloud-init.
    #[serde(serialize_with = "forest_basics::secret::exposed::serialize")]
    pub user_data: Secret,
    /// The labels, by which a listing can select the resource.
    pub labels: ResourceLabels,
    /// Firewalls to apply to the server.
    pub firewalls: Vec<CloudFirewallRef>,
    /// ID of the placement group that the new server joins.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement_group: Option<u64>,
    /// Public IP address families to enable on the new server.
    pub public_net: NewServerIpFamilies,
    /// IDs of the private networks to attach the new server to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<u64>,
    /// Whether to power the server on as soon as it is created.
    pub start_after_create: bool,
}

/// Reference to a firewall by its ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CloudFirewallRef {
    /// ID of a [`CloudFirewall`].
    pub firewall: u64,
}

/// Public address families of a new server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct NewServerIpFamilies {
    /// Whether to give the new server an IPv4 address, which costs extra.
    pub enable_ipv4: bool,
    /// Whether to give the new server an IPv6 network, which is free.
    pub enable_ipv6: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hetzner_api_response_parsing_tolerates_unknown_missing_and_null_fields() {
        let text = r#"{"id":7,"name":"n","status":"dreaming","public_net":null,"labels":null,"datacenter":null,"new":[1]}"#;
        let server: CloudServer = serde_json::from_str(text).unwrap();
        assert_eq!(
            (server.status, server.address(), server.labels.len()),
            (CloudServerStatus::Unknown, None, 0)
        );
        let action: HetznerAction =
            serde_json::from_str(r#"{"id":1,"status":"queued","error":null}"#).unwrap();
        assert_eq!(action.status, HetznerActionStatus::Running);
        assert!(serde_json::from_str::<CloudServer>(r#"{"name":"no id"}"#).is_err());
    }

    #[test]
    fn hetzner_server_address_is_the_first_of_its_ipv6_network_or_else_its_ipv4_address() {
        let server = |net: &str| -> CloudServer {
            serde_json::from_str(&format!(r#"{{"id":1,"name":"n","public_net":{net}}}"#)).unwrap()
        };
        let address = |net| server(net).address().map(|ip| ip.to_string());
        assert_eq!(
            address(r#"{"ipv6":{"ip":"2001:db8::/64"},"ipv4":{"ip":"1.2.3.4"}}"#).unwrap(),
            "2001:db8::1"
        );
        assert_eq!(address(r#"{"ipv6":null,"ipv4":{"ip":"1.2.3.4"}}"#).unwrap(), "1.2.3.4");
        assert_eq!(address(r#"{"ipv6":{"ip":"nonsense"}}"#), None);
    }
}
