//! Pure functions that parse `node-info.json` and the registry as leniently as NimsForest does.

use std::net::IpAddr;

use anyhow::anyhow;
use serde_json::Value;

/// This node's forest id and node id.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ForestAndNodeIds {
    pub(super) forest: String,
    pub(super) node: String,
}

/// Parses `node-info.json`. `text` is `None` if the file is missing. An error holds the line that the real NimsForest
/// would log before exiting.
pub(super) fn parse_node_info(text: Option<&str>, path: &str) -> anyhow::Result<ForestAndNodeIds> {
    let fatal = |message: &str| anyhow!("[NATSClusterConfig] FATAL: {message} {path}");
    let value: Value = text
        .and_then(|text| serde_json::from_str(text).ok())
        .ok_or_else(|| fatal("Node configuration required at"))?;
    let id = |key: &str| {
        let id = value[key].as_str().filter(|id| !id.is_empty()).map(str::to_owned);
        id.ok_or_else(|| fatal(&format!("{key} is required in")))
    };
    Ok(ForestAndNodeIds { forest: id("forest_id")?, node: id("node_id")? })
}

/// Returns the peers' addresses exactly as the registry spells them. A peer is any entry of the forest that has no
/// address textually equal to `own_ip`. An invalid registry has no peers.
pub(super) fn peer_addresses(text: &str, forest: &str, own_ip: IpAddr) -> Vec<String> {
    let own_ip = own_ip.to_string();
    let value: Value = serde_json::from_str(text).unwrap_or_default();
    let nodes = value["nodes"][forest].as_array().cloned().unwrap_or_default();
    let addresses =
        |node: &Value| ["ipv6", "ipv4", "ip"].map(|key| node[key].as_str().unwrap_or_default().to_owned());
    nodes
        .iter()
        .map(addresses)
        .filter(|addresses| !addresses.contains(&own_ip))
        .map(|addresses| addresses.into_iter().find(|ip| !ip.is_empty()).unwrap_or_default())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_info_json_requires_forest_id_and_node_id_and_ignores_other_keys() {
        let read = |text| parse_node_info(text, "/x.json");
        let expected = ForestAndNodeIds { forest: "grove".to_owned(), node: "grove-node-1".to_owned() };
        assert_eq!(read(Some(r#"{"forest_id":"grove","node_id":"grove-node-1","a":1}"#)).unwrap(), expected);
        for (text, message) in [
            (None, "Node configuration required at /x.json"),
            (Some("{"), "Node configuration required at /x.json"),
            (Some(r#"{"node_id":"n"}"#), "forest_id is required in /x.json"),
            (Some(r#"{"forest_id":"f","node_id":""}"#), "node_id is required in /x.json"),
        ] {
            assert!(read(text).unwrap_err().to_string().ends_with(message));
        }
    }

    #[test]
    fn fake_nimsforest_omits_itself_from_its_peers_only_if_the_ip_text_matches_exactly() {
        let own_ip = "fd00::2".parse().unwrap();
        let text = r#"{"nodes":{"grove":[{"ip":"fd00::2"},{"ip":"FD00::2"},{"ip":"10.0.0.7","ipv6":"fd00::3"},{}]}}"#;
        assert_eq!(peer_addresses(text, "grove", own_ip), ["FD00::2", "fd00::3", ""]);
        for text in ["", "[]", "{", "null", r#"{"nodes":null}"#, r#"{"nodes":{"grove":{}}}"#] {
            assert_eq!(peer_addresses(text, "grove", own_ip), [""; 0], "{text}");
        }
    }
}
