//! The list of checks of the operator's setup.
//!
//! `config check` reports the result of each check. An order of remote machines runs the same list and stops at the
//! first failure, so a dry run and a plant refuse a setup for the reason that `config check` shows. The checks of an
//! order change nothing.

use std::fmt;

use async_trait::async_trait;
use clap::ValueEnum;
use forest_core::health::HealthStatus;
use forest_core::reason::{Reason, ReceivedReasonCode};
use schemars::JsonSchema;
use serde::Serialize;

use self::EffectOnOrder::{Noted, Refused, Skipped};
use self::SetupCheckArea::{Config, Network, Ssh, Storage};
use crate::error::CliError;
use crate::ui::table::render_table;
use crate::ui::{CliCommandResult, pluralize};

/// All checks in the order in which they run, each with its area and name in the output.
const CHECKS: &[(SetupCheck, SetupCheckArea, &str, EffectOnOrder)] = &[
    (SetupCheck::ConfigFile, Config, "file", Skipped),
    (SetupCheck::ConfigPermissions, Config, "permissions", Skipped),
    // An order applies the same rule to the binary that it selects, which may be another.
    (SetupCheck::EngineBinary, Config, "engine.binary", Skipped),
    (SetupCheck::DefaultProvider, Config, "machine.provider", Skipped),
    (SetupCheck::MachineConfig, Config, "machine", Refused),
    (SetupCheck::ShareConfig, Config, "registry", Refused),
    (SetupCheck::Ipv6, Network, "ipv6", Refused),
    (SetupCheck::CloudProject, Network, "hetzner", Refused),
    (SetupCheck::Image, Network, "image", Noted),
    // Cloud servers install themselves, so only later commands need to log in.
    (SetupCheck::SshBinary, Ssh, "binary", Noted),
    (SetupCheck::PublicKey, Ssh, "key", Refused),
    (SetupCheck::PrivateKey, Ssh, "private key", Noted),
    (SetupCheck::UploadedKey, Ssh, "project", Skipped),
    (SetupCheck::EachMachine, Ssh, "machine", Refused),
    (SetupCheck::MachineCompatibility, Ssh, "compatibility", Refused),
    (SetupCheck::AccessSettings, Storage, "access settings", Refused),
    (SetupCheck::Subaccounts, Storage, "subaccounts", Refused),
    (SetupCheck::ShareDirectory, Storage, "directory", Skipped),
    // This check writes scratch files, which a dry run must not do.
    (SetupCheck::WriteAccess, Storage, "write access", Skipped),
    (SetupCheck::Connections, Storage, "connections", Noted),
    (SetupCheck::Registry, Storage, "registry", Skipped),
    (SetupCheck::Backups, Storage, "backups", Skipped),
    (SetupCheck::BuiltInShares, Storage, "built-in share", Skipped),
];

/// One of [`CHECKS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SetupCheck {
    ConfigFile,
    ConfigPermissions,
    EngineBinary,
    DefaultProvider,
    MachineConfig,
    ShareConfig,
    Ipv6,
    CloudProject,
    Image,
    SshBinary,
    PublicKey,
    PrivateKey,
    UploadedKey,
    EachMachine,
    MachineCompatibility,
    AccessSettings,
    Subaccounts,
    ShareDirectory,
    WriteAccess,
    Connections,
    Registry,
    Backups,
    BuiltInShares,
}

impl SetupCheck {
    /// Returns the check whose failure makes this one pointless.
    fn prerequisite(self) -> Self {
        match self {
            Self::Image | Self::UploadedKey => Self::CloudProject,
            Self::WriteAccess | Self::Connections | Self::Registry | Self::Backups => Self::ShareDirectory,
            _ => Self::ConfigFile,
        }
    }
}

/// The effect of a failed check on an order of machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EffectOnOrder {
    /// The order is refused.
    Refused,
    /// The plan gets a note, as it does for every warning.
    Noted,
    /// An order does not run the check. It has already read the configuration and the registry, and does not depend on
    /// other forests.
    Skipped,
}

/// The result of a check that could be completed.
pub(super) enum Finding {
    NotApplicable,
    Pass(String),
    Warn(String),
    /// One result for each machine or forest.
    Each(Vec<Result<String, CliError>>),
}

/// A part of the operator's setup, such as that of one provider.
#[async_trait(?Send)]
pub(super) trait Setup {
    /// Runs `check` if it concerns this part. An error says why the check has failed, and what to do.
    async fn check(&mut self, check: SetupCheck) -> Result<Finding, CliError>;
}

