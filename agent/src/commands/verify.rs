//! `forest-agent verify`: compares the replicas of the forest's streams, and repairs them on request. morpheus runs it on
//! a node, so that the messages stay within the forest.

use std::process::ExitCode;
use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::rpc::VerifyStreams;
use forest_core::streams::selects_nimsforest_stream;
use forest_core::streams::verification::{StreamVerification, VerificationReport};
use forest_jetstream::verify::{VerificationOptions, verify_streams};
use tokio_util::sync::CancellationToken;

use super::output::{print_diagnostic, print_output, render_table};
use super::{CommandResult, cancel_when_input_ends, connect, try_block_on};
use crate::agent_client::{AgentClusterObserver, fetch_identity, local_address};
use crate::cli::{CommonArgs, VerifyArgs};
use crate::config::AgentSettings;
use crate::data::schedule::record_manual_verification;
use crate::servers::engine::EngineProperties;
use crate::share;

pub(super) fn perform(
    settings: &AgentSettings,
    request: &VerifyStreams,
    is_scheduled: bool,
) -> CommandResult<VerificationReport> {
    let cancel = CancellationToken::new();
    if is_scheduled {
        cancel_when_input_ends(cancel.clone())?;
    }

    let options = VerificationOptions {
        streams: &request.streams,
        repair: request.repair,
        accept_data_loss: request.accept_data_loss,
        is_throttled: is_scheduled,
    };
    let observer = Arc::new(AgentClusterObserver(local_address(settings.listen.health)));
    let report = try_block_on(async {
        // A stopped agent is the likeliest reason for a stopped server, so it is reported first.
        fetch_identity(observer.0)
            .await
            .map_err(|err| Fault::new(Reason::AgentUnreachable, err.to_string()))?;
        let nats = connect(settings, Reason::VerificationIncomplete).await?;
        // The servers delete the readers of a cancelled comparison by themselves.
        let result =
            cancel.run_until_cancelled(verify_streams(nats, observer, options, print_diagnostic)).await;
        result.unwrap_or_else(|| Err(Fault::new(Reason::Interrupted, "the verification was cancelled")))
    })?;

    if !is_scheduled
        && request.streams.is_empty()
        && report.problem().is_none()
        && let Err(fault) = record_manual_verification(settings)
    {
        print_diagnostic(&fault.message);
    }
    Ok(report)
}

/// Refuses to replace replicas under a running NimsForest, if morpheus could stop it for that.
fn refuse_if_nimsforest_is_managed(settings: &AgentSettings) -> Result<(), Fault> {
    if !EngineProperties::of(settings).has_standby_server || share::authorized_document(settings).is_none() {
        return Ok(());
    }
    let message = "NimsForest must be stopped while its streams are repaired; nothing was changed";
    let remedy = format!(
        "run `morpheus stream verify {} --repair`, or select other streams with --stream",
        settings.forest
    );
    Err(Fault::new(Reason::DataAtRisk, message).with_remedy(remedy))
}

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, args: &VerifyArgs) -> CommandResult {
    if args.repair && selects_nimsforest_stream(&args.stream) {
        refuse_if_nimsforest_is_managed(settings)?;
    }
    let request = VerifyStreams {
        streams: args.stream.clone(),
        repair: args.repair,
        accept_data_loss: args.accept_data_loss,
    };
    let report = perform(settings, &request, args.scheduled)?;
    let rows = report.streams.iter().map(StreamVerification::table_row);
    print_output(common, &report, || render_table(StreamVerification::TABLE_HEADERS, rows));
    let Some((_, message)) = report.problem() else {
        return Ok(ExitCode::SUCCESS);
    };
    print_diagnostic(&message);
    Ok(ExitCode::FAILURE)
}
