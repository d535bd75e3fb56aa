//! Parsers for single values of agent.yaml. Each error suggests a valid form.

use std::net::{IpAddr, SocketAddr};
use std::path::{Component, PathBuf};
use std::time::Duration;

use forest_core::address::NodeAddress;
use forest_core::binary::Sha256;
use forest_core::yaml::{ConfigField, ConfigProblem, KeyCheckedYamlMapping};
use ipnet::IpNet;
use jiff::SignedDuration;
use url::Url;

/// Parses an absolute path without `..`, so that containment can be checked lexically.
pub(super) fn parse_absolute_path(field: &ConfigField<'_>) -> Result<PathBuf, ConfigProblem> {
    let text = field.text()?;
    let path = PathBuf::from(text);
    if !path.is_absolute() {
        return Err(field.problem(format!("`{text}` is not an absolute path"), "start it with a slash"));
    }
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(field.problem(format!("`{text}` contains `..`"), "use a path without `..`"));
    }
    Ok(path)
}

/// Parses the absolute path at `key`, if the mapping has that key.
pub(super) fn parse_optional_path(
    table: &KeyCheckedYamlMapping<'_>,
    key: &str,
) -> Result<Option<PathBuf>, ConfigProblem> {
    table.get(key).map(|field| parse_absolute_path(&field)).transpose()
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
    if field.text()? == "0" {
        return Ok(Duration::ZERO);
    }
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
    let invalid = || {
        let remedy = "use a number with a unit, such as 500ms, 5s or 1m";
        field.problem(format!("`{text}` is not a duration"), remedy)
    };
    let duration: SignedDuration = text.parse().map_err(|_| invalid())?;
    Duration::try_from(duration).map_err(|_| invalid())
}

fn out_of_range(field: &ConfigField<'_>, remedy: &str) -> ConfigProblem {
    let text = field.text().unwrap_or_default();
    field.problem(format!("`{text}` is out of range"), remedy)
}

/// Parses a listen address with a non-zero port.
pub(super) fn parse_listen_address(field: &ConfigField<'_>) -> Result<SocketAddr, ConfigProblem> {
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
    Ok(address)
}

/// Parses an allowed source for the firewall: an address, or a network with its host bits cleared. Returns `None` for
/// `any`.
pub(super) fn parse_network(field: &ConfigField<'_>) -> Result<Option<IpNet>, ConfigProblem> {
    let text = field.text()?;
    let remedy = "use `any`, `peers`, an IP address, or a network such as 10.0.0.0/8";
    if text == "any" {
        return Ok(None);
    }
    let Some((ip, prefix)) = text.split_once('/') else {
        return Ok(Some(field.parse::<NodeAddress>(remedy)?.ip().into()));
    };
    let ip: IpAddr = ip.parse().map_err(|_| field.problem(format!("`{text}` is not a network"), remedy))?;
    let net = prefix.parse().ok().and_then(|bits| IpNet::new(ip, bits).ok());
    let max_prefix_len = if ip.is_ipv4() { 32 } else { 128 };
    let invalid =
        || field.problem(format!("`{text}` needs a prefix length from 0 to {max_prefix_len}"), remedy);
    Ok(Some(net.ok_or_else(invalid)?.trunc()))
}

/// Parses a download URL. Errors never show it, because it may contain a token.
pub(super) fn parse_download_url(field: &ConfigField<'_>) -> Result<Url, ConfigProblem> {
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
    Ok(url)
}

/// Parses a digest in the format that `sha256sum` prints.
pub(super) fn parse_sha256(field: &ConfigField<'_>) -> Result<Sha256, ConfigProblem> {
    field.parse("use the digest printed by `sha256sum FILE`")
}
