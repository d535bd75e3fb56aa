//! Runs a minimal agent as a separate process that tests can kill. It is this test binary, running one ignored test.

use std::io::{BufRead, BufReader, Lines};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use forest_agent::testing::child::Want;

use super::kit::{Place, running, supervise, wait_for};

const DIR: &str = "FOREST_TEST_AGENT_DIR";
const HANDS_OVER: &str = "FOREST_TEST_AGENT_REEXEC";

/// A running agent process. Dropping it sends SIGKILL to simulate a crash.
pub(super) struct Agent {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Agent {
    /// Starts an agent that supervises the script of `fixture`. With `reexec`, the agent re-executes itself once the
    /// child is running.
    pub(super) fn start(place: &Place, hands_over: bool) -> Self {
        let mut process = again(place.dir.path(), hands_over).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, lines }
    }

    /// Returns the agent's next message: the text after `@` on a line of its output.
    pub(super) fn says(&mut self) -> String {
        let lines = self.lines.by_ref().map(Result::unwrap);
        let mut said = lines.filter_map(|line| line.split_once('@').map(|(_, said)| said.to_owned()));
        said.next().expect("the agent should print a message before it exits")
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn again(dir: &Path, hands_over: bool) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["child::helper::agent", "--exact", "--ignored", "--nocapture"])
        .env(DIR, dir)
        .env(HANDS_OVER, if hands_over { "yes" } else { "no" });
    command
}

#[tokio::test]
#[ignore = "run by other tests, as a process that they kill"]
async fn agent() {
    let Some(dir) = std::env::var_os(DIR) else {
        return;
    };
    let dir = Path::new(&dir);
    let handle = supervise(dir);
    let command = forest_agent::testing::child::Command::new(dir.join("script")).cwd(dir);
    handle.want(Want::Run(command));
    let pid = running(&handle).await;
    println!("@{pid}");
    if std::env::var_os(HANDS_OVER).is_some_and(|value| value == "yes") {
        handle.detach().await;
        panic!("exec failed: {}", again(dir, false).exec());
    }
    let status = wait_for(&handle, "the child to exit", |status| status.last_exit.is_some()).await;
    println!("@{:?}", status.last_exit.unwrap().code);
    handle.detach().await;
}
