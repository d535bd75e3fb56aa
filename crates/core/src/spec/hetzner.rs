//! The `hetzner` section of the forest spec.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{AuthorizedKey, is_default};

/// The servers of a forest on Hetzner Cloud.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct HetznerSpec {
    /// Type of the servers, such as `cx23`. Nodes that have neither this type nor a fallback are replaced, one at a
    /// time. Default: existing nodes keep their type, and a new forest follows config.yaml.
    #[serde(default, skip_serializing_if = "is_default")]
    pub server_type: Option<String>,
    /// Types to try, cheapest first, if that type is sold out or retired.
    /// Default: none if the file has `server_type`, and otherwise the current ones.
    #[serde(default, skip_serializing_if = "is_default")]
    pub server_type_fallback: Vec<String>,
    /// Operating system image of new servers, such as `debian-13`. Existing servers keep theirs.
    /// Default: the current image, and for a new forest that of config.yaml.
    #[serde(default, skip_serializing_if = "is_default")]
    pub image: Option<String>,
    /// Whether each server has a public IPv4 address, at extra cost. Nodes that differ are replaced, one at a time.
    /// Default: the current setting, and for a new forest that of config.yaml.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ipv4: Option<bool>,
    /// Whether `clients.hostnames` lead to a load balancer, at extra cost, which avoids a dead node within ten seconds. It
    /// needs `ipv4`, and ports that are open to `any`. Turning it off needs `--prune`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("default" = false))]
    pub load_balancer: bool,
    /// Name of an existing private network, over which applications can connect. Only new servers are attached to it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub network: Option<String>,
    /// Locations for new servers, in order of preference, such as `[fsn1, nbg1]`. If all are sold out, the others in the
    /// first one's network zone are tried. Existing servers are not moved.
    /// Default: the forest's current location, and for a new forest that of config.yaml.
    #[serde(default, skip_serializing_if = "is_default")]
    pub locations: Vec<String>,
    /// The public keys that may log in to every server as root, each as the line of its `.pub` file. A new forest also gets
    /// the key of the computer that plants it. A removal needs `--prune`. Default: the current keys.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>", extend("x-type" = "list of public keys"))]
    #[schemars(extend("x-remedy" = "copy the whole line from a file such as ~/.ssh/id_ed25519.pub"))]
    pub ssh_keys: Vec<AuthorizedKey>,
}

impl HetznerSpec {
    /// Takes the omitted types, locations, image and IPv4 setting from `other`, which is the forest's current section or
    /// the defaults for a new forest.
    pub fn fill_server_settings(&mut self, other: &Self) {
        // Fallbacks are chosen for one type, and may be too small for another.
        if self.server_type.is_none() {
            self.server_type.clone_from(&other.server_type);
            if self.server_type_fallback.is_empty() {
                self.server_type_fallback.clone_from(&other.server_type_fallback);
            }
        }

        if self.locations.is_empty() {
            self.locations.clone_from(&other.locations);
        }
        if self.image.is_none() {
            self.image.clone_from(&other.image);
        }
        self.ipv4 = self.ipv4.or(other.ipv4);
    }

    /// Returns the preferred type, followed by its fallbacks.
    pub fn server_types(&self) -> impl Iterator<Item = &String> {
        self.server_type.iter().chain(&self.server_type_fallback)
    }

    /// Returns whether a node may keep such a server. An omitted key allows every server.
    #[must_use]
    pub fn allows_server(&self, server_type: &str, has_ipv4: bool) -> bool {
        let is_allowed_type =
            self.server_type.is_none() || self.server_types().any(|name| name == server_type);
        is_allowed_type && self.ipv4.is_none_or(|wanted| wanted == has_ipv4)
    }
}
