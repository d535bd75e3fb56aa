//! Lists of source networks in the forest spec.

use std::net::IpAddr;

use forest_basics::yaml::{ConfigField, ConfigProblem};
use ipnet::IpNet;

/// The item of a list of networks that stands for every address.
pub const ANY_NETWORK: &str = "any";

/// Returns the networks at `key` in canonical CIDR notation, or [`ANY_NETWORK`] alone, if `section` has that key.
pub(super) fn parse(section: &ConfigField<'_>, key: &str) -> Result<Option<Vec<String>>, ConfigProblem> {
    let Some(field) = section.get(key) else { return Ok(None) };
    let networks = section.check(key, parse_network)?;
    if networks.len() > 1 && networks.iter().any(|network| network == ANY_NETWORK) {
        return Err(field.problem("`any` already includes every network", "remove `any` or the other items"));
    }
    Ok(Some(networks))
}

fn parse_network(field: &ConfigField<'_>) -> Result<String, ConfigProblem> {
    let text = field.text()?;
    if text == ANY_NETWORK {
        return Ok(text.to_owned());
    }
    let network = text.parse::<IpNet>().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
    network.map(|network| network.trunc().to_string()).ok_or_else(|| {
        field.problem("is not a network", "use an address, a network such as 192.0.2.0/24, or `any`")
    })
}
