//! The firewall's interface to the system: runs `nft` and `ufw`, and reads ufw's files.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use forest_core::reason::Reason;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::fault::{Fault, chain};

/// Timeout for one command. nft normally finishes within milliseconds, and ufw within half a second.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);
/// The file that records whether ufw is enabled.
const UFW_CONF: &str = "/etc/ufw/ufw.conf";
/// The files in which ufw stores its rules.
const UFW_RULES: [&str; 2] = ["/etc/ufw/user.rules", "/etc/ufw/user6.rules"];

/// A failure to run `nft` or `ufw`.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    /// The binary is not in `PATH`.
    #[error("{program} is not installed")]
    Missing { program: &'static str },
    /// The binary could not be run.
    #[error("failed to run {}", path.display())]
    Run { path: PathBuf, source: io::Error },
    /// The command timed out.
    #[error("`{program} {args}` timed out after {} s", COMMAND_TIMEOUT.as_secs())]
    Overdue {
        program: &'static str,
        /// The command's arguments.
        args: String,
    },
    #[error("`{program} {args}` failed: {said}")]
    Refused {
        program: &'static str,
        /// The command's arguments.
        args: String,
        /// The first non-empty line of the command's stderr.
        said: String,
    },
}

impl ToolError {
    /// Returns whether the command failed because the requested object does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { said, .. } if said.contains("No such file or directory"))
    }

    fn reason(&self) -> Reason {
        match self {
            Self::Missing { program: "nft" } => Reason::NftMissing,
            Self::Refused { said, .. }
                if said.contains("not permitted") || said.contains("need to be root") =>
            {
                Reason::FirewallNotPermitted
            }
            Self::Refused { program: "nft", said, .. } if said.contains("not supported") => {
                Reason::NftUnsupported
            }
            _ => Reason::FirewallFailed,
        }
    }
}

impl From<ToolError> for Fault {
    /// Hides the message from untrusted callers, because it may contain the addresses of other nodes.
    fn from(err: ToolError) -> Self {
        let reason = err.reason();
        Self::new(reason, chain(&err)).withhold(reason.meaning().trim())
    }
}

/// The system operations that the firewall needs.
pub trait Tools: Send + Sync {
    /// Runs `binary` with `args`, writes `input` to its stdin, and returns its stdout.
    fn run(
        &self,
        program: &'static str,
        args: &[&str],
        input: String,
    ) -> BoxFuture<'static, Result<String, ToolError>>;

    /// Returns whether ufw is enabled and the text of all its rules, or `None` if ufw was never installed.
    ///
    /// # Errors
    /// Fails if ufw's files exist but cannot be read.
    fn ufw(&self) -> Result<Option<(bool, String)>, Fault>;
}

#[derive(Debug, Clone)]
pub struct System {
    path: Option<OsString>,
}

impl System {
    /// Creates an instance that looks up binaries in `path`, a value of the `PATH` variable.
    pub fn new(path: Option<&OsStr>) -> Self {
        Self { path: path.map(ToOwned::to_owned) }
    }

    fn find(&self, program: &str) -> Option<PathBuf> {
        let dirs = self.path.iter().flat_map(|path| std::env::split_paths(path).collect::<Vec<_>>());
        dirs.map(|dir| dir.join(program)).find(|file| file.is_file())
    }
}

impl Tools for System {
    fn run(
        &self,
        program: &'static str,
        args: &[&str],
        input: String,
    ) -> BoxFuture<'static, Result<String, ToolError>> {
        let Some(file) = self.find(program) else {
            return std::future::ready(Err(ToolError::Missing { program })).boxed();
        };
        let shown = args.join(" ");
        let mut command = Command::new(&file);
        command.args(args).env_clear().envs(self.path.iter().map(|path| ("PATH", path)));
        command.env("LC_ALL", "C").kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        async move {
            let done = tokio::time::timeout(COMMAND_TIMEOUT, finish(command, input)).await;
            let done = done.map_err(|_| ToolError::Overdue { program, args: shown.clone() })?;
            let output = done.map_err(|source| ToolError::Run { path: file, source })?;
            if output.status.success() {
                return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
            }
            Err(ToolError::Refused { program, args: shown, said: first_line(&output.stderr) })
        }
        .boxed()
    }

    fn ufw(&self) -> Result<Option<(bool, String)>, Fault> {
        let Some(conf) = read(Path::new(UFW_CONF))? else {
            return Ok(None);
        };
        let enabled = conf.lines().any(|line| line.trim().eq_ignore_ascii_case("ENABLED=yes"));
        let mut rules = String::new();
        for file in UFW_RULES {
            rules.push_str(&read(Path::new(file))?.unwrap_or_default());
            rules.push('\n');
        }
        Ok(Some((enabled, rules)))
    }
}

async fn finish(mut command: Command, input: String) -> io::Result<std::process::Output> {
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

fn read(path: &Path) -> Result<Option<String>, Fault> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(err) => {
            let denied = err.kind() == io::ErrorKind::PermissionDenied;
            let reason = if denied { Reason::FirewallNotPermitted } else { Reason::FirewallFailed };
            Err(Fault::new(reason, format!("failed to read {}: {err}", path.display())))
        }
    }
}

/// Returns the first non-empty line of `stderr`, without nft's location and `Error:` prefixes.
fn first_line(stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr);
    let line = text.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or("no error output");
    line.trim_start_matches("internal:0:0-0: ").trim_start_matches("Error: ").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The messages are real output of nft 1.0.6.
    #[test]
    fn nft_error_messages_map_to_reason_codes() {
        for (said, reason) in [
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
            let err = ToolError::Refused {
                program: "nft",
                args: "-j -f -".to_owned(),
                said: first_line(said.as_bytes()),
            };
            assert!(!err.is_not_found());
            assert_eq!(Fault::from(err).reason, reason, "{said}");
        }
        let said = first_line(b"Error: No such file or directory\nlist table inet x\n");
        assert!(ToolError::Refused { program: "nft", args: String::new(), said }.is_not_found());
    }

    #[tokio::test]
    async fn run_looks_up_the_binary_in_path_and_captures_its_output() {
        let system = System::new(Some(OsStr::new("/nowhere:/usr/bin:/bin")));
        let said = system.run("cat", &["-"], "x".repeat(1 << 20)).await.unwrap();
        assert_eq!(said.len(), 1 << 20);
        let err = system.run("cat", &["/nowhere/at/all"], "x".repeat(1 << 20)).await.unwrap_err();
        assert!(err.is_not_found(), "{err}");
        let fault = Fault::from(System::new(None).run("nft", &["list"], String::new()).await.unwrap_err());
        assert_eq!((fault.reason, fault.message.as_str()), (Reason::NftMissing, "nft is not installed"));
    }
}
