//! Runs the providers' checks of the operator's setup, and reports them in a common format.

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use forest_basics::reason::{HealthStatus, Reason, ReceivedReasonCode};
use forest_core::spec::MachineProviderKind;
use schemars::JsonSchema;
use serde::Serialize;

use super::context::CliCommandContext;
use super::{hetzner, ssh};
use crate::binaries::binary_search::search_binary;
use crate::binaries::elf::CpuArchitecture;
use crate::config::{self, locate_config};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::share::registry_client::{RegistryClient, run_trial_update};
use crate::ui::table::Table;
use crate::ui::{CliCommandResult, pluralize};

/// The area that `morpheus config check` examines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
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
    #[schemars(extend("enum" = ["config", "network", "ssh", "storage"]))]
    part: &'static str,
    name: &'static str,
    status: HealthStatus,
    detail: String,
    reason: Option<ReceivedReasonCode>,
    /// The next step, for people. It is absent if there is no advice.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    next: Option<String>,
}

/// Collector of the results of `morpheus config check`.
pub(super) struct SetupCheckCollector<'a> {
    results: Vec<OperatorSetupCheckResult>,
    pub(super) config_path: Option<&'a Path>,
    pub(super) env: &'a EnvironmentVariables,
}

impl<'a> SetupCheckCollector<'a> {
    /// Creates an empty collector. `config_path` is the configuration file given on the command line.
    pub(super) fn new(config_path: Option<&'a Path>, env: &'a EnvironmentVariables) -> Self {
        Self { results: Vec::new(), config_path, env }
    }

    pub(super) fn record(
        &mut self,
        part: &'static str,
        name: &'static str,
        result: Result<String, CliError>,
    ) {
        let next = result.as_ref().err().and_then(CliError::next_step).map(str::to_owned);
        let (status, detail, reason) = match result {
            Ok(detail) => (HealthStatus::Pass, detail, None),
            Err(err) => (HealthStatus::Fail, err.message, Some(err.reason.into())),
        };
        self.results.push(OperatorSetupCheckResult { part, name, status, detail, reason, next });
    }

    pub(super) fn warn(&mut self, part: &'static str, name: &'static str, detail: String) {
        self.results.push(OperatorSetupCheckResult {
            part,
            name,
            status: HealthStatus::Warn,
            detail,
            reason: None,
            next: None,
        });
    }

    pub(super) fn find_config_file(&self) -> Result<PathBuf, CliError> {
        locate_config(self.config_path, self.env).require_path()
    }

    /// Warns if other users can access the configuration file, because it may contain secrets.
    pub(super) fn check_file_permissions(&mut self, path: &Path) {
        use std::os::unix::fs::PermissionsExt as _;
        let is_exposed = path.metadata().is_ok_and(|meta| meta.permissions().mode() & 0o077 != 0);
        if is_exposed {
            let path = path.display();
            self.warn(
                "config",
                "permissions",
                format!(
                    "{path} is accessible to other users; if it contains a secret, run: chmod 600 {path}"
                ),
            );
        }
    }

    /// Warns if this machine has no forest-agent for Linux. That is no failure, because an existing forest supplies its own.
    pub(super) fn check_agent_binaries(&mut self) {
        let mut found = Vec::new();
        for architecture in [CpuArchitecture::X86, CpuArchitecture::Arm] {
            match search_binary("forest-agent", architecture.name(), self.env) {
                Ok(path) => found.push(format!("{} for {architecture} nodes", path.display())),
                Err(error) => tracing::info!(%error, "found no agent"),
            }
        }

        if found.is_empty() {
            let detail = "this machine has no forest-agent for Linux, so it can operate forests but not plant or \
                          recreate one; run `make install` in a checkout on Linux, and copy its forest-agent next to \
                          morpheus (see docs/guides/install.md)";
            self.warn("config", "forest-agent", detail.to_owned());
        } else {
            self.record("config", "forest-agent", Ok(found.join(", ")));
        }
    }

