//! Runs morpheus for the live check in a temporary home directory, so that it sees none of the operator's forests, keys
//! or settings. Every command goes into the report, from which the token and the share's password are removed.

use std::fs::{self, File};
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Instant;

use anyhow::{Context as _, ensure};
use forest_basics::redact::Redactor;
use forest_basics::secret::Secret;
use forest_basics::yaml::raw;
use forest_core::spec::AuthorizedKey;
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::cost::LivePurchasePlan;
use super::{LOCATION, announce};

/// The environment variables that morpheus inherits, apart from the proxy settings.
const INHERITED_VARIABLES: [&str; 6] =
    ["PATH", "HCLOUD_ENDPOINT", "HETZNER_ENDPOINT", "HCLOUD_POLL_INTERVAL", "SSL_CERT_FILE", "SSL_CERT_DIR"];
/// A public IPv6 address for a route lookup. No packet is sent to it.
const IPV6_ROUTE_CHECK_ADDRESS: &str = "[2a01:4f8::1]:443";
/// Number of trailing lines of a command's output that the report keeps.
const MAX_OUTPUT_LINES: usize = 500;
/// The variable in which morpheus gets [`LiveCheckSession::client_password`].
pub(super) const PASSWORD_VARIABLE: &str = "LIVE_CLIENT_PASSWORD";
const CONFIG_FILE: &str = "config.yaml";
const OUTPUT_FILE: &str = "output.log";

/// One run of the live check: its forest's name, its files and its report.
pub(super) struct LiveCheckSession {
    /// The random name of the forest.
    pub(super) forest: String,
    /// The two ssh keys. The configuration begins with the first.
    pub(super) ssh_keys: Vec<GeneratedSshKey>,
    /// The absolute path of the agent for the servers.
    pub(super) agent: String,
    /// The absolute path of nats-server for the servers.
    pub(super) engine: String,
    /// The absolute path of NimsForest, if the forest runs it.
    pub(super) nimsforest: Option<String>,
    /// A password for a user of the forest.
    pub(super) client_password: Secret,
    morpheus: PathBuf,
    token: Secret,
    home: TempDir,
    /// The command line and start time of the command that is not in the report yet.
    current_command: Option<(String, Instant)>,
    report: String,
    report_path: PathBuf,
}

/// An ssh key that exists only for one run.
#[derive(Clone)]
pub(super) struct GeneratedSshKey {
    /// The `.pub` file, which is next to the private key.
    pub(super) public_path: PathBuf,
    pub(super) public_key: AuthorizedKey,
}

/// A running morpheus. Dropping it kills its whole process group, including any ssh.
pub(super) struct RunningMorpheus(Child);

impl RunningMorpheus {
    pub(super) async fn wait(&mut self) -> std::io::Result<ExitStatus> {
        self.0.wait().await
    }
}

