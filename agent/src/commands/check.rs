//! `forest-agent check`: checks every step of `run` without applying any. Changes nothing.

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use comfy_table::{Cell, Color};
use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::sanitize;
use forest_core::health::{HealthCheckName, HealthReport, ReconcileStepName, ReportedHealthCheckResult};
use forest_core::output::{CheckOutput, DryRunStepName, DryRunStepOutcome, DryRunStepPrediction};
use forest_host::supervisor::ChildCommand;

use super::output::{print_json, print_sanitized, should_use_colour, styled_table};
use super::{CommandResult, ProcessEnv, block_on, daemon_report, preflight};
use crate::application_ports::ApplicationPorts;
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::node::{ObservedNodeState, ObservedRegistry};
use crate::reconciler::steps::{self, ErasedReconcileStep, ReconcileStepSyncStatus};
use crate::servers::engine::downgrade_guard::StoreDowngradeGuard;
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::servers::engine::nats_config::{NatsServerConfigInputs, NatsServerRole, StoreOptionsSource};
use crate::servers::engine::server_options::NodeServerOptions;
use crate::servers::engine::version::BinaryVersionCache;
use crate::servers::engine::{EngineProperties, config_files, nats_server};
use crate::share::{self, RegistryCache};

/// Returns the prediction for the step `name`, given the result of its check.
fn prediction(
    name: impl Into<DryRunStepName>,
    result: Result<ReconcileStepSyncStatus, Fault>,
) -> DryRunStepPrediction {
    let (status, detail, reason) = match result {
        Ok(ReconcileStepSyncStatus::InSync(detail)) => (DryRunStepOutcome::Ok, detail, None),
        Ok(ReconcileStepSyncStatus::Drifted(fault)) => {
            (DryRunStepOutcome::WouldChange, fault.message, Some(fault.reason))
        }
        Err(fault) => (DryRunStepOutcome::WouldFail, fault.to_reported().to_string(), Some(fault.reason)),
    };
    DryRunStepPrediction { name: name.into(), status, detail, reason: reason.map(Into::into) }
}

/// Downgrades a predicted failure to "would change" if an earlier pending reconcile step would provide what is missing.
fn account_for_pending_steps(
    step: DryRunStepPrediction,
    earlier: &[DryRunStepPrediction],
) -> DryRunStepPrediction {
    let pending = earlier
        .iter()
        .find(|line| line.status == DryRunStepOutcome::WouldChange && line.reason == step.reason);
    match pending {
        Some(line) if step.reason.is_some() && step.status == DryRunStepOutcome::WouldFail => {
            let detail = format!("this step can be checked only after step `{}` is applied", line.name);
            DryRunStepPrediction { status: DryRunStepOutcome::WouldChange, detail, reason: None, ..step }
        }
        _ => step,
    }
}

/// Turns "would change" into a failure if the running agent has already tried the reconcile step and its health check
/// reports an error. A dry run cannot detect, for example, that a server rejects the password.
fn account_for_agent_report(
    step: DryRunStepPrediction,
    agent_check: Option<&ReportedHealthCheckResult>,
) -> DryRunStepPrediction {
    let failing_check = agent_check.filter(|check| {
        let is_inconclusive = check.has_reason(Reason::Starting) || check.has_reason(Reason::Stale);
        check.status != HealthStatus::Pass && !is_inconclusive && step.reason != check.reason
    });
    match failing_check {
        Some(check) if step.status == DryRunStepOutcome::WouldChange => DryRunStepPrediction {
            name: step.name,
            status: DryRunStepOutcome::WouldFail,
            detail: format!("the running agent reports: {}", check.output),
            reason: check.reason.clone(),
        },
        _ => step,
    }
}

/// Returns whether an engine health check reports a problem with the engine's binary.
fn is_binary_problem(check: &ReportedHealthCheckResult) -> bool {
    let reasons = [Reason::DownloadFailed, Reason::DownloadSha256, Reason::EngineNotExecutable];
    reasons.iter().any(|reason| check.has_reason(*reason))
}

