//! `forest-agent rpc`: serves one request of [`forest_core::rpc`] with the code of the corresponding subcommand.

use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use forest_core::error::ReportedError;
use forest_core::output::SelfReportOutput;
use forest_core::reason::Reason;
use forest_core::rpc::{self, AgentRequest, AnyAgentRequest, RpcMessage};
use forest_core::signed_document::{SignedDocumentVersion, SignedForestDocument};
use forest_core::streams::sequence_gap::SequenceGap;
use forest_jetstream::sequence_gap::{close_gap, find_gap};

use super::{
    AgentCliCommandError, ProcessEnv, backup, block_on, call_daemon, check_options, check_state, clients,
    connect, declarations, forget, install, leave, notify, output, pin, promote, rebalance, rejoin, remount,
    require_readable_state, restart, streams, uninstall, upgrade, verify,
};
use crate::config::AgentSettings;
use crate::control::{ControlReply, ControlRequest, unexpected_reply_fault};
use crate::data::backup::caller::RpcCaller;
use crate::fault::Fault;
use crate::host::node_key;
use crate::reconciler::steps;

/// Serves the request on the standard input. Its error is sent to the caller, and is not printed as well.
#[inline(never)] // The large futures of the requests must not become part of a stack frame of the daemon.
pub(super) fn run(config: &Path, environment: &ProcessEnv) -> ExitCode {
    output::send_diagnostics_to_rpc_caller();
    let Err(failure) = serve(config, environment) else { return ExitCode::SUCCESS };
    let error = ReportedError { reason: failure.reason.into(), message: format!("{:#}", failure.error) };
    RpcCaller::notify(&RpcMessage::Error(error));
    ExitCode::from(failure.exit_code)
}

fn serve(config: &Path, environment: &ProcessEnv) -> Result<(), AgentCliCommandError> {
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
            Ok(steps::accepted_document(&*settings()?).map(|document| document.file().clone())),
        ),
        Request::ShowKey(request) => {
            reply(request, Ok(node_key::load_or_create(&*settings()?)?.public_key().clone()))
        }
        Request::DeliverDocument(request) => reply(request, deliver_document(&*settings()?, &request.0)),
        Request::OpenShare(request) => {
            let share = steps::BuiltInShare::new(settings()?);
            reply(request, Ok(()))?;
            share
                .serve_operator(io::stdin().lock(), io::stdout())
                .map_err(|err| AgentCliCommandError::new(Reason::Interrupted, err))
        }
        Request::MoveShare(request) => {
            let settings = settings()?;
            steps::BuiltInShare::new(Arc::clone(&settings)).store_move(request)?;
            // The vote counts once it is stored. A daemon that does not respond finds the document by itself.
            let _ = forward(&settings, ControlRequest::Reconcile);
            reply(request, Ok(()))
        }
        Request::ExportSecrets(request) => {
            reply(request, Ok(rpc::ExportedSecrets(steps::export_secrets(&*settings()?, &request.0)?)))
        }
        Request::OpenGate(request) => {
            reply(request, forward(&*settings()?, ControlRequest::OpenGate(request.clone())).map(drop))
        }
        Request::CheckGate(request) => {
            reply(request, forward(&*settings()?, ControlRequest::CheckGate(*request)).map(drop))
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
        Request::CheckOptions(request) => {
            reply(request, check_options::perform(&*settings()?, environment, &request.0))
        }
        Request::Restart(request) => {
            reply(request, restart::perform(&*settings()?, request.0).map(|report| (&report).into()))
        }
        Request::PrepareReboot(request) => reply(request, prepare_reboot(&*settings()?, request.0)),
        Request::Reboot(request) => reply(request, reboot()),
        Request::TestNotifications(request) => reply(request, notify::perform(&*settings()?)),
        Request::Promote(request) => reply(request, promote::perform(&*settings()?, *request)),
        Request::Leave(request) => reply(request, leave::perform(&*settings()?, *request)),
        Request::Forget(request) => reply(request, forget::perform(&settings()?, environment, request)),
        Request::Rejoin(request) => reply(request, rejoin::perform(&*settings()?, request.keep_store)),
        Request::SelfReport(request) => reply(request, self_report(&*settings()?)),
        Request::Rebalance(request) => {
            reply(request, rebalance::perform(&*settings()?, request, &caller.cancel))
        }
        Request::VerifyStreams(request) => reply(request, verify::perform(&*settings()?, request, false)),
        Request::CloseSequenceGap(request) => reply(request, close_sequence_gap(&*settings()?, request)),
        Request::PlanDeclarations(request) => reply(request, declarations::plan(&unchecked()?, request)),
        Request::ApplyDeclarations(request) => reply(request, declarations::apply(&*settings()?, request)),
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
fn reply<R: AgentRequest>(
    _: &R,
    result: Result<R::Output, AgentCliCommandError>,
) -> Result<(), AgentCliCommandError> {
    rpc::write_line(io::stdout(), &RpcMessage::Result(result?))
        .map_err(|err| Fault::new(Reason::Interrupted, format!("failed to send the result: {err}")).into())
}

fn forward(settings: &AgentSettings, request: ControlRequest) -> Result<ControlReply, AgentCliCommandError> {
    Ok(block_on(call_daemon(settings, request))??)
}

fn deliver_document(
    settings: &AgentSettings,
    file: &SignedForestDocument,
) -> Result<SignedDocumentVersion, AgentCliCommandError> {
    let version = steps::deliver_document(settings, file)?;
    match forward(settings, ControlRequest::Reconcile) {
        // A stopped agent reads the document when it starts.
        Err(err) if err.reason != Reason::NoAgent => Err(err),
        _ => Ok(version),
    }
}

fn close_sequence_gap(
    settings: &AgentSettings,
    rpc::CloseSequenceGap { stream, consumers, dry_run }: &rpc::CloseSequenceGap,
) -> Result<Option<SequenceGap>, AgentCliCommandError> {
    Ok(block_on(async {
        let nats = connect(settings, Reason::ConsumerAhead).await?;
        let (verb, result) = if *dry_run {
            ("check", find_gap(&nats, stream, consumers).await)
        } else {
            ("correct", close_gap(&nats, stream, consumers).await)
        };
        result.map_err(|err| {
            Fault::new(Reason::ConsumerAhead, format!("failed to {verb} the consumers of {stream}: {err}"))
        })
    })??)
}

fn prepare_reboot(
    settings: &AgentSettings,
    options: rpc::RestartOptions,
) -> Result<(), AgentCliCommandError> {
    restart::approve(settings, options)?;
    forward(settings, ControlRequest::PrepareReboot(options)).map(drop)
}

fn reboot() -> Result<(), AgentCliCommandError> {
    install::systemctl(&["reboot"]).map_err(|err| AgentCliCommandError::new(Reason::RebootFailed, err))
}

fn self_report(settings: &AgentSettings) -> Result<SelfReportOutput, AgentCliCommandError> {
    match forward(settings, ControlRequest::SelfReport)? {
        ControlReply::SelfReport(report) => Ok(*report),
        _ => Err(unexpected_reply_fault().into()),
    }
}