impl Drop for RunningMorpheus {
    fn drop(&mut self) {
        // There is no id once the process has been waited for, so a reused id is never signalled.
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl LiveCheckSession {
    /// Prepares the home directory with ssh keys and a configuration that allows only the servers of `plan`.
    ///
    /// # Errors
    /// Fails if a binary is missing or the report cannot be written, so that neither is found out after a purchase.
    pub(super) fn new(
        token: Secret,
        plan: &LivePurchasePlan,
        agent: Option<&Path>,
        engine: &Path,
        nimsforest: Option<&Path>,
        report_path: PathBuf,
    ) -> anyhow::Result<Self> {
        let xtask = std::env::current_exe().context("cannot find the path of xtask")?;
        let existing =
            |path: &Path| path.canonicalize().with_context(|| format!("cannot find {}", path.display()));
        let forest = format!("live-{:08x}", rand::random::<u32>());
        let home = TempDir::with_prefix("forest-live-").context("cannot create a temporary directory")?;
        let key_path = home.path().join("id_ed25519");
        let ssh_keys =
            vec![generate_key(&key_path, &forest)?, generate_key(&home.path().join("second_key"), &forest)?];
        let has_ipv6 =
            UdpSocket::bind("[::]:0").is_ok_and(|socket| socket.connect(IPV6_ROUTE_CHECK_ADDRESS).is_ok());
        let config = format!(
            "machine:\n  hetzner:\n    location: {LOCATION}\n    server_type: {}\n    server_type_fallback: [{}]\n  \
             ssh:\n    key_path: {}.pub\n  ipv4:\n    enabled: {}\n",
            plan.server_types[0],
            // With an empty list, `grow` could order types that the maximum cost does not cover.
            plan.server_types.join(", "),
            key_path.display(),
            !has_ipv6
        );
        // Like every temporary file, it gets mode 0600. morpheus adds the credentials to it.
        let config_file = tempfile::NamedTempFile::new_in(home.path())?;
        fs::write(config_file.path(), config)?;
        config_file.persist(home.path().join(CONFIG_FILE))?;
        let version = forest_basics::build::FULL_VERSION.as_str();
        let session = Self {
            report: format!("# Live check of morpheus {version}\n\nForest: {forest}\n\n{plan}\n"),
            forest,
            ssh_keys,
            agent: existing(agent.unwrap_or(&xtask.with_file_name("forest-agent")))?.display().to_string(),
            engine: existing(engine)?.display().to_string(),
            nimsforest: nimsforest.map(existing).transpose()?.map(|path| path.display().to_string()),
            morpheus: existing(&xtask.with_file_name("morpheus"))?,
            client_password: Secret::generate(),
            token,
            home,
            current_command: None,
            report_path,
        };
        // This keeps the report of an earlier run until the new one replaces it.
        let report_file = File::options().create(true).append(true).open(&session.report_path);
        report_file.with_context(|| format!("cannot write {}", session.report_path.display()))?;
        Ok(session)
    }

    /// Runs morpheus to completion and adds it to the report.
    ///
    /// # Errors
    /// Fails unless it exits with code 0.
    pub(super) async fn run(&mut self, args: &[&str]) -> anyhow::Result<()> {
        let status = self.start(args)?.wait().await?;
        self.record_command(&if status.success() {
            "passed".to_owned()
        } else {
            format!("failed ({status})")
        });
        ensure!(status.success(), "`morpheus {}` failed ({status})", args.join(" "));
        Ok(())
    }

    /// Returns the output of the last command.
    pub(super) fn last_output(&self) -> std::io::Result<String> {
        fs::read_to_string(self.home.path().join(OUTPUT_FILE))
    }

    /// Writes a file to the directory in which morpheus runs.
    pub(super) fn write_file(&self, name: &str, text: &str) -> std::io::Result<()> {
        fs::write(self.home.path().join(name), text)
    }

    /// Starts morpheus in its own process group, so that Ctrl-C reaches only this process.
    pub(super) fn start(&mut self, args: &[&str]) -> anyhow::Result<RunningMorpheus> {
        let command_line = format!("morpheus {}", args.join(" "));
        announce(&format!("$ {command_line}"));
        let home = self.home.path();
        let output = File::create(home.join(OUTPUT_FILE))?;
        let is_inherited =
            |name: &str| INHERITED_VARIABLES.contains(&name) || name.to_uppercase().ends_with("_PROXY");
        let mut command = Command::new(&self.morpheus);
        command.args(args).current_dir(home).process_group(0).env_clear();
        command.envs(std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_inherited)));
        command.env("HOME", home).env("MORPHEUS_CONFIG", home.join(CONFIG_FILE));
        command.env("HCLOUD_TOKEN", self.token.expose());
        command.env(PASSWORD_VARIABLE, self.client_password.expose());
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let child = command.spawn().with_context(|| format!("cannot run {}", self.morpheus.display()))?;
        self.current_command = Some((command_line, Instant::now()));
        Ok(RunningMorpheus(child))
    }

