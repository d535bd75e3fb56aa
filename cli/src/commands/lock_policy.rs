//! The table of the commands that take the operation lock. It lists every command, so that a new one needs a decision.

use forest_core::signed_document::OperationRecord;

use super::Command;
use super::backup::BackupCommand;
use super::nested::{AuthCommand, NodeCommand, StreamCommand};
use super::operator::{ForestOperatorCommand, OperatorCommand};
use super::queue::QueueCommand;

use crate::share::operation_lock::LockPolicy;
use crate::share::operation_lock::LockPolicy::{AtStart, Emergency, Essential, Never, OnDemand, TakeOver};

impl Command {
    /// Returns when this command takes the lock of its forest.
    pub(crate) fn lock_policy(&self) -> LockPolicy {
        let unless = |is_read_only: bool, name| if is_read_only { Never } else { AtStart(name) };
        let essential_unless = |is_read_only: bool, name| if is_read_only { Never } else { Essential(name) };
        match self {
            // A new forest is locked once its name and its plan are settled. That also applies to `apply`.
            Self::Plant(args) if args.dry_run => Never,
            Self::Plant(_) => OnDemand("plant"),
            // Without --nodes, the command usually just reports the load.
            Self::Grow(args) if args.nodes.is_none() && !args.dry_run => OnDemand("grow"),
            Self::Auth(AuthCommand::Revoke(args)) if args.safety.dry_run => Never,
            // It takes the lock over, after it has closed the routes.
            Self::Auth(AuthCommand::Revoke(_)) => TakeOver(OperationRecord::REVOKE_COMMAND),
            Self::Apply(args) => unless(args.dry_run || args.check, "apply"),
            Self::Grow(args) => unless(args.dry_run, "grow"),
            Self::Stream(StreamCommand::Rebalance(args)) => unless(args.dry_run, "stream rebalance"),
            // Two of them at once would publish a job twice.
            Self::Stream(StreamCommand::Replay(args)) => unless(args.dry_run, "stream replay"),
            Self::Node(NodeCommand::Repair(args)) => {
                essential_unless(args.options.safety.dry_run, "node repair")
            }
            Self::Shrink(args) => essential_unless(args.safety.dry_run, "shrink"),
            Self::Node(NodeCommand::Restart(args)) => essential_unless(args.safety.dry_run, "node restart"),
            Self::Node(NodeCommand::Stop(args)) => unless(args.safety.dry_run, "node stop"),
            Self::Node(NodeCommand::Start(args)) => essential_unless(args.safety.dry_run, "node start"),
            Self::Node(NodeCommand::Replace(args)) => {
                essential_unless(args.options.safety.dry_run, "node replace")
            }
            Self::Rollback(args) => essential_unless(args.dry_run, "rollback"),
            Self::Upgrade(args) => essential_unless(args.safety.dry_run, "upgrade"),
            Self::Auth(AuthCommand::Rotate(args)) => unless(args.dry_run, "auth rotate"),
            Self::Env(args) => unless(args.only_lists() || args.dry_run, "env"),
            Self::Stream(StreamCommand::Verify(args)) => {
                essential_unless(!args.repair || args.dry_run, "stream verify --repair")
            }
            // Two of them at once would deliver a webhook twice.
            Self::Queue(command) => unless(!matches!(command, QueueCommand::Replay(_)), "queue replay"),
            Self::User(command) => unless(command.is_read_only(), "user"),
            Self::Auth(AuthCommand::Operator(args)) => match &args.command {
                OperatorCommand::Forest(command) if !args.dry_run => match command {
                    ForestOperatorCommand::Remove { .. } | ForestOperatorCommand::Recover { .. } => {
                        Emergency("auth operator")
                    }
                    ForestOperatorCommand::Add { .. } | ForestOperatorCommand::Sign { .. } => {
                        AtStart("auth operator")
                    }
                    ForestOperatorCommand::List { .. } | ForestOperatorCommand::Trust { .. } => Never,
                },
                _ => Never,
            },
            Self::Backup(BackupCommand::Restore(args)) => essential_unless(args.dry_run, "backup restore"),
            Self::Node(NodeCommand::Promote(args)) => unless(args.safety.dry_run, "node promote"),
            Self::Teardown(args) if args.force && !args.dry_run => Emergency("teardown --force"),
            Self::Teardown(args) => essential_unless(args.dry_run, "teardown"),
            Self::Backup(_)
            | Self::List
            | Self::Export(_)
            | Self::Status(_)
            | Self::Stream(StreamCommand::List(_) | StreamCommand::Read(_))
            | Self::Doctor(_)
            | Self::Events(_)
            | Self::Notify(_)
            | Self::Open(_)
            | Self::Logs(_)
            | Self::Ssh(_)
            | Self::Connect(_)
            | Self::Config(_)
            | Self::Version => Never,
        }
    }
}
