//! A fake NimsForest that runs an equivalent application on a real nats-server. Its command line, environment, ports,
//! exit codes and log lines were measured on the real NimsForest.
//!
//! `forest run` (or no argument) reads `node-info.json`, and reads the registry once. It listens without a password on
//! a random client port, on `*:8222`, and on `*:6222` if the registry lists a peer. It prints a line before and after
//! the start of that server, and blocks while they are not read. It then runs these steps in order. A failure in one of the first three exits with code 1.
//!
//! - It looks up the streams RIVER, HUMUS and KV_SOIL, and creates each with one replica if the lookup fails for any
//!   reason. Each request is sent once, with a timeout of five seconds.
//! - It binds the durable consumer `decomposer` on HUMUS. This fails while another instance has it bound, so a second
//!   NimsForest never runs beside the first.
//! - It creates a consumer `observer-<nanoseconds>` on RIVER for each tree. These are new on every start and are never
//!   deleted, so it cannot start again on the same store until they are removed. The trees acknowledge the messages
//!   that wait in RIVER before the nims subscribe, so those never become tasks in HUMUS.
//! - It starts what `forest.yaml` configures (from `FOREST_CONFIG`, or else the working directory): more trees,
//!   webhooks, timed sources, nims, songbirds, and its own `/health` at `NIMSFOREST_API`, which does not exist without
//!   that file. The webhook port opens before the nims subscribe. A failure here is only a warning.
//! - Half a second later it prints `NimsForest is fully operational!`.
//!
//! SIGTERM and SIGINT stop it with exit code 0, without waiting for HTTP requests or queued leaves. SIGHUP is only logged,
//! and SIGUSR2 starts lame duck mode. Its nats-server always exits with it.
//!
//! Its `/stacksz` shows which handlers are busy, and its consumers answer requests for flow control.
//!
//! It writes an event log, which [`crate::nimsforest::NimsforestEventLog`] reads.
//!
//! Besides NimsForest's own variables, it reads the `FAKE_NIMSFOREST_` variables of the `settings` module, including
//! the ones that select a fault from the `fault` module.

mod application;
mod chat;
mod configured;
mod fault;
mod goroutines;
mod library;
mod lifecycle;
mod monitor;
pub(crate) mod real_program;
mod record;
mod registry;
mod script;
mod server;
mod settings;

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

pub use chat::{AI_STATUS_FILE, TELEGRAM_DOWN_FILE, WRONG_API_KEY};
use settings::FakeNimsforestConfig;

/// The version that the fake reports. A real release reports its tag, and only a plain build reports `dev`.
pub const VERSION: &str = "v0.1.1.4";
/// The line of the real program's Go build information from which morpheus and the agent read the server's version.
const GO_BUILD_INFO: &str = "\ndep\tgithub.com/nats-io/nats-server/v2\tv2.12.3\th1:\n";
const SERVER_STARTED_LINE: &str = "Embedded NATS server started";
const OPERATIONAL_LINE: &str = "NimsForest is fully operational!";

/// Runs the fake NimsForest with `args`, which exclude the binary's name.
pub fn main(args: &[OsString]) -> ExitCode {
    // Keep the linker from dropping the string.
    std::hint::black_box(GO_BUILD_INFO);
    let texts: Vec<_> = args.iter().map(|arg| arg.to_str().unwrap_or_default()).collect();
    match texts[..] {
        [] | ["run" | "start"] => {}
        [server::EXEC_SERVER_ARG, parent, binary, config] => {
            return server::exec_server(parent, binary, config);
        }
        ["version" | "--version" | "-v"] => {
            print_line(&format!("forest version {VERSION}"));
            return ExitCode::SUCCESS;
        }
        [real_program::EXEC_REAL_ARG, binary, ref args @ ..] => return real_program::exec(binary, args),
        [real_program::WATCH_LOG_ARG, node, pid, offset, event_log] => {
            let watched = real_program::watch_log(node, pid, offset, Path::new(event_log));
            return watched.map_or_else(|err| fail(&err.to_string()), |()| ExitCode::SUCCESS);
        }
        _ => return fail("usage: fake-nimsforest [run|start|version]"),
    }
    let settings = match FakeNimsforestConfig::from_env(|name| std::env::var(name).ok()) {
        Ok(settings) => settings,
        Err(err) => return fail(&err.to_string()),
    };
    // Use a single thread, because the nats-server is killed when the thread that spawned it exits.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime {
        Ok(runtime) => runtime.block_on(lifecycle::run(&settings)),
        Err(err) => fail(&err.to_string()),
    }
}

/// Prints a line to stdout, like Go's `fmt` package.
fn print_line(line: &str) {
    // Ignore write errors. If the reader is gone, the process runs on until the next signal.
    let _ = writeln!(io::stdout(), "{line}");
}

/// Prints a timestamped line to stderr, like Go's `log` package.
fn log(line: &str) {
    let stamp = jiff::Timestamp::now().strftime("%Y/%m/%d %H:%M:%S");
    // One write per line keeps it whole, because the embedded server writes to the same file.
    let _ = io::stderr().write_all(format!("{stamp} {line}\n").as_bytes());
}

/// Logs a final line and returns exit code 1.
fn fail(line: &str) -> ExitCode {
    log(line);
    ExitCode::FAILURE
}

/// Returns the path of the fake NimsForest binary, from the same build as the current executable.
///
/// # Panics
/// Panics if the binary has not been built.
#[must_use]
pub fn binary() -> PathBuf {
    crate::executables::development_binary("fake-nimsforest")
}
