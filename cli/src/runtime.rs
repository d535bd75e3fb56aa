//! Runs a command on its own thread, which may block on a disk or a server for any length of time.
//!
//! Timers, connections and child processes are driven by a runtime worker thread. The main thread listens for Ctrl-C
//! and SIGTERM throughout, stops a command that has lost its operation lock, and releases that lock at the end.

use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::low_level::emulate_default_handler;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::commands::Cli;
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::share::operation_lock::OperationLock;
use crate::ui::interrupt::wait_for_registry_updates;
use crate::ui::{CommandResult, Ui};

/// The stack size of the command thread. It matches a main thread's, because command futures are large.
pub(crate) const COMMAND_STACK_SIZE: usize = 8 << 20;
/// Maximum wait for the share when the operation lock is released. A lock that remains expires.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the morpheus command until it completes or is interrupted, and returns the exit code.
pub fn run(cli: Cli, env: EnvironmentVariables, ui: &Ui) -> ExitCode {
    match run_with_runtime(cli, env, ui) {
        Ok(output) => ui.print_result(&output),
        Err(error) => ui.report_error(&error),
    }
}

fn run_with_runtime(cli: Cli, env: EnvironmentVariables, ui: &Ui) -> CommandResult {
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(CliError::runtime_setup)?;
    let lock = Arc::new(OperationLock::new(cli.command.lock_policy(), &env));
    let (sender, receiver) = oneshot::channel();
    let handle = runtime.handle().clone();
    let command_ui = ui.clone();
    let command_lock = Arc::clone(&lock);
    let task = move || {
        // The receiver is dropped only when the process is exiting.
        let _ = sender.send(handle.block_on(crate::commands::run(cli, &env, &command_ui, &command_lock)));
    };
    let thread = thread::Builder::new().name("command".to_owned()).stack_size(COMMAND_STACK_SIZE);
    thread.spawn(task).map_err(CliError::runtime_setup)?;

    let result = runtime.block_on(wait_for_result_or_signal(receiver, ui, &lock));
    runtime.block_on(prepare_to_exit(&lock));
    // Do not wait for pending blocking work, such as a DNS lookup that hangs.
    runtime.shutdown_background();
    result
}

/// Waits for the command to complete. On an interruption it prints how to resume and terminates the process by the same
/// signal, so that the shell sees the interruption.
async fn wait_for_result_or_signal(
    mut receiver: oneshot::Receiver<CommandResult>,
    ui: &Ui,
    lock: &Arc<OperationLock>,
) -> CommandResult {
    let mut interrupts = signal(SignalKind::interrupt()).map_err(CliError::runtime_setup)?;
    let mut terminations = signal(SignalKind::terminate()).map_err(CliError::runtime_setup)?;
    loop {
        let signal = tokio::select! {
            result = &mut receiver => return result.unwrap_or_else(|_| Err(CliError::panicked())),
            error = lock.lost() => return Err(error),
            _ = interrupts.recv() => SIGINT,
            _ = terminations.recv() => SIGTERM,
        };
        if let Some(_output_guard) = ui.report_interruption() {
            tokio::select! {
                () = prepare_to_exit(lock) => {}
                // A second Ctrl-C exits immediately.
                _ = interrupts.recv() => {}
            }
            // This call does not return.
            let _ = emulate_default_handler(signal);
        }
    }
}

/// Releases the operation lock, without cutting a registry update short.
async fn prepare_to_exit(lock: &Arc<OperationLock>) {
    let is_idle = wait_for_registry_updates().await;
    let lock = Arc::clone(lock);
    let _ =
        tokio::time::timeout(LOCK_RELEASE_TIMEOUT, tokio::task::spawn_blocking(move || lock.release())).await;
    // An interrupted command keeps running until the process exits, and may have begun another update.
    if is_idle {
        wait_for_registry_updates().await;
    }
}
