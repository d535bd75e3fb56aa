//! The `hetzner` section of the forest spec.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{AuthorizedKey, is_default};

/// The servers of a forest on Hetzner Cloud.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct HetznerSpec {
    /// Type of the servers, such as `cx23`. Nodes of another type are replaced, one at a time. Default: existing nodes
    /// keep their type, and a new forest follows config.yaml.
    #[serde(default, skip_serializing_if = "is_default")]
    pub server_type: Option<String>,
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