    /// Adds the command that was started last to the report, with its output and `result`, unless it is there already.
    pub(super) fn record_command(&mut self, result: &str) {
        let Some((command_line, started_at)) = self.current_command.take() else { return };
        let result = format!("{result} after {} s", started_at.elapsed().as_secs());
        announce(&format!("  {result}"));
        let output = fs::read(self.home.path().join(OUTPUT_FILE)).unwrap_or_default();
        let output = String::from_utf8_lossy(&output);
        let lines: Vec<_> = output.lines().collect();
        let tail = lines[lines.len().saturating_sub(MAX_OUTPUT_LINES)..].join("\n");
        self.report.push_str(&format!("\n## `{command_line}`\n\n{result}\n\n```text\n{tail}\n```\n"));
        // This early copy survives a power cut, and names the forest to delete. `finish_report` reports any error.
        let _ = self.write_report();
    }

    /// Adds a command that was killed to the report.
    pub(super) fn record_unfinished_command(&mut self) {
        self.record_command("stopped");
    }

    /// Prints `summary`, and writes the report with it at the end.
    pub(super) fn finish_report(&mut self, summary: &str) -> anyhow::Result<()> {
        self.report.push_str(&format!("\n## Summary\n\n{summary}\n"));
        announce(&self.redact(&format!("\n{summary}\n\nReport: {}", self.report_path.display())));
        self.write_report()
    }

    fn write_report(&self) -> anyhow::Result<()> {
        let path = &self.report_path;
        fs::write(path, self.redact(&self.report)).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Removes the token and the share's password. morpheus prints neither, but this check exists to find its faults.
    fn redact(&self, text: &str) -> String {
        let config = fs::read_to_string(self.home.path().join(CONFIG_FILE)).unwrap_or_default();
        let config = raw::parse(&config).ok();
        let password =
            config.as_ref().and_then(|root| root.find("registry.password")?.text()).map(Secret::from);
        let redactor = Redactor::default();
        redactor.add_secrets(password.iter().chain([&self.token]));
        redactor.redact(text.as_bytes()).unwrap_or_else(|| text.to_owned())
    }
}

/// Generates an ssh key at `path`.
fn generate_key(path: &Path, comment: &str) -> anyhow::Result<GeneratedSshKey> {
    let mut command = std::process::Command::new("ssh-keygen");
    command.args(["-q", "-t", "ed25519", "-N", "", "-C", comment, "-f"]).arg(path).stdin(Stdio::null());
    let status = command.status().context("cannot run ssh-keygen; install the OpenSSH client")?;
    ensure!(status.success(), "ssh-keygen failed ({status})");

    let public_path = path.with_extension("pub");
    let public_key =
        fs::read_to_string(&public_path)?.parse().context("ssh-keygen wrote an invalid public key")?;
    Ok(GeneratedSshKey { public_path, public_key })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn report_contains_neither_the_token_nor_the_password_even_if_morpheus_prints_them() {
        let home = TempDir::new().unwrap();
        fs::write(home.path().join(CONFIG_FILE), "registry: { password: share-password }").unwrap();
        let report_path = home.path().join("report.md");
        let mut session = LiveCheckSession {
            forest: "live-1".to_owned(),
            ssh_keys: Vec::new(),
            agent: String::new(),
            engine: String::new(),
            nimsforest: None,
            client_password: Secret::generate(),
            morpheus: "/bin/sh".into(),
            token: "api-token".into(),
            home,
            current_command: None,
            report: String::new(),
            report_path: report_path.clone(),
        };

        session.run(&["-c", "echo token: $HCLOUD_TOKEN; cat $MORPHEUS_CONFIG >&2"]).await.unwrap();

        let report = fs::read_to_string(report_path).unwrap();
        assert!(report.contains("token: ***") && report.contains("password: ***"), "{report}");
    }
}