    /// Runs the steps of a registry update without changing the registry. The share's directory must exist.
    pub(super) fn check_write_access(&mut self, share: &RegistryClient) {
        share.storage.forget_tested_server();
        let result =
            run_trial_update(share.storage.backend()).map(|()| match share.storage.supports_if_match() {
                Some(true) => "the share is writable, and the server detects concurrent changes (If-Match)",
                Some(false) => {
                    "the share is writable; only the lease prevents concurrent updates (no If-Match)"
                }
                None => "the share is writable",
            });
        match result {
            // Not a failure: another writer holds the lease, or left a stale one that is taken over within a minute.
            Err(err) if err.reason == Reason::RegistryLeaseHeld => {
                self.warn("storage", "write access", err.to_string());
            }
            result => self.record("storage", "write access", result.map(str::to_owned)),
        }
    }

    pub(super) fn into_output(mut self) -> CliCommandResult {
        if self.results.is_empty() {
            self.record("config", "providers", Ok("none of those in use needs this check".to_owned()));
        }

        let first_failure = self.results.iter().find(|result| result.status == HealthStatus::Fail);
        let status = self.results.iter().map(|result| result.status).max().unwrap_or(HealthStatus::Pass);
        let problem = first_failure.map(|result| {
            let count = self.results.iter().filter(|result| result.status == HealthStatus::Fail).count();
            let first_name = format!("{} {}", result.part, result.name);
            CliError::new(
                Reason::CheckFailed,
                format!("{} failed; the first failed check is: {first_name}", pluralize(count, "check")),
            )
        });

        let rows = self.results.iter().map(|result| {
            let detail = match &result.next {
                Some(next) => format!("{}; {next}", result.detail),
                None => result.detail.clone(),
            };
            [result.part, result.name, result.status.as_str(), detail.as_str()].map(str::to_owned).to_vec()
        });
        let text =
            Table::new(&["part", "check", "status", ""], rows).with_key_columns(2).with_status("status");
        CliCommandResult::new(&SetupCheckOutput { status, checks: self.results }, text).with_error(problem)
    }
}

/// Checks the operator's setup for the providers that are in use.
pub(crate) async fn check_setup(
    selected_area: Option<SetupCheckArea>,
    fix: bool,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let CliCommandContext { config_path, env, .. } = *cx;
    let mut checks = SetupCheckCollector::new(config_path, env);
    let is_selected = |area| selected_area.is_none_or(|selected_area| selected_area == area);
    let path = locate_config(config_path, env).path;
    let config = path.as_ref().and_then(|path| config::CliConfig::load(path, env).ok());

    if is_selected(SetupCheckArea::Config) {
        if let Some(binary) = config.as_ref().and_then(|config| config.engine.binary_path()) {
            let supported = crate::binaries::upgrade_check::require_supported_file(binary);
            checks.record("config", "engine.binary", supported.map(|()| binary.display().to_string()));
        }
        checks.check_agent_binaries();
    }

    let has_api_token = || {
        env.get("HCLOUD_TOKEN").or(env.get("HETZNER_API_TOKEN")).is_some()
            || config.is_some()
                && path.is_some_and(|path| !matches!(config::load_api_token(&path, env), Ok(None)))
    };
    let provider = config.as_ref().and_then(|config| config.provider);
    let is_cloud = provider.map_or_else(has_api_token, |provider| provider == MachineProviderKind::Hetzner);
    if fix && !(is_cloud && is_selected(SetupCheckArea::Storage)) {
        let message = "--fix applies only to the part `storage` of a configuration for Hetzner Cloud";
        return Err(CliError::usage(message).with_next("omit it"));
    }

    if is_cloud {
        hetzner::check::check_setup(&mut checks, is_selected, fix).await;
    } else {
        ssh::check::check_setup(&mut checks, is_selected, cx);
    }
    if is_selected(SetupCheckArea::Storage) {
        ssh::check::check_built_in_shares(&mut checks, cx);
    }
    Ok(checks.into_output())
}