pub(super) fn run(
    settings: &Arc<AgentSettings>,
    common: &CommonArgs,
    environment: &ProcessEnv,
) -> CommandResult {
    let lines = block_on(predict_steps(settings, common, environment))?;
    let worst = lines.iter().map(|line| line.status).max().unwrap_or(DryRunStepOutcome::Ok);
    if common.json {
        print_json(&CheckOutput { status: worst, steps: lines });
    } else {
        print_sanitized(&render(&lines, should_use_colour(environment)));
    }
    Ok(if worst == DryRunStepOutcome::WouldFail { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

async fn predict_steps(
    settings: &Arc<AgentSettings>,
    common: &CommonArgs,
    environment: &ProcessEnv,
) -> Vec<DryRunStepPrediction> {
    let cache = RegistryCache::new(settings);
    let versions = BinaryVersionCache::default();
    // Like `run`, fall back to the cached registry if the registry cannot be read.
    let registry =
        cache.registry().map(|registry| Arc::new(ObservedRegistry::new(settings, (*registry).clone(), None)));
    let mut observed = ObservedNodeState::default();
    observed.share.registry = registry;

    let agent_report = daemon_report(settings).await.ok();
    let mut lines = vec![
        prediction(
            DryRunStepName::Config,
            Ok(ReconcileStepSyncStatus::InSync(common.config.display().to_string())),
        ),
        prediction(DryRunStepName::StateDir, preflight::check_agent_dirs(settings)),
    ];

    let deps = environment.step_deps(cache, &versions, ApplicationPorts::default());
    for (name, step) in steps::for_one_shot_check(settings, deps) {
        let line = match (name, &agent_report) {
            (ReconcileStepName::Engine, agent_report) => {
                predict_engine(settings, agent_report.as_ref(), &lines)
                    .await
                    .unwrap_or_else(|fault| prediction(name, Err(fault)))
            }
            (_, Some(report)) if is_left_to_agent(name, settings, report) => prediction(
                name,
                Ok(ReconcileStepSyncStatus::InSync("this step is handled by the running agent".to_owned())),
            ),
            _ => match blocked_prediction(name, &lines) {
                Some(line) => line,
                None => account_for_pending_steps(predict_step(name, &*step, &mut observed).await, &lines),
            },
        };
        lines.push(account_for_agent_report(
            line,
            agent_report.as_ref().and_then(|report| health_check_for_step(name, report)),
        ));
    }
    lines
}

/// Returns whether a step is not checked, because it depends on what only the running agent knows about its servers.
fn is_left_to_agent(name: ReconcileStepName, settings: &AgentSettings, report: &HealthReport) -> bool {
    match name {
        ReconcileStepName::Leave
        | ReconcileStepName::Witness
        | ReconcileStepName::TlsPorts
        | ReconcileStepName::PrivatePort => true,
        ReconcileStepName::Ingress => report.ingress.is_some(),
        // The rules may contain the client port that the engine has picked.
        ReconcileStepName::Firewall if !EngineProperties::of(settings).has_fixed_client_port => {
            report.checks[HealthCheckName::FirewallRules].status == HealthStatus::Pass
        }
        _ => false,
    }
}

/// Returns the predicted outcome of `step` from the dry run's predictions so far.
fn outcome_of_step(step: ReconcileStepName, lines: &[DryRunStepPrediction]) -> DryRunStepOutcome {
    lines.iter().find(|line| line.name == step.into()).map_or(DryRunStepOutcome::Ok, |line| line.status)
}

/// Returns the dry-run prediction for a reconcile step that cannot be checked because one of its dependencies is not in
/// sync, or `None` if it can be checked.
fn blocked_prediction(
    name: ReconcileStepName,
    lines: &[DryRunStepPrediction],
) -> Option<DryRunStepPrediction> {
    let dependency =
        steps::dependencies_of(name).iter().max_by_key(|dependency| outcome_of_step(**dependency, lines))?;
    match outcome_of_step(*dependency, lines) {
        DryRunStepOutcome::Ok => None,
        DryRunStepOutcome::WouldChange => Some(would_change(
            name,
            &format!("this step can be checked only after step `{}` is applied", dependency.as_str()),
        )),
        DryRunStepOutcome::WouldFail => {
            Some(would_fail(name, &format!("blocked because step `{}` would fail", dependency.as_str())))
        }
    }
}

/// Returns the running agent's health check that corresponds to a reconcile step, if there is one.
fn health_check_for_step(
    name: ReconcileStepName,
    report: &HealthReport,
) -> Option<&ReportedHealthCheckResult> {
    let checks = &report.checks;
    match name {
        ReconcileStepName::Share => Some(&checks[HealthCheckName::ShareMounted]),
        ReconcileStepName::Registry => Some(&checks[HealthCheckName::RegistryEntry]),
        ReconcileStepName::Firewall => Some(&checks[HealthCheckName::FirewallRules]),
        ReconcileStepName::Binaries => {
            Some(&checks[HealthCheckName::EngineProcess]).filter(|check| is_binary_problem(check))
        }
        _ => None,
    }
}

async fn predict_step(
    name: ReconcileStepName,
    step: &dyn ErasedReconcileStep,
    observed: &mut ObservedNodeState,
) -> DryRunStepPrediction {
    let outcome = step.check_with(observed).await;
    for update in outcome.updates {
        observed.apply_update(update);
    }
    let is_drifted = matches!(outcome.result, Ok(ReconcileStepSyncStatus::Drifted(_)));
    let result = match outcome.result {
        Ok(step_check) => step.preflight_with(observed, is_drifted).await.map(|()| step_check),
        Err(fault) => Err(fault),
    };
    prediction(name, result)
}

fn would_change(name: ReconcileStepName, detail: &str) -> DryRunStepPrediction {
    DryRunStepPrediction {
        name: name.into(),
        status: DryRunStepOutcome::WouldChange,
        detail: detail.to_owned(),
        reason: None,
    }
}

fn would_fail(name: ReconcileStepName, detail: &str) -> DryRunStepPrediction {
    DryRunStepPrediction { status: DryRunStepOutcome::WouldFail, ..would_change(name, detail) }
}

/// Checks the engine step. Uses the running agent's report if there is one, and otherwise tests whether the engine
/// could start.
async fn predict_engine(
    settings: &AgentSettings,
    agent_report: Option<&HealthReport>,
    lines: &[DryRunStepPrediction],
) -> Result<DryRunStepPrediction, Fault> {
    let name = ReconcileStepName::Engine;
    if let Err(fault) = preflight::check_binary_versions(settings)
        && fault.reason == Reason::EngineUnsupported
    {
        return Err(fault);
    }

    let downgrade_guard = StoreDowngradeGuard::for_engine(settings, &BinaryVersionCache::default());
    // An old binary that a pending download will replace is not a failure.
    let is_binary_in_sync = outcome_of_step(ReconcileStepName::Binaries, lines) == DryRunStepOutcome::Ok;
    if let Err(fault) = downgrade_guard.check_binary(&settings.engine.binary)
        && (fault.reason == Reason::EngineDowngrade
            || (fault.reason == Reason::EngineUnsupported && is_binary_in_sync))
    {
        return Err(fault);
    }

    preflight::check_standby_server(settings)?;
    preflight::check_store(settings)?;

    if let Some(report) = agent_report {
        let process = &report.checks[HealthCheckName::EngineProcess];
        let server = &report.checks[HealthCheckName::NatsServer];
        let worst = if server.status > process.status { server } else { process };
        let status = if worst.status == HealthStatus::Fail {
            DryRunStepOutcome::WouldFail
        } else {
            DryRunStepOutcome::Ok
        };
        let detail = format!("the running agent reports: {}", worst.output);
        return Ok(DryRunStepPrediction { name: name.into(), status, detail, reason: worst.reason.clone() });
    }

    preflight::check_ports(settings)?;
    match outcome_of_step(ReconcileStepName::Binaries, lines) {
        DryRunStepOutcome::WouldFail => {
            return Ok(would_fail(name, "the engine cannot start without its binary"));
        }
        DryRunStepOutcome::WouldChange => {
            return Ok(would_change(name, "the engine would start after its binary is downloaded"));
        }
        DryRunStepOutcome::Ok => {}
    }

    let binary = settings.engine.binary.display();
    let server = match settings.standby_binary() {
        Some(standby) if standby.download.is_some() || !standby.path.exists() => None,
        Some(standby) => Some(standby.path),
        None => Some(settings.engine.binary.clone()),
    };
    if let Some(server) = server {
        validate_server_config(settings, &server).await?;
    }
    Ok(would_change(name, &format!("no agent is running; `forest-agent run` would start {binary}")))
}

/// Validates a generated configuration with the nats-server `binary`, in a temporary directory.
async fn validate_server_config(settings: &AgentSettings, binary: &Path) -> Result<(), Fault> {
    let cached = share::cached_forest_state(settings);
    let (signed, variables) = cached.map(|cached| (cached.server_config, cached.env)).unwrap_or_default();
    let options = NodeServerOptions::resolve(settings, &signed, &variables)?;

    let to_fault = |err: &dyn std::error::Error| Fault::new(Reason::StateDir, format_chain(err));
    let dir = tempfile::tempdir().map_err(|err| to_fault(&err))?;
    let config = NatsServerConfigInputs {
        name: settings.node.as_str(),
        role: NatsServerRole::Engine {
            monitor: settings.listen.monitor,
            accepts_streams: true,
            has_client_gate: false,
        },
        client_listen: settings.listen.client,
        store_dir: dir.path(),
        store_options: StoreOptionsSource::WITHOUT_STREAMS,
        cluster: None,
    };
    let command = ChildCommand::new(binary);
    let config_path = dir.path().join(config_files::CONFIG_FILE_NAME);
    let launch_spec =
        ServerLaunchSpec { command, config_path, config: config.render(), extra_files: Vec::new() };
    launch_spec.write()?;

    nats_server::check_config(&launch_spec.command, &launch_spec.config_path).await?;
    nats_server::check_options(&options, binary).await
}

fn render(lines: &[DryRunStepPrediction], colour: bool) -> String {
    let mut table = styled_table(colour);
    for line in lines {
        let (label, status_colour) = match line.status {
            DryRunStepOutcome::Ok => ("ok", Color::Green),
            DryRunStepOutcome::WouldChange => ("would change", Color::Yellow),
            DryRunStepOutcome::WouldFail => ("WOULD FAIL", Color::Red),
        };
        let reason = line.reason.as_ref().map(|reason| format!("[{reason}] ")).unwrap_or_default();
        table.add_row([
            Cell::new(label).fg(status_colour),
            Cell::new(line.name),
            Cell::new(sanitize::text(&format!("{reason}{}", line.detail))),
        ]);
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dry_run_outcomes_are_ordered_ok_then_would_change_then_would_fail() {
        assert!(DryRunStepOutcome::Ok < DryRunStepOutcome::WouldChange);
        assert!(DryRunStepOutcome::WouldChange < DryRunStepOutcome::WouldFail);
    }

    #[test]
    fn dry_run_predicts_failure_for_a_setup_step_that_the_running_agent_reports_as_failing() {
        let check = |reason: Option<Reason>| ReportedHealthCheckResult {
            since: None,
            cause: None,
            remedy: None,
            status: if reason.is_some() { HealthStatus::Warn } else { HealthStatus::Pass },
            time: String::new(),
            observed_value: serde_json::Value::Null,
            observed_unit: String::new(),
            output: "the server rejected the password".to_owned(),
            reason: reason.map(Into::into),
            peers: None,
            not_current: Vec::new(),
            other_warnings: Vec::new(),
        };
        let drifted = || {
            prediction(
                ReconcileStepName::Share,
                Ok(ReconcileStepSyncStatus::Drifted(Fault::new(Reason::ShareNotMounted, "not mounted"))),
            )
        };
        let line = account_for_agent_report(drifted(), Some(&check(Some(Reason::ShareWrongPassword))));
        assert_eq!(
            (line.status, line.reason),
            (DryRunStepOutcome::WouldFail, Some(Reason::ShareWrongPassword.into()))
        );
        assert_eq!(line.detail, "the running agent reports: the server rejected the password");
        for reason in [None, Some(Reason::ShareNotMounted), Some(Reason::Starting), Some(Reason::Stale)] {
            assert_eq!(
                account_for_agent_report(drifted(), Some(&check(reason))).status,
                DryRunStepOutcome::WouldChange,
                "{reason:?}"
            );
        }
        assert_eq!(account_for_agent_report(drifted(), None).status, DryRunStepOutcome::WouldChange);
        let in_sync =
            prediction(ReconcileStepName::Share, Ok(ReconcileStepSyncStatus::InSync(String::new())));
        assert_eq!(
            account_for_agent_report(in_sync, Some(&check(Some(Reason::ShareDead)))).status,
            DryRunStepOutcome::Ok
        );
    }

    #[test]
    fn dry_run_predicts_no_failure_if_an_earlier_setup_step_would_create_what_is_missing() {
        let drifted = |reason| {
            prediction(
                ReconcileStepName::ClusterRecord,
                Ok(ReconcileStepSyncStatus::Drifted(Fault::new(reason, "not created yet"))),
            )
        };
        let blocked = || {
            prediction(
                ReconcileStepName::Registry,
                Err(Fault::new(Reason::SecretsMissing, "waiting for the secrets")),
            )
        };
        let line = account_for_pending_steps(blocked(), &[drifted(Reason::SecretsMissing)]);
        assert_eq!((line.status, line.reason), (DryRunStepOutcome::WouldChange, None));
        assert_eq!(
            account_for_pending_steps(blocked(), &[drifted(Reason::DataDir)]).status,
            DryRunStepOutcome::WouldFail
        );
        assert_eq!(
            account_for_pending_steps(blocked(), &[blocked()]).status,
            DryRunStepOutcome::WouldFail,
            "no earlier step provides the secrets"
        );
    }

    #[test]
    fn dry_run_output_shows_how_to_fix_a_predicted_failure() {
        let fault = Fault::new(Reason::EngineMissing, "/opt/x does not exist");
        let text = render(&[prediction(ReconcileStepName::Binaries, Err(fault))], false);
        assert!(
            text.contains("WOULD FAIL")
                && text.contains("[engine_missing] /opt/x does not exist; install the binary")
        );
    }
}
