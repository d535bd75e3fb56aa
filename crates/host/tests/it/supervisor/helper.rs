//! Runs a minimal agent as a separate process that tests can kill. It is this test binary, running one ignored test.

use std::io::{BufRead, BufReader, Lines};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use forest_host::supervisor::ChildProcessControlRequest;

use super::kit::{ChildProcessFixture, supervise, wait_for, wait_until_running};

const DIR_ENV_VAR: &str = "FOREST_TEST_AGENT_DIR";
const REEXEC_ENV_VAR: &str = "FOREST_TEST_AGENT_REEXEC";

/// A running agent process. Dropping it sends SIGKILL to simulate a crash.
pub(super) struct AgentProcess {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl AgentProcess {
    /// Starts an agent that supervises the script of `fixture`. With `reexec`, the agent re-executes itself once the
    /// child process is running.
    pub(super) fn start(fixture: &ChildProcessFixture, reexec: bool) -> Self {
        let mut process = agent_command(fixture.dir.path(), reexec).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, lines }
    }

    /// Returns the agent's next message: the text after `@` on a line of its output.
    pub(super) fn next_message(&mut self) -> String {
        let lines = self.lines.by_ref().map(Result::unwrap);
        let mut messages =
            lines.filter_map(|line| line.split_once('@').map(|(_, message)| message.to_owned()));
        messages.next().expect("the agent should print a message before it exits")
    }
}

impl Drop for AgentProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn agent_command(dir: &Path, reexec: bool) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["supervisor::helper::agent", "--exact", "--ignored", "--nocapture"])
        .env(DIR_ENV_VAR, dir)
        .env(REEXEC_ENV_VAR, if reexec { "yes" } else { "no" });
    command
}

#[tokio::test]
#[ignore = "run by other tests, as a process that they kill"]
async fn agent() {
    let Some(dir) = std::env::var_os(DIR_ENV_VAR) else {
        return;
    };
    let dir = Path::new(&dir);
    let handle = supervise(dir);
    let command = forest_host::supervisor::ChildCommand::new(dir.join("script")).cwd(dir);
    handle.set_desired(ChildProcessControlRequest::Run(command));
    let pid = wait_until_running(&handle).await;
    println!("@{pid}");
    if std::env::var_os(REEXEC_ENV_VAR).is_some_and(|value| value == "yes") {
        handle.detach().await;
        panic!("exec failed: {}", agent_command(dir, false).exec());
    }
    let status = wait_for(&handle, "the child to exit", |status| status.last_exit.is_some()).await;
    println!("@{:?}", status.last_exit.unwrap().code);
    handle.detach().await;
}
