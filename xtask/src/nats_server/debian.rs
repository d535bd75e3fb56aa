//! Gets Debian's build of nats-server from this machine's apt mirror.
//!
//! apt runs with a private source list, package lists and cache, so it needs no root and leaves the system's state
//! alone. It still reads the machine's proxy and credential settings, and it verifies the archive's signature.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, anyhow};
use forest_basics::version::NatsVersion;

use super::{NETWORK_TIMEOUT, NatsServerDownloadError, classify_failure, find_by_extension, run};

/// The Debian suites that ship a pinned nats-server version. Debian 12 can verify and run their packages.
const SUITES: [(NatsVersion, &str); 1] = [(NatsVersion::new(2, 15, 1), "forky")];
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
/// The phrases with which apt reports a file that does not match its checksum or signature.
const VERIFICATION_FAILURES: [&str; 3] = ["Hash Sum mismatch", "File has unexpected size", "BADSIG"];

/// apt settings that override the machine's, whose update hooks would write outside the checkout.
const APT_CONFIG: &str = r#"
#clear APT::Update::Pre-Invoke;
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
#clear APT::Default-Release;
APT::Update::Error-Mode "any";
APT::Get::AllowUnauthenticated "false";
Acquire::AllowInsecureRepositories "false";
Acquire::Retries "0";
"#;

/// Downloads and unpacks Debian's nats-server package in `scratch`, and returns the path of its binary.
pub(super) fn fetch(version: NatsVersion, scratch: &Path) -> Result<PathBuf, NatsServerDownloadError> {
    let (_, suite) =
        SUITES.iter().find(|(shipped, _)| *shipped == version).context("no Debian suite has this version")?;
    let mirror = configured_mirror()?;
    if !Path::new(KEYRING).exists() {
        return Err(anyhow!("{KEYRING} is missing (package debian-archive-keyring)").into());
    }
    let architecture = run(Command::new("dpkg").arg("--print-architecture"))?;
    let source = format!(
        "deb [arch={} target=Packages signed-by={KEYRING}] {mirror} {suite} main\n",
        architecture.trim()
    );
    fs::write(scratch.join("sources.list"), source)
        .and_then(|()| fs::write(scratch.join("apt.conf"), APT_CONFIG))
        .and_then(|()| fs::create_dir_all(scratch.join("lists/partial")))
        .and_then(|()| fs::create_dir(scratch.join("empty")))
        .with_context(|| format!("failed to write to {}", scratch.display()))?;

    for arguments in [&["update"][..], &["download", "nats-server"]] {
        run(private_apt_get(scratch).args(arguments))
            .map_err(|error| classify_failure(error, &VERIFICATION_FAILURES))?;
    }
    let package = find_by_extension(scratch, "deb")?;
    let root = scratch.join("root");
    run(Command::new("dpkg-deb").arg("--extract").arg(package).arg(&root))?;
    Ok(root.join("usr/sbin/nats-server"))
}

/// Returns an `apt-get` command that keeps all of its state in `scratch`.
fn private_apt_get(scratch: &Path) -> Command {
    let mut command = Command::new("apt-get");
    command.current_dir(scratch).env("TMPDIR", scratch).arg("--config-file").arg(scratch.join("apt.conf"));
    for (option, path) in [
        ("Dir::Etc::SourceList", "sources.list"),
        ("Dir::Etc::SourceParts", "empty"),
        ("Dir::Etc::Preferences", "preferences"),
        ("Dir::Etc::PreferencesParts", "empty"),
        ("Dir::State::Lists", "lists"),
        ("Dir::State::Status", "status"),
        ("Dir::Cache", "."),
    ] {
        command.arg("--option").arg(format!("{option}={}", scratch.join(path).display()));
    }
    for scheme in ["http", "https"] {
        command.arg("--option").arg(format!("Acquire::{scheme}::Timeout={}", NETWORK_TIMEOUT.as_secs()));
    }
    command
}

/// Returns the URI of the Debian mirror in the machine's apt sources.
fn configured_mirror() -> anyhow::Result<String> {
    // With --no-release-info the command also works on a machine that has never run `apt-get update`.
    let targets = run(Command::new("apt-get").args([
        "indextargets",
        "--no-release-info",
        "--format",
        "$(REPO_URI) $(RELEASE) $(COMPONENT)",
    ]))?;
    choose_mirror(&targets).map(str::to_owned).context("the apt sources name no Debian mirror")
}

/// Picks the most likely Debian mirror from `URI SUITE COMPONENT` lines. A wrong pick fails apt's signature check.
fn choose_mirror(targets: &str) -> Option<&str> {
    let candidates = targets.lines().filter_map(|line| match line.split(' ').collect::<Vec<_>>()[..] {
        [uri, suite, "main"] if !suite.ends_with("-security") => Some(uri),
        _ => None,
    });
    candidates.min_by_key(|uri| (!uri.ends_with("/debian/"), !uri.contains("debian")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apt_mirror_choice_prefers_debian_main_to_security_and_vendor_repositories() {
        let targets = "https://vendor.example/linux/debian/ bookworm stable\n\
                       https://other.example/debian/12/prod/ bookworm main\n\
                       http://mirror.example/debian-security/ bookworm-security main\n\
                       http://mirror.example/debian/ bookworm main\n";
        assert_eq!(choose_mirror(targets), Some("http://mirror.example/debian/"));
    }

    #[test]
    fn apt_mirror_choice_accepts_the_mirror_list_file_of_a_debian_cloud_image() {
        let targets = "mirror+file:/etc/apt/mirrors/debian-security.list/ trixie-security main\n\
                       https://vendor.example/apt/ stable main\n\
                       mirror+file:/etc/apt/mirrors/debian.list/ trixie main\n";
        assert_eq!(choose_mirror(targets), Some("mirror+file:/etc/apt/mirrors/debian.list/"));
    }
}
