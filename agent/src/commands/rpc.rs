//! `forest-agent rpc`: serves one request of [`forest_core::rpc`] in this process, or passes it to the daemon
//! unchanged. Where a subcommand does the same work, both use the same code.

pub(super) mod caller;

use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::rpc::{self, AgentRequest, AnyAgentRequest, RpcMessage};
use forest_core::signed_document::{SignedDocumentVersion, SignedForestDocument};
use forest_core::streams::sequence_gap::SequenceGap;
use forest_jetstream::sequence_gap::{close_gap, find_gap};
use serde::Serialize;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use self::caller::RpcCaller;
use super::{
    AgentCliCommandError, CommandResult, ProcessEnv, backup, block_on, call_daemon, check_options,
    check_state, clients, connect, declarations, forget, install, leave, messages, notify, output, pin,
    queue, remount, require_readable_state, restart, streams, try_block_on, uninstall, upgrade, verify,
};
use crate::config::AgentSettings;
use crate::control::ControlRequest;
use crate::host::node_key;
use crate::share;

/// Serves the request on the standard input. Its error is sent to the caller, and is not printed as well.
#[inline(never)] // The large futures of the requests must not become part of a stack frame of the daemon.
pub(super) fn run(config: &Path, environment: &ProcessEnv) -> ExitCode {
    output::send_diagnostics_to_rpc_caller();
    let Err(failure) = serve(config, environment) else { return ExitCode::SUCCESS };
    RpcCaller::notify(&RpcMessage::Error(failure.reported.clone()));
    ExitCode::from(failure.exit_code)
}

fn serve(config: &Path, environment: &ProcessEnv) -> CommandResult<()> {
    use AnyAgentRequest as Request;

    let (caller, request) = RpcCaller::accept()?;
    let checked = |settings: AgentSettings| {
        require_readable_state(&settings.state_dir)
            .map(|()| Arc::new(environment.complete_settings(settings)))
    };
    // Requests that cannot change the state skip its check, so that a node with unknown state can be diagnosed.
    let unchecked = || AgentSettings::load(config);
    let settings = || checked(unchecked()?);

    match &request {
        Request::OpenGate(_) | Request::CheckGate(_) | Request::Rejoin(_) | Request::SelfReport(_) => {
            relay(&*settings()?, request, &CancellationToken::new())
        }
        Request::Restart(rpc::Restart(options)) | Request::PrepareReboot(rpc::PrepareReboot(options)) => {
            let settings = settings()?;
            restart::approve(&settings, *options)?;
            relay(&settings, request, &CancellationToken::new())
        }
        Request::Promote(_) => relay(&*settings()?, request, &caller.cancel),
        // The moves must not go on after morpheus has gone, because the operation lock is free again.
        Request::Rebalance(_) => relay(&*settings()?, request, &caller.cancel),
        Request::Upgrade(request) => {
            reply(request, upgrade::perform(&*settings()?, config, environment, request).map(drop))
        }
        Request::CheckState(request) => {
            let state_dir = match &request.state_dir {
                Some(state_dir) => state_dir.clone(),
                None => unchecked()?.state_dir,
            };
            reply(request, check_state::perform(&state_dir))
        }
        Request::ListStreams(request) => reply(request, streams::perform(&unchecked()?)),
        Request::ListClients(request) => reply(request, clients::perform(&unchecked()?)),
        Request::ExportDocument(request) => reply(
            request,
            Ok(share::accepted_document(&*settings()?).map(|document| document.file().clone())),
        ),
        Request::ShowKey(request) => {
            reply(request, Ok(node_key::load_or_create(&*settings()?)?.public_key().clone()))
        }
        Request::DeliverDocument(request) => reply(request, deliver_document(&*settings()?, &request.0)),
        Request::OpenShare(request) => {
            let share = share::BuiltInShare::new(settings()?);
            reply(request, Ok(()))?;
            share
                .serve_operator(io::stdin().lock(), io::stdout())
                .map_err(|err| AgentCliCommandError::new(Reason::Interrupted, err))
        }
        Request::MoveShare(request) => {
            let settings = settings()?;
            share::BuiltInShare::new(Arc::clone(&settings)).store_move(request)?;
            // The vote counts once it is stored. A daemon that does not respond finds the document by itself.
            let _ = wake_daemon(&settings);
            reply(request, Ok(()))
        }
        Request::ExportSecrets(request) => {
            reply(request, Ok(rpc::ExportedSecrets(share::export_secrets(&*settings()?, &request.0)?)))
        }
        Request::Install(request) => {
            reply(request, install::perform(&*settings()?, config, environment).map(Into::into))
        }
        Request::Uninstall(request) => {
            let settings = checked(uninstall::load_settings(config, request.delete_data)?)?;
            reply(request, uninstall::perform(&settings, config, environment, request.delete_data))
        }
        Request::Pin(request) => reply(request, pin::perform(&*settings()?, config, &request.0)),
        Request::Remount(request) => reply(request, remount::perform(&*settings()?, config, request)),
        Request::CheckOptions(request) => reply(request, check_options::perform(&*settings()?, &request.0)),
        Request::QueueEvents(request) => reply(request, queue::perform(&*settings()?, request)),
        Request::Reboot(request) => reply(request, reboot()),
        Request::TestNotifications(request) => reply(request, notify::perform(&*settings()?)),
        Request::Leave(request) => reply(request, leave::perform(&*settings()?, *request)),
        Request::Forget(request) => {
            reply(request, forget::perform(&settings()?, environment, request, false).map(drop))
        }
        Request::VerifyStreams(request) => reply(request, verify::perform(&*settings()?, request, false)),
        Request::ReadStream(request) => reply(request, messages::read(&unchecked()?, request)),
        Request::ReplayJobs(request) => reply(request, messages::replay(&*settings()?, request)),
        Request::CloseSequenceGap(request) => reply(request, close_sequence_gap(&*settings()?, request)),
        Request::PlanDeclarations(request) => reply(request, declarations::plan(&unchecked()?, request)),
        Request::ApplyDeclarations(request) => {
            reply(request, declarations::apply(&*settings()?, request, &caller.cancel))
        }
        Request::AwaitDeclaredStreams(request) => {
            reply(request, declarations::await_streams(&unchecked()?, &request.0))
        }
        Request::ExportDeclarations(request) => reply(request, declarations::export(&unchecked()?, request)),
        Request::CheckBucket(request) => reply(request, backup::check_bucket(&unchecked()?, request)),
        Request::BackUp(request) => reply(request, backup::to_target(&*settings()?, request, &caller)),
        Request::BackUpToCaller(request) => {
            reply(request, backup::to_caller(&*settings()?, request, &caller))
        }
        Request::PlanRestore(request) => {
            reply(request, backup::plan_restore(&*settings()?, request, &caller))
        }
        Request::Restore(request) => reply(request, backup::restore(&*settings()?, request, &caller)),
        Request::VerifySnapshots(request) => reply(request, backup::verify_snapshots(request, &caller)),
    }
}

