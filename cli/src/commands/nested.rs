//! `morpheus stream`, `node`, `auth` and `config`, which only group related commands.

use clap::Subcommand;
use futures::FutureExt as _;

use super::{
    check, completions, config, init, operator, promote, read, rebalance, repair, replace, replay, restart,
    revoke, rotate, schema, start, stop, streams, verify,
};
use crate::machines::checks::check_setup;
use crate::machines::context::CliCommandContext;
use crate::machines::context::ForestAccess::{Manage, Observe};
use crate::ui::CommandResult;

/// The subcommands of `morpheus stream`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus stream list grove
  morpheus stream verify grove --repair")]
pub enum StreamCommand {
    /// List the streams and consumers of a forest, and the state of their replicas
    List(streams::ListStreamsArgs),
    /// Print the last messages of a stream, or the keys and values of a bucket
    Read(read::ReadStreamArgs),
    /// Make a work queue deliver its failed jobs again
    Replay(replay::ReplayJobsArgs),
    /// Compare the contents of each stream's replicas, and optionally repair them
    Verify(verify::VerifyStreamsArgs),
    /// Even out the stream replicas and the leaders among the nodes of a forest
    Rebalance(rebalance::RebalanceForestArgs),
}

impl StreamCommand {
    pub(super) async fn run(self, cx: &CliCommandContext<'_>) -> CommandResult {
        match self {
            Self::List(args) => cx.with_forest(&args.forest, Observe, |forest| args.run(forest, cx)).await,
            Self::Read(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
            Self::Replay(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
            Self::Verify(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
            Self::Rebalance(args) => {
                cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await
            }
        }
    }
}

/// The subcommands of `morpheus node`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus node repair grove
  morpheus node replace grove grove-node-2")]
pub enum NodeCommand {
    /// Start a local forest after `morpheus node stop` or a reboot
    Start(start::StartForestArgs),
    /// Stop a local forest, and keep its data on disk
    Stop(stop::StopForestArgs),
    /// Restart the engines of a forest or reboot its machines, one node at a time and without losing data
    Restart(restart::RestartEnginesArgs),
    /// Restart stopped agents, recreate missing machines and clean up leftovers
    Repair(repair::RepairForestArgs),
    /// Replace a running or dead node: add a new node, move or rebuild the replicas, then remove the old node
    Replace(replace::ReplaceNodeArgs),
    /// Switch NimsForest over to a standby node
    Promote(promote::PromoteStandbyNodeArgs),
}

impl NodeCommand {
    pub(super) async fn run(self, cx: &CliCommandContext<'_>) -> CommandResult {
        match self {
            Self::Start(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
            Self::Stop(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
            Self::Restart(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
            Self::Repair(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
            Self::Replace(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
            Self::Promote(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        }
    }
}

/// The subcommands of `morpheus auth`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus auth operator list grove
  morpheus auth revoke grove grove-node-2")]
pub enum AuthCommand {
    /// Manage the operator keys, which sign a forest's members and settings, and unseal its secrets
    Operator(operator::OperatorArgs),
    /// Lock a compromised node out: revoke its key, close its routes and remove it
    Revoke(revoke::RevokeNodeArgs),
    /// Rotate the root CA of a forest, or the share accounts of its nodes
    Rotate(rotate::RotateSecretsArgs),
}

impl AuthCommand {
    pub(super) async fn run(self, cx: &CliCommandContext<'_>) -> CommandResult {
        match self {
            Self::Operator(args) => operator::run(&args, cx).boxed_local().await,
            Self::Revoke(args) => revoke::run(&args, cx).boxed_local().await,
            Self::Rotate(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        }
    }
}

/// The subcommands of `morpheus config`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus config init cloud
  morpheus config set machine.provider hetzner")]
pub enum ConfigCommand {
    /// Write a configuration template, or set up Hetzner Cloud from an API token
    Init(init::InitConfigArgs),
    /// Check this machine's setup for remote forests, and suggest fixes
    Check(check::CheckSetupArgs),
    #[command(flatten)]
    File(config::ConfigFileCommand),
    /// List the JSON schemas of morpheus and forest-agent, or print one
    Schema(schema::SchemaArgs),
    /// Print a shell script that completes commands, forest names and node names
    Completions(completions::CompletionsArgs),
}

impl ConfigCommand {
    pub(super) async fn run(self, cx: &CliCommandContext<'_>) -> CommandResult {
        match self {
            Self::Init(args) => init::run(&args, cx).boxed_local().await,
            Self::Check(args) => check_setup(args.part, args.fix, cx).await,
            Self::File(command) => config::run(&command, cx.config_path, cx.env),
            Self::Schema(args) => schema::run(&args),
            Self::Completions(args) => Ok(completions::run(&args)),
        }
    }
}