/// Runs the checks for an order of machines, and returns the notes for its plan.
///
/// # Errors
/// Returns the first failure that refuses the order.
pub(super) async fn require(setup: &mut dyn Setup) -> Result<Vec<String>, CliError> {
    let mut notes = Vec::new();
    for &(check, _, _, effect) in CHECKS.iter().filter(|(.., effect)| *effect != Skipped) {
        for result in run(setup, check).await {
            match result {
                Ok((HealthStatus::Pass, _)) => {}
                Ok((_, warning)) => notes.push(warning),
                Err(error) if effect == Noted => notes.push(error.message),
                Err(error) => return Err(error),
            }
        }
    }
    Ok(notes)
}

/// Runs the checks of `area`, or else all of them, and returns the output of `config check`.
pub(super) async fn report(setups: &mut [&mut dyn Setup], area: Option<SetupCheckArea>) -> CliCommandResult {
    let mut results: Vec<OperatorSetupCheckResult> = Vec::new();
    let mut failed = Vec::new();
    for &(check, part, name, _) in CHECKS {
        if area.is_some_and(|area| area != part) || failed.contains(&check.prerequisite()) {
            continue;
        }
        for setup in &mut *setups {
            for result in run(*setup, check).await {
                let reason = result.as_ref().err().map(|error| error.reason.into());
                failed.extend(result.is_err().then_some(check));
                let (status, detail) = result.unwrap_or_else(|error| (HealthStatus::Fail, error.message));
                // One cause, such as a missing token, can fail several checks.
                if results.iter().all(|earlier| earlier.detail != detail) {
                    results.push(OperatorSetupCheckResult { part, name, status, detail, reason });
                }
            }
        }
    }
    render(results)
}

async fn run(setup: &mut dyn Setup, check: SetupCheck) -> Vec<Result<(HealthStatus, String), CliError>> {
    let pass = |detail| (HealthStatus::Pass, detail);
    match setup.check(check).await {
        Ok(Finding::NotApplicable) => Vec::new(),
        Ok(Finding::Pass(detail)) => vec![Ok(pass(detail))],
        Ok(Finding::Warn(detail)) => vec![Ok((HealthStatus::Warn, detail))],
        Ok(Finding::Each(results)) => results.into_iter().map(|result| result.map(pass)).collect(),
        Err(error) => vec![Err(error)],
    }
}

/// The area that `morpheus config check` examines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SetupCheckArea {
    /// The configuration file
    Config,
    /// IPv6 connectivity, the provider's API and the API token
    Network,
    /// The ssh client and the SSH key for new machines
    Ssh,
    /// The share that holds the registry
    Storage,
}

impl fmt::Display for SetupCheckArea {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The results of checking the operator's setup.
#[derive(Debug, Serialize, JsonSchema)]
pub struct SetupCheckOutput {
    /// The worst status of the checks.
    status: HealthStatus,
    #[schemars(length(min = 1))]
    checks: Vec<OperatorSetupCheckResult>,
}

/// Result of one check of the operator's setup by `morpheus config check`.
#[derive(Debug, Serialize, JsonSchema)]
struct OperatorSetupCheckResult {
    part: SetupCheckArea,
    name: &'static str,
    status: HealthStatus,
    detail: String,
    reason: Option<ReceivedReasonCode>,
}

fn render(mut results: Vec<OperatorSetupCheckResult>) -> CliCommandResult {
    if results.is_empty() {
        results.push(OperatorSetupCheckResult {
            part: Config,
            name: "providers",
            status: HealthStatus::Pass,
            detail: "none of those in use needs this check".to_owned(),
            reason: None,
        });
    }
    let first_failure = results.iter().find(|result| result.status == HealthStatus::Fail);
    let status = results.iter().map(|result| result.status).max().unwrap_or(HealthStatus::Pass);
    let problem = first_failure.map(|result| {
        let count = results.iter().filter(|result| result.status == HealthStatus::Fail).count();
        let first_name = format!("{} {}", result.part, result.name);
        CliError::new(
            Reason::CheckFailed,
            format!("{} failed; the first failed check is: {first_name}", pluralize(count, "check")),
        )
    });
    let rows = results.iter().map(|result| {
        vec![
            result.part.to_string(),
            result.name.to_owned(),
            result.status.as_str().to_owned(),
            result.detail.clone(),
        ]
    });
    let text = render_table(&["part", "check", "status", ""], rows);
    CliCommandResult::new(&SetupCheckOutput { status, checks: results }, text).with_error(problem)
}
