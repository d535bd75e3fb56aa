//! The firewall's interface to the system: runs `nft` and `ufw`, and reads ufw's files. The tunnel runs its
//! commands through it too.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::engine_dir::if_exists;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// Timeout for one command. nft normally finishes within milliseconds, and ufw within half a second.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);
/// Time after which a ufw command is killed. Until then it continues, even if its caller has given up.
///
/// ufw saves a rule before it loads it into the kernel. If it is killed in between, the rule looks present to ufw and
/// to the agent, but has no effect until `ufw reload` (`findings/ufw-lists-a-rule-that-it-never-loaded.sh`).
const UFW_KILL_TIMEOUT: Duration = Duration::from_secs(120);
/// The file that records whether ufw is enabled.
pub const UFW_CONF_PATH: &str = "/etc/ufw/ufw.conf";
/// The files in which ufw stores its rules.
const UFW_RULES_PATHS: [&str; 2] = ["/etc/ufw/user.rules", "/etc/ufw/user6.rules"];

/// A failure to run `nft` or `ufw`.
#[derive(Debug, thiserror::Error)]
pub enum FirewallToolError {
    /// The `nft` or `ufw` binary is not in `PATH`.
    #[error("{binary} is not installed")]
    Missing { binary: &'static str },
    /// The `nft` or `ufw` binary could not be run.
    #[error("failed to run {}", path.display())]
    Run { path: PathBuf, source: io::Error },
    /// The `nft` or `ufw` command timed out.
    #[error("`{binary} {args}` timed out after {} s", COMMAND_TIMEOUT.as_secs())]
    TimedOut {
        binary: &'static str,
        /// The arguments of the firewall command that timed out.
        args: String,
    },
    #[error("`{binary} {args}` failed: {stderr}")]
    Failed {
        binary: &'static str,
        /// The arguments of the firewall command that failed.
        args: String,
        /// The first non-empty line of the command's stderr.
        stderr: String,
    },
}

impl FirewallToolError {
    /// Returns whether the `nft` command failed because the requested object does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Failed { stderr, .. } if stderr.contains("No such file or directory"))
    }

    fn reason(&self) -> Reason {
        match self {
            Self::Missing { binary: "nft" } => Reason::NftMissing,
            Self::Failed { stderr, .. }
                if stderr.contains("not permitted") || stderr.contains("need to be root") =>
            {
                Reason::FirewallNotPermitted
            }
            Self::Failed { binary: "nft", stderr, .. } if stderr.contains("not supported") => {
                Reason::NftUnsupported
            }
            _ => Reason::FirewallFailed,
        }
    }
}

impl From<FirewallToolError> for Fault {
    /// Converts a firewall tool error to a fault and hides its message from untrusted callers, because it may contain
    /// the addresses of other nodes.
    fn from(err: FirewallToolError) -> Self {
        let reason = err.reason();
        Self::new(reason, format_chain(&err)).with_public_message(reason.meaning().trim())
    }
}

/// The contents of ufw's configuration files.
#[derive(Debug)]
pub struct UfwFiles {
    /// Whether ufw is enabled.
    pub enabled: bool,
    /// The text of all its rules.
    pub rules: String,
}

/// The system operations that the firewall needs.
pub trait FirewallSystemOperations: Send + Sync {
    /// Runs `binary` with `args`, writes `input` to its stdin, and returns its stdout.
    fn run(
        &self,
        binary: &'static str,
        args: &[&str],
        input: String,
    ) -> BoxFuture<'static, Result<String, FirewallToolError>>;

    /// Returns the contents of ufw's files, or `None` if ufw was never installed.
    ///
    /// # Errors
    /// Fails if ufw's files exist but cannot be read.
    fn read_ufw_state(&self) -> Result<Option<UfwFiles>, Fault>;
}

#[derive(Debug, Clone)]
pub struct SystemFirewallTools {
    path: Option<OsString>,
}

impl SystemFirewallTools {
    /// Creates a runner for `nft` and `ufw` that looks up binaries in `path`, a value of the `PATH` variable.
    pub fn new(path: Option<&OsStr>) -> Self {
        Self { path: path.map(ToOwned::to_owned) }
    }

    fn find_binary(&self, binary: &str) -> Option<PathBuf> {
        let dirs = self.path.iter().flat_map(|path| std::env::split_paths(path).collect::<Vec<_>>());
        dirs.map(|dir| dir.join(binary)).find(|file| file.is_file())
    }
}

impl FirewallSystemOperations for SystemFirewallTools {
    fn run(
        &self,
        binary: &'static str,
        args: &[&str],
        input: String,
    ) -> BoxFuture<'static, Result<String, FirewallToolError>> {
        let Some(file) = self.find_binary(binary) else {
            return std::future::ready(Err(FirewallToolError::Missing { binary })).boxed();
        };

        let joined_args = args.join(" ");
        let mut command = Command::new(&file);
        command.args(args).env_clear().envs(self.path.iter().map(|path| ("PATH", path)));
        command.env("LC_ALL", "C").kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

