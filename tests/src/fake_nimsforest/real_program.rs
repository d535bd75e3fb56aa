//! Runs the real NimsForest in place of the fake, and writes the same event log for it.
//!
//! The launcher replaces itself with the real program, which therefore has the pid that the agent
//! supervises. A second process reads the program's output from the log file and records its release, and when it
//! is operational.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::process::{CommandExt as _, parent_id};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use super::record::NimsforestEventLogWriter;
use super::settings::FakeNimsforestConfig;
use super::{OPERATIONAL_LINE, SERVER_STARTED_LINE, fail, registry};
use crate::wait::sleep_poll_interval;

/// The argument that precedes the path of the real program and its arguments.
pub(crate) const EXEC_REAL_ARG: &str = "--real";
/// The argument with which the launcher starts the process that reads the log.
pub(super) const WATCH_LOG_ARG: &str = "--watch";
/// The agent redirects this to the engine's log file, which can then be opened again for reading.
const OWN_STDERR: &str = "/proc/self/fd/2";

/// Replaces this process with the real NimsForest.
pub(super) fn exec(binary: &str, args: &[&str]) -> ExitCode {
    if matches!(args, [] | ["run" | "start"])
        && let Err(err) = start_watcher()
    {
        return fail(&format!("failed to watch {binary}: {err}"));
    }
    let err = Command::new(binary).args(args).exec();
    fail(&format!("failed to run {binary}: {err}"))
}

fn start_watcher() -> anyhow::Result<()> {
    let settings = FakeNimsforestConfig::from_env(|name| std::env::var(name).ok())?;
    let text = std::fs::read_to_string(&settings.node_info).ok();
    let node = registry::parse_node_info(text.as_deref(), &settings.node_info.to_string_lossy())?.node;
    let offset = std::fs::metadata(OWN_STDERR)?.len();
    // Clear the environment, in which the agent marks the process that it supervises.
    Command::new(std::env::current_exe()?)
        .env_clear()
        .stdout(Stdio::null())
        .args([WATCH_LOG_ARG, &node, &std::process::id().to_string(), &offset.to_string()])
        .arg(&settings.event_log)
        .spawn()?;
    Ok(())
}

/// Reads the log from `offset` until the parent process `pid` reports that it is operational, or exits.
pub(super) fn watch_log(node: &str, pid: &str, offset: &str, event_log: &Path) -> anyhow::Result<()> {
    let pid = pid.parse()?;
    let mut log = File::open(OWN_STDERR)?;
    log.seek(SeekFrom::Start(offset.parse()?))?;
    let mut output = Vec::new();
    let mut run = None;
    while parent_id() == pid {
        rewind_if_rotated(&mut log)?;
        log.read_to_end(&mut output)?;
        let text = String::from_utf8_lossy(&output);
        if run.is_none() && text.contains(SERVER_STARTED_LINE) {
            run = Some(NimsforestEventLogWriter::start_run(event_log, node, pid)?);
        }
        if let Some(run) = run.as_ref().filter(|_| text.contains(OPERATIONAL_LINE)) {
            run.record_operational();
            break;
        }
        sleep_poll_interval();
    }
    Ok(())
}

fn rewind_if_rotated(log: &mut File) -> io::Result<()> {
    if log.stream_position()? > log.metadata()?.len() {
        log.rewind()?;
    }
    Ok(())
}
