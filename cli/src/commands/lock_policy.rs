//! The table of the commands that take the operation lock. It lists every command, so that a new one needs a decision.

use super::Command;
use super::backup::BackupCommand;
use super::operator::{ForestOperatorCommand, OperatorCommand};

use crate::operation_lock::LockPolicy::{self, AtStart, Emergency, Never, OnDemand, TakeOver};

impl Command {
    /// Returns when this command takes the lock of its forest.
    pub(crate) fn lock_policy(&self) -> LockPolicy {
        let unless = |is_read_only: bool, name| if is_read_only { Never } else { AtStart(name) };
        match self {
            // A new forest is locked once its name and its plan are settled. That also applies to `apply`.
            Self::Plant(args) if args.dry_run => Never,
            Self::Plant(_) => OnDemand("plant"),
            // Without --nodes, the command usually just reports the load.
            Self::Grow(args) if args.nodes.is_none() && !args.dry_run => OnDemand("grow"),
            Self::Revoke(args) if args.safety.dry_run => Never,
            // It takes the lock over, after it has closed the routes.
            Self::Revoke(_) => TakeOver("revoke"),
            Self::Admit(args) => unless(args.dry_run, "admit"),
            Self::Apply(args) => unless(args.dry_run || args.check, "apply"),
            Self::Grow(args) => unless(args.dry_run, "grow"),
            Self::Rebalance(args) => unless(args.dry_run, "rebalance"),
            Self::Repair(args) => unless(args.safety.dry_run, "repair"),
            Self::Shrink(args) => unless(args.safety.dry_run, "shrink"),
            Self::Restart(args) => unless(args.safety.dry_run, "restart"),
            Self::Stop(args) => unless(args.safety.dry_run, "stop"),
            Self::Start(args) => unless(args.safety.dry_run, "start"),
            Self::Replace(args) => unless(args.safety.dry_run, "replace"),
            Self::Upgrade(args) => unless(args.safety.dry_run, "upgrade"),
            Self::RotateSecrets(args) => unless(args.dry_run, "rotate-secrets"),
            Self::Env(args) => unless(args.only_lists() || args.dry_run, "env"),
            Self::Verify(args) => unless(!args.repair || args.dry_run, "verify --repair"),
            Self::User(command) => unless(command.is_read_only(), "user"),
            Self::Operator(args) => match &args.command {
                OperatorCommand::Forest(command) if !args.dry_run => match command {
                    ForestOperatorCommand::Remove { .. } | ForestOperatorCommand::Recover { .. } => {
                        Emergency("operator")
                    }
                    ForestOperatorCommand::Add { .. } | ForestOperatorCommand::Sign { .. } => {
                        AtStart("operator")
                    }
                    ForestOperatorCommand::List { .. } | ForestOperatorCommand::Trust { .. } => Never,
                },
                _ => Never,
            },
            Self::Backup(BackupCommand::Restore(args)) => unless(args.dry_run, "backup restore"),
            Self::Promote(args) => unless(args.dry_run, "promote"),
            Self::Teardown(args) if args.force && !args.dry_run => Emergency("teardown --force"),
            Self::Teardown(args) => unless(args.dry_run, "teardown"),
            Self::Backup(_)
            | Self::List
            | Self::Use(_)
            | Self::Export(_)
            | Self::Status(_)
            | Self::Streams(_)
            | Self::Watch(_)
            | Self::Doctor(_)
            | Self::Events(_)
            | Self::Notify(_)
            | Self::Open(_)
            | Self::Logs(_)
            | Self::Ssh(_)
            | Self::Connect(_)
            | Self::Check(_)
            | Self::Init(_)
            | Self::Config(_)
            | Self::Schema(_)
            | Self::Version
            | Self::Completions(_) => Never,
        }
    }
}
