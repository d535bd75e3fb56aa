//! Runs a command on its own thread, which may block on a disk or a server for any length of time.
//!
//! Timers, connections and child processes are driven by a runtime worker thread. The main thread listens for Ctrl-C
//! and SIGTERM throughout.

use std::process::ExitCode;
use std::thread;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::low_level::emulate_default_handler;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::commands::Cli;
use crate::environment::Environment;
use crate::failure::Failure;
use crate::ui::interrupt::changes_end;
use crate::ui::{Done, Ui};

/// The stack size of the command thread. It matches a main thread's, because command futures are large.
const STACK: usize = 8 << 20;

type Outcome = Result<Done, Failure>;

/// Runs the command until it completes or is interrupted, and returns the exit code.
pub fn run(cli: Cli, env: Environment, ui: &Ui) -> ExitCode {
    match start(cli, env, ui) {
        Ok(done) => ui.done(&done),
        Err(failure) => ui.failed(&failure),
    }
}

fn start(cli: Cli, env: Environment, ui: &Ui) -> Outcome {
    crate::install_tls();
    let runtime =
        Builder::new_multi_thread().worker_threads(1).enable_all().build().map_err(Failure::no_runtime)?;
    let outcome = begin(cli, env, ui, &runtime)?;
    let end = runtime.block_on(listen(outcome, ui));
    // Do not wait for pending blocking work, such as a DNS lookup that hangs.
    runtime.shutdown_background();
    end
}

fn begin(
    cli: Cli,
    env: Environment,
    ui: &Ui,
    runtime: &Runtime,
) -> Result<oneshot::Receiver<Outcome>, Failure> {
    let (done, outcome) = oneshot::channel();
    let (handle, ui) = (runtime.handle().clone(), ui.clone());
    let work = move || {
        // The receiver is dropped only when the process is exiting.
        let _ = done.send(handle.block_on(crate::commands::run(cli, &env, &ui)));
    };
    let thread = thread::Builder::new().name("command".to_owned()).stack_size(STACK);
    thread.spawn(work).map_err(Failure::no_runtime)?;
    Ok(outcome)
}

/// Waits for the command to complete. On an interruption it prints the resume hint and terminates the process by the
/// same signal, so that the shell sees the interruption.
async fn listen(mut outcome: oneshot::Receiver<Outcome>, ui: &Ui) -> Outcome {
    let mut interrupts = signal(SignalKind::interrupt()).map_err(Failure::no_runtime)?;
    let mut terminations = signal(SignalKind::terminate()).map_err(Failure::no_runtime)?;
    loop {
        let signal = tokio::select! {
            ended = &mut outcome => return ended.unwrap_or_else(|_| Err(Failure::broken())),
            _ = interrupts.recv() => SIGINT,
            _ = terminations.recv() => SIGTERM,
        };
        if let Some(_quiet) = ui.interrupted() {
            tokio::select! {
                () = changes_end() => {}
                // A second Ctrl-C exits immediately.
                _ = interrupts.recv() => {}
            }
            // This call does not return.
            let _ = emulate_default_handler(signal);
        }
    }
}