        async move {
            let mut run = run_with_input(command, input).boxed();
            if binary == "ufw" {
                let task = tokio::spawn(tokio::time::timeout(UFW_KILL_TIMEOUT, run));
                run = async { task.await?? }.boxed();
            }

            let result = tokio::time::timeout(COMMAND_TIMEOUT, run).await;
            let result =
                result.map_err(|_| FirewallToolError::TimedOut { binary, args: joined_args.clone() })?;
            let output = result.map_err(|source| FirewallToolError::Run { path: file, source })?;

            if output.status.success() {
                return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
            }
            Err(FirewallToolError::Failed {
                binary,
                args: joined_args,
                stderr: first_error_line(&output.stderr),
            })
        }
        .boxed()
    }

    fn read_ufw_state(&self) -> Result<Option<UfwFiles>, Fault> {
        let Some(conf) = read_optional(Path::new(UFW_CONF_PATH))? else {
            return Ok(None);
        };
        let enabled = conf.lines().any(|line| line.trim().eq_ignore_ascii_case("ENABLED=yes"));
        let mut rules = String::new();
        for file in UFW_RULES_PATHS {
            rules.push_str(&read_optional(Path::new(file))?.unwrap_or_default());
            rules.push('\n');
        }
        Ok(Some(UfwFiles { enabled, rules }))
    }
}

async fn run_with_input(mut command: Command, input: String) -> io::Result<std::process::Output> {
    let mut child = command.spawn()?;
    let stdin = child.stdin.take();
    let feed = async {
        if let Some(mut stdin) = stdin {
            // Ignore write errors: a command that exits without reading its input reports the cause on stderr.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
    };
    let ((), output) = tokio::join!(feed, child.wait_with_output());
    output
}

fn read_optional(path: &Path) -> Result<Option<String>, Fault> {
    if_exists(std::fs::read_to_string(path)).map_err(|err| {
        let denied = err.kind() == io::ErrorKind::PermissionDenied;
        let reason = if denied { Reason::FirewallNotPermitted } else { Reason::FirewallFailed };
        Fault::new(reason, format!("failed to read {}: {err}", path.display()))
    })
}

/// Returns the first non-empty line of `stderr`, without nft's location and `Error:` prefixes.
fn first_error_line(stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr);
    let line = text
        .lines()
        .map(str::trim)
        .find(|line| !line.is_empty())
        .unwrap_or("the command printed no error output");
    line.trim_start_matches("internal:0:0-0: ").trim_start_matches("Error: ").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The error messages in this test are real output of nft 1.0.6.
    #[test]
    fn nft_error_messages_map_to_reason_codes() {
        for (stderr, reason) in [
            (
                "mnl.c:60: Unable to initialize Netlink socket: Protocol not supported\n",
                Reason::NftUnsupported,
            ),
            (
                "internal:0:0-0: Error: Could not process rule: Operation not supported\n\n",
                Reason::NftUnsupported,
            ),
            ("Operation not permitted (you must be root)\nnetlink: Error: …\n", Reason::FirewallNotPermitted),
            (
                "internal:0:0-0: Error: Could not process rule: Device or resource busy\n",
                Reason::FirewallFailed,
            ),
        ] {
            let err = FirewallToolError::Failed {
                binary: "nft",
                args: "-j -f -".to_owned(),
                stderr: first_error_line(stderr.as_bytes()),
            };
            assert!(!err.is_not_found());
            assert_eq!(Fault::from(err).reason, reason, "{stderr}");
        }
        let stderr = first_error_line(b"Error: No such file or directory\nlist table inet x\n");
        assert!(FirewallToolError::Failed { binary: "nft", args: String::new(), stderr }.is_not_found());
    }

    #[tokio::test]
    async fn firewall_tool_runner_looks_up_the_binary_in_path_and_captures_its_output() {
        let system = SystemFirewallTools::new(Some(OsStr::new("/nowhere:/usr/bin:/bin")));
        let stdout = system.run("cat", &["-"], "x".repeat(1 << 20)).await.unwrap();
        assert_eq!(stdout.len(), 1 << 20);
        let err = system.run("cat", &["/nowhere/at/all"], "x".repeat(1 << 20)).await.unwrap_err();
        assert!(err.is_not_found(), "{err}");
        let fault = Fault::from(
            SystemFirewallTools::new(None).run("nft", &["list"], String::new()).await.unwrap_err(),
        );
        assert_eq!((fault.reason, fault.message.as_str()), (Reason::NftMissing, "nft is not installed"));
    }

    #[tokio::test]
    async fn ufw_finishes_its_change_after_the_caller_has_given_up() {
        let dir = tempfile::tempdir().unwrap();
        let script =
            "#!/bin/sh\n: >$0.saved\nuntil [ -e $0.abandoned ]; do /bin/sleep 0.01; done\n: >$0.loaded\n";
        forest_basics::testing::write_script(&dir.path().join("ufw"), script);
        let wait_for_file = async |name: &str| {
            let poller = forest_basics::wait::Poller::new(COMMAND_TIMEOUT, Duration::from_millis(10));
            poller.until(|| std::future::ready(dir.path().join(name).metadata())).await.expect(name);
        };
        let tools = SystemFirewallTools::new(Some(dir.path().as_os_str()));

        tokio::select! {
            result = tools.run("ufw", &[], String::new()) => panic!("ufw ended early: {result:?}"),
            () = wait_for_file("ufw.saved") => {}
        }
        std::fs::write(dir.path().join("ufw.abandoned"), "").unwrap();

        wait_for_file("ufw.loaded").await;
    }
}
