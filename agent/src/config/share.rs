//! Validates the `share` section of agent.yaml. Its values are passed to mount(2), so none may be able to inject a
//! mount option.

use std::net::Ipv6Addr;
use std::path::PathBuf;

use forest_basics::yaml::{ConfigField, ConfigProblem};
use forest_host::share::ShareSettings;

/// Mount options that the agent sets itself, each with the agent.yaml key that provides its value.
const RESERVED_MOUNT_OPTIONS: [(&str, &str); 15] = [
    ("username", "share.username"),
    ("user", "share.username"),
    ("password", "share.password_file"),
    ("password2", "share.password_file"),
    ("pass", "share.password_file"),
    ("credentials", "share.password_file"),
    ("cred", "share.password_file"),
    ("ip", "share.source"),
    ("addr", "share.source"),
    ("unc", "share.source"),
    ("source", "share.source"),
    ("target", "share.source"),
    ("path", "share.source"),
    ("prefixpath", "share.source"),
    ("prefix", "share.source"),
];

/// Validates the `share` section of agent.yaml.
pub(super) fn parse_share(section: &ConfigField<'_>) -> Result<ShareSettings, ConfigProblem> {
    let (host, path) = parse_source(&section.at("source"))?;
    section.check("options", check_mount_option)?;
    Ok(ShareSettings {
        host,
        path,
        mountpoint: parse_mountpoint(&section.at("mountpoint"))?,
        username: parse_username(&section.at("username"))?,
        password_file: section.at("password_file").decode()?,
        options: section.at("options").decode()?,
    })
}

fn parse_mountpoint(field: &ConfigField<'_>) -> Result<PathBuf, ConfigProblem> {
    let path: PathBuf = field.decode()?;
    match path.parent() {
        Some(_) => Ok(path),
        None => Err(field.problem(
            "the mountpoint is the root directory",
            "use a dedicated directory, such as /mnt/forest",
        )),
    }
}

/// Splits `//host/share[/directory…]` into host and path. Errors do not show the value, because it may contain a
/// password.
fn parse_source(field: &ConfigField<'_>) -> Result<(String, String), ConfigProblem> {
    let invalid =
        |message: &str| field.problem(message, "use the form //host/share or //host/share/directory");

    let text = field.text()?;
    if text.contains('\\') {
        return Err(invalid("the share path contains backslashes"));
    }
    let rest =
        text.strip_prefix("//").ok_or_else(|| invalid("the share path does not begin with two slashes"))?;

    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let path = path.strip_suffix('/').unwrap_or(path);
    if host.contains('@') {
        return Err(invalid("the share path contains a user name, which belongs in share.username"));
    }
    if path.is_empty() {
        return Err(invalid("the share path has no share name"));
    }
    if path.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(invalid("the share path has an empty component, `.` or `..`"));
    }

    let host =
        parse_host(host).ok_or_else(|| invalid("the share path has no valid host name or IP address"))?;
    Ok((host, path.to_owned()))
}

/// Parses a host name or an IP literal, removing any brackets.
fn parse_host(text: &str) -> Option<String> {
    let literal = text.strip_prefix('[').map_or(Some(text), |rest| rest.strip_suffix(']'))?;
    if literal.contains(':') || literal.len() != text.len() {
        return literal.parse::<Ipv6Addr>().ok().map(|ip| ip.to_string());
    }

    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    let is_host_name = (1..=253).contains(&text.len()) && text.chars().all(is_allowed);
    if is_host_name { Some(text.to_owned()) } else { None }
}

/// Validates the SMB user name. It is passed verbatim in the mount options, where the kernel cannot escape a comma.
fn parse_username(field: &ConfigField<'_>) -> Result<String, ConfigProblem> {
    let text = field.text()?;
    if text.contains([',', '%']) {
        return Err(field.problem(
            "the user name contains a comma or a percent sign, which cannot be passed as a mount option",
            "give only the user name; the password belongs in share.password_file",
        ));
    }
    Ok(text.to_owned())
}

/// Validates a mount option, `name` or `name=value`. Errors do not show the value.
fn check_mount_option(field: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let text = field.text()?;
    let name = text.split_once('=').map_or(text, |(name, _)| name);
    if let Some((reserved, key)) =
        RESERVED_MOUNT_OPTIONS.iter().find(|(reserved, _)| reserved.eq_ignore_ascii_case(name))
    {
        return Err(field.problem(
            format!("the mount option `{reserved}` is set by the agent from {key}"),
            "remove it from the list",
        ));
    }
    if text.contains(',') {
        return Err(field.problem("a mount option contains a comma", "make each option a separate list item"));
    }
    if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
        return Err(field.problem("a mount option has an invalid name", "use the form name or name=value"));
    }
    Ok(())
}