/// Sends a successful result. The request is passed so that the compiler checks the type of its output.
fn reply<R: AgentRequest>(_: &R, result: CommandResult<R::Output>) -> CommandResult<()> {
    send_result(result?)
}

/// Passes `request` to the daemon, and its result to the caller. The daemon's operation stops at `cancel`.
fn relay(
    settings: &AgentSettings,
    request: AnyAgentRequest,
    cancel: &CancellationToken,
) -> CommandResult<()> {
    let call = call_daemon::<Value>(settings, ControlRequest::Rpc(Box::new(request)));
    match block_on(cancel.run_until_cancelled(call))? {
        Some(result) => send_result(result?),
        None => Err(Fault::new(Reason::Interrupted, "the caller has gone").into()),
    }
}

fn send_result(output: impl Serialize) -> CommandResult<()> {
    rpc::write_line(io::stdout(), &RpcMessage::Result(output))
        .map_err(|err| Fault::new(Reason::Interrupted, format!("failed to send the result: {err}")).into())
}

fn wake_daemon(settings: &AgentSettings) -> CommandResult<()> {
    try_block_on(call_daemon(settings, ControlRequest::Reconcile))
}

fn deliver_document(
    settings: &AgentSettings,
    file: &SignedForestDocument,
) -> CommandResult<SignedDocumentVersion> {
    let version = share::deliver_document(settings, file)?;
    match wake_daemon(settings) {
        // A stopped agent reads the document when it starts.
        Err(err) if err.reported.reason.known() != Some(Reason::NoAgent) => Err(err),
        _ => Ok(version),
    }
}

fn close_sequence_gap(
    settings: &AgentSettings,
    rpc::CloseSequenceGap { stream, consumers, dry_run }: &rpc::CloseSequenceGap,
) -> CommandResult<Option<SequenceGap>> {
    try_block_on(async {
        let nats = connect(settings, Reason::ConsumerAhead).await?;
        let (verb, result) = if *dry_run {
            ("check", find_gap(&nats, stream, consumers).await)
        } else {
            ("correct", close_gap(&nats, stream, consumers).await)
        };
        result.map_err(|err| {
            Fault::new(Reason::ConsumerAhead, format!("failed to {verb} the consumers of {stream}: {err}"))
        })
    })
}

fn reboot() -> CommandResult<()> {
    install::systemctl(&["reboot"]).map_err(|err| AgentCliCommandError::new(Reason::RebootFailed, err))
}
