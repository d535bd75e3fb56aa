//! Parsers for single values of agent.yaml. Each error suggests a valid form.

use std::net::{IpAddr, SocketAddr};
use std::path::{Component, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use forest_basics::address::NodeAddress;
use forest_basics::time;
use forest_basics::yaml::{ConfigField, ConfigKeySchema, ConfigProblem};
use ipnet::IpNet;
use serde::Deserialize;
use url::Url;

use super::FirewallAllowedSources;

/// Checks every value that agent.yaml defines as a path, an address or a URL.
pub(super) fn check_by_type(keys: &ConfigKeySchema, root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    for key in keys.value_keys() {
        let rule = match key.schema["x-type"].as_str() {
            Some("path") => check_absolute_path,
            Some("address") => check_listen_address,
            Some("URL") => check_download_url,
            _ => continue,
        };
        root.check(&key.name, rule)?;
    }
    Ok(())
}

/// Checks for an absolute path without `..`, so that containment can be checked lexically.
fn check_absolute_path(field: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let text = field.text()?;
    let path = PathBuf::from(text);
    if !path.is_absolute() {
        return Err(field.problem(format!("`{text}` is not an absolute path"), "start it with a slash"));
    }
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(field.problem(format!("`{text}` contains `..`"), "use a path without `..`"));
    }
    Ok(())
}

/// Parses a poll interval from 100 ms to 10 min.
pub(super) fn parse_poll_interval(field: &ConfigField<'_>) -> Result<Duration, ConfigProblem> {
    let interval = parse_duration(field)?;
    if !(Duration::from_millis(100)..=Duration::from_secs(600)).contains(&interval) {
        return Err(out_of_range(field, "use a value from 100ms to 10m"));
    }
    Ok(interval)
}

/// Parses a timeout from 1 s to 1 h, or 0 for no timeout.
pub(super) fn parse_hang_timeout(field: &ConfigField<'_>) -> Result<Duration, ConfigProblem> {
    let timeout = parse_duration(field)?;
    if !timeout.is_zero() && !(Duration::from_secs(1)..=Duration::from_hours(1)).contains(&timeout) {
        return Err(out_of_range(field, "use a value from 1s to 1h, or 0 to disable the timeout"));
    }
    Ok(timeout)
}

/// Parses a certificate lifetime from 1 min to one year.
pub(super) fn parse_certificate_lifetime(field: &ConfigField<'_>) -> Result<Duration, ConfigProblem> {
    let lifetime = parse_duration(field)?;
    if !(Duration::from_mins(1)..=Duration::from_hours(8760)).contains(&lifetime) {
        return Err(out_of_range(field, "use a value from 1m to 8760h (one year)"));
    }
    Ok(lifetime)
}

fn parse_duration(field: &ConfigField<'_>) -> Result<Duration, ConfigProblem> {
    let text = field.text()?;
    time::parse_duration(text).map_err(|_| {
        let remedy = "use a number with a unit, such as 500ms, 5s or 1m";
        field.problem(format!("`{text}` is not a duration"), remedy)
    })
}

fn out_of_range(field: &ConfigField<'_>, remedy: &str) -> ConfigProblem {
    let text = field.text().unwrap_or_default();
    field.problem(format!("`{text}` is out of range"), remedy)
}

/// Checks for a listen address with a non-zero port.
fn check_listen_address(field: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let text = field.text()?;
    let address: SocketAddr = text.parse().map_err(|_| {
        field.problem(
            format!("`{text}` is not an IP address and a port"),
            "use the form \"127.0.0.1:4222\" or \"[::]:4222\"",
        )
    })?;
    if address.port() == 0 {
        return Err(field.problem(
            "port 0 selects a random port, which peers could not find",
            "use a port from 1 to 65535",
        ));
    }
    Ok(())
}

/// An item of `firewall.monitoring_from`.
#[derive(PartialEq, Deserialize)]
#[serde(try_from = "String")]
pub(super) enum AllowedSource {
    Any,
    Peers,
    /// An address, or a network with its host bits cleared.
    Net(IpNet),
}

impl TryFrom<String> for AllowedSource {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        let Some((ip, prefix)) = text.split_once('/') else {
            return Ok(match text.as_str() {
                "any" => Self::Any,
                "peers" => Self::Peers,
                _ => Self::Net(text.parse::<NodeAddress>()?.ip().into()),
            });
        };
        let ip = ip.parse::<IpAddr>().with_context(|| format!("`{text}` is not a network"))?;
        let net = prefix.parse().ok().and_then(|bits| IpNet::new(ip, bits).ok());
        let max_prefix_len = if ip.is_ipv4() { 32 } else { 128 };
        let net =
            net.with_context(|| format!("`{text}` needs a prefix length from 0 to {max_prefix_len}"))?;
        Ok(Self::Net(net.trunc()))
    }
}

impl From<Vec<AllowedSource>> for FirewallAllowedSources {
    fn from(sources: Vec<AllowedSource>) -> Self {
        let mut nets = Vec::new();
        for source in &sources {
            match source {
                AllowedSource::Any => return Self::Any,
                AllowedSource::Peers => {}
                AllowedSource::Net(net) => nets.push(*net),
            }
        }
        if sources.contains(&AllowedSource::Peers) { Self::Peers(nets) } else { Self::Nets(nets) }
    }
}

/// Checks a download URL. Errors never show it, because it may contain a token.
fn check_download_url(field: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let url: Url = field.text()?.parse().map_err(|err| {
        field.problem(format!("is not a URL: {err}"), "use https://host/path or file:///path")
    })?;
    if !matches!(url.scheme(), "https" | "http" | "file") {
        return Err(field.problem("the URL's scheme is not supported", "use https, http or file"));
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(field.problem(
            "the URL contains a user name or a password, which would end up in logs",
            "use a URL without them, or put the file on the share and use file:///path",
        ));
    }
    if url.scheme() == "file" && url.host().is_some() {
        return Err(field.problem("the file URL contains a host", "use file:///path, with three slashes"));
    }
    Ok(())
}
