//! `forest-agent read` and `replay`: print the messages of a stream, and replay the failed jobs of a work queue. morpheus
//! makes the same requests.

use std::process::ExitCode;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::nats::account::{qualify_beside, unqualified};
use forest_core::output::{JobReplayOutput, StreamReadOutput};
use forest_core::rpc::{ReadStream, ReplayJobs};
use forest_core::streams::RIVER;
use forest_jetstream::messages::{failed_jobs, listing};

use super::output::print_output;
use super::{CommandResult, connect, try_block_on};
use crate::cli::{CommonArgs, ReadArgs};
use crate::config::AgentSettings;
use crate::servers::engine::EngineProperties;

pub(super) fn read(settings: &AgentSettings, request: &ReadStream) -> CommandResult<StreamReadOutput> {
    try_block_on(async {
        listing::read_stream(&connect(settings, Reason::NatsUnreachable).await?, request).await
    })
}

pub(super) fn replay(settings: &AgentSettings, request: &ReplayJobs) -> CommandResult<JobReplayOutput> {
    let stream = qualify_beside(&request.stream, unqualified(&request.stream));
    if stream == RIVER && EngineProperties::of(settings).has_standby_server {
        let message = format!("{RIVER} holds NimsForest's events, which the agent delivers itself");
        let remedy = "run `morpheus doctor FOREST`, which says how to replay those that have failed";
        return Err(Fault::new(Reason::NotSupported, message).with_remedy(remedy).into());
    }
    try_block_on(async {
        failed_jobs::replay_failed_jobs(&connect(settings, Reason::NatsUnreachable).await?, request).await
    })
}

pub(super) fn run_read(settings: &AgentSettings, common: &CommonArgs, args: &ReadArgs) -> CommandResult {
    let ReadArgs { stream, subject, from, count, full } = args.clone();
    let output = read(settings, &ReadStream { stream, subject, from, count, full })?;
    print_output(common, &output, || output.describe());
    Ok(ExitCode::SUCCESS)
}

pub(super) fn run_replay(
    settings: &AgentSettings,
    common: &CommonArgs,
    request: &ReplayJobs,
) -> CommandResult {
    let output = replay(settings, request)?;
    print_output(common, &output, || output.describe().join("\n"));
    Ok(ExitCode::SUCCESS)
}
