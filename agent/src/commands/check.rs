//! `forest-agent check`: checks every step of `run` without applying any. Changes nothing.

use std::process::ExitCode;
use std::sync::Arc;

use comfy_table::presets::NOTHING;
use comfy_table::{Cell, Color, Table};
use forest_core::health::{Check, CheckName, HealthReport, Status};
use forest_core::reason::{Reason, ReasonCode};
use serde::Serialize;
use serde_json::json;

use super::output::{is_coloured, print, print_json};
use super::preflight;
use super::{CommandResult, Environment, block_on, status};
use crate::child::Command;
use crate::cli::Common;
use crate::engine::nats_config::{NatsConfig, Role};
use crate::engine::nats_server;
use crate::engine::planned::Planned;
use crate::engine::program::Versions;
use crate::engine::writer::Written;
use crate::fault::{Fault, chain};
use crate::node::{LastRead, Limits, Seen};
use crate::settings::{EngineKind, Settings};
use crate::steps::{self, Kept, Look, Step, StepName};

/// Predicted outcome of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Outlook {
    Ok,
    WouldChange,
    WouldFail,
}

/// One line of the output.
#[derive(Debug, Serialize)]
struct Line {
    name: &'static str,
    status: Outlook,
    detail: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<ReasonCode>,
}

impl Line {
    fn new(name: &'static str, result: Result<Look, Fault>) -> Self {
        match result {
            Ok(Look::Stands(detail)) => Self { name, status: Outlook::Ok, detail, reason: None },
            Ok(Look::Differs(fault)) => {
                let reason = Some(fault.reason.into());
                Self { name, status: Outlook::WouldChange, detail: fault.message, reason }
            }
            Err(fault) => {
                let detail = format!("{}; {}", fault.message, fault.remedy());
                Self { name, status: Outlook::WouldFail, detail, reason: Some(fault.reason.into()) }
            }
        }
    }
}

impl Line {
    /// Downgrades a failure to "would change" if an earlier pending step would provide what is missing.
    fn in_turn(self, before: &[Self]) -> Self {
        let brings = |line: &&Self| line.status == Outlook::WouldChange && line.reason == self.reason;
        match before.iter().find(brings).filter(|_| self.reason.is_some()) {
            Some(line) if self.status == Outlook::WouldFail => {
                let detail = format!("can be checked only after step `{}` is applied", line.name);
                Self { status: Outlook::WouldChange, detail, reason: None, ..self }
            }
            _ => self,
        }
    }

    /// Turns "would change" into a failure if the running agent has already tried the step and its health check reports
    /// an error. A dry run cannot detect, for example, that a server rejects the password.
    fn unless_tried(self, told: Option<&Check>) -> Self {
        let said = told.filter(|check| check.status != Status::Pass).and_then(|check| {
            let waits = check.is(Reason::Starting) || check.is(Reason::Stale);
            (!waits && self.reason != check.reason).then_some(check)
        });
        match said {
            Some(check) if self.status == Outlook::WouldChange => Self {
                name: self.name,
                status: Outlook::WouldFail,
                detail: format!("the running agent reports: {}", check.output),
                reason: check.reason.clone(),
            },
            _ => self,
        }
    }
}

/// Returns the health report of the local agent, if one is running.
async fn running(settings: &Settings) -> Option<HealthReport> {
    status::look(settings).await.ok()
}

/// Returns whether an engine health check reports a problem with the engine's binary.
fn of_binary(check: &Check) -> bool {
    let reasons = [Reason::DownloadFailed, Reason::DownloadSha256, Reason::EngineNotExecutable];
    reasons.iter().any(|reason| check.is(*reason))
}

pub(super) fn run(settings: &Arc<Settings>, common: &Common, environment: &Environment) -> CommandResult {
    let lines = block_on(look(settings, common, environment))?;
    let worst =
        lines.iter().map(|line| line.status).max_by_key(|status| *status as u8).unwrap_or(Outlook::Ok);
    if common.json {
        let value = json!({"status": worst, "steps": lines});
        print_json(&value);
    } else {
        print(&render(&lines, is_coloured(environment)));
    }
    Ok(if worst == Outlook::WouldFail { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

async fn look(settings: &Arc<Settings>, common: &Common, environment: &Environment) -> Vec<Line> {
    let (kept, versions) = (Kept::new(settings), Versions::default());
    // Like `run`, fall back to the cached registry if the registry cannot be read.
    let registry = kept.registry().map(|read| Arc::new(LastRead::new(settings, (*read).clone(), None)));
    let mut seen = Seen { registry, ..Seen::default() };
    let running = running(settings).await;
    let mut lines = vec![
        Line::new("config", Ok(Look::Stands(common.config.display().to_string()))),
        Line::new("state_dir", preflight::own_dirs(settings)),
    ];
    for (name, step) in steps::to_look_at(settings, environment.means(kept, &versions)) {
        let line = match (name, &running) {
            (StepName::Engine, running) => engine(settings, environment, running.as_ref(), &lines).await,
            (StepName::Leave | StepName::TakeOver | StepName::Witness, Some(_)) => {
                Line::new(name.as_str(), Ok(Look::Stands("handled by the running agent".to_owned())))
            }
            _ => match held(name, &lines) {
                Some(line) => line,
                None => ask(name, &*step, &mut seen).await.in_turn(&lines),
            },
        };
        lines.push(line.unless_tried(running.as_ref().and_then(|report| told(name, report))));
    }
    lines
}

/// Returns the predicted outcome of `step` from the lines so far.
fn outlook(step: StepName, lines: &[Line]) -> Outlook {
    lines.iter().find(|line| line.name == step.as_str()).map_or(Outlook::Ok, |line| line.status)
}

/// Returns the line for a step that cannot be checked because one of its dependencies is not in sync, or `None` if it
/// can be checked.
fn held(name: StepName, lines: &[Line]) -> Option<Line> {
    let needed = name.needs().iter().max_by_key(|needed| outlook(**needed, lines) as u8)?;
    match outlook(*needed, lines) {
        Outlook::Ok => None,
        Outlook::WouldChange => Some(waits(name, &format!("can be checked only after step `{}` is applied", needed.as_str()))),
        Outlook::WouldFail => Some(fails(name, &format!("blocked because step `{}` would fail", needed.as_str()))),
    }
}

/// Returns the running agent's health check that corresponds to a step, if there is one.
fn told(name: StepName, report: &HealthReport) -> Option<&Check> {
    let checks = &report.checks;
    match name {
        StepName::Share => Some(&checks[CheckName::ShareMounted]),
        StepName::Registry => Some(&checks[CheckName::RegistryEntry]),
        StepName::Firewall => Some(&checks[CheckName::FirewallRules]),
        StepName::Binaries => Some(&checks[CheckName::EngineProcess]).filter(|check| of_binary(check)),
        _ => None,
    }
}

async fn ask(name: StepName, step: &dyn Step, seen: &mut Seen) -> Line {
    let looked = step.look(seen.clone()).await;
    for fact in looked.facts {
        seen.learn(fact);
    }
    let due = matches!(looked.result, Ok(Look::Differs(_)));
    let result = match looked.result {
        Ok(look) => step.foresee(seen.clone(), due).await.map(|()| look),
        Err(fault) => Err(fault),
    };
    Line::new(name.as_str(), result)
}

fn waits(name: StepName, detail: &str) -> Line {
    Line { name: name.as_str(), status: Outlook::WouldChange, detail: detail.to_owned(), reason: None }
}

fn fails(name: StepName, detail: &str) -> Line {
    Line { name: name.as_str(), status: Outlook::WouldFail, detail: detail.to_owned(), reason: None }
}

/// Checks the engine step. Uses the running agent's report if there is one, and otherwise tests whether the engine
/// could start.
async fn engine(
    settings: &Settings,
    environment: &Environment,
    running: Option<&HealthReport>,
    lines: &[Line],
) -> Line {
    let name = StepName::Engine;
    let written = Written::by_engine(settings, &Versions::default());
    if let Err(fault) = preflight::supported_binaries(settings, environment.path())
        && fault.reason == Reason::EngineUnsupported
    {
        return Line::new(name.as_str(), Err(fault));
    }
    // An old binary that a pending download will replace is not a failure.
    let is_final = outlook(StepName::Binaries, lines) == Outlook::Ok;
    if let Err(fault) = written.admits(&settings.engine.binary)
        && (fault.reason == Reason::EngineDowngrade
            || (fault.reason == Reason::EngineUnsupported && is_final))
    {
        return Line::new(name.as_str(), Err(fault));
    }
    if let Some(report) = running {
        let fatal = [CheckName::EngineProcess, CheckName::NatsServer].map(|name| &report.checks[name]);
        let worst = if fatal[1].status > fatal[0].status { fatal[1] } else { fatal[0] };
        let status = if worst.status == Status::Fail { Outlook::WouldFail } else { Outlook::Ok };
        let detail = format!("the running agent reports: {}", worst.output);
        return Line { name: name.as_str(), status, detail, reason: worst.reason.clone() };
    }
    if let Err(fault) = preflight::ports(settings) {
        return Line::new(name.as_str(), Err(fault));
    }
    match outlook(StepName::Binaries, lines) {
        Outlook::WouldFail => return fails(name, "cannot start without the engine binary"),
        Outlook::WouldChange => return waits(name, "would start after the engine binary is downloaded"),
        Outlook::Ok => {}
    }
    let binary = settings.engine.binary.display();
    if settings.engine.kind == EngineKind::NatsServer
        && let Err(fault) = test_config(settings).await
    {
        return Line::new(name.as_str(), Err(fault));
    }
    waits(name, &format!("no agent is running; `forest-agent run` would start {binary}"))
}

/// Validates a generated configuration with nats-server, in a temporary directory.
async fn test_config(settings: &Settings) -> Result<(), Fault> {
    let failed = |err: &dyn std::error::Error| Fault::new(Reason::StateDir, chain(err));
    let dir = tempfile::tempdir().map_err(|err| failed(&err))?;
    let config = NatsConfig {
        name: settings.node.as_str(),
        role: Role::Engine { monitor: settings.listen.monitor, takes_streams: true, has_door: false },
        client: settings.listen.client,
        store_dir: dir.path(),
        limits: Limits::derive(0, 0),
        cluster: None,
    };
    let (command, file) = (Command::new(&settings.engine.binary), dir.path().join(nats_server::FILE_NAME));
    let planned = Planned { command, file, text: config.render(), beside: Vec::new() };
    planned.write()?;
    nats_server::check_config(&planned.command, &planned.file).await
}

fn render(lines: &[Line], colour: bool) -> String {
    let mut table = Table::new();
    table.load_preset(NOTHING);
    if colour {
        table.enforce_styling();
    } else {
        table.force_no_tty();
    }
    for line in lines {
        let (word, shade) = match line.status {
            Outlook::Ok => ("ok", Color::Green),
            Outlook::WouldChange => ("would change", Color::Yellow),
            Outlook::WouldFail => ("WOULD FAIL", Color::Red),
        };
        let reason = line.reason.as_ref().map(|reason| format!("[{reason}] ")).unwrap_or_default();
        table.add_row([
            Cell::new(word).fg(shade),
            Cell::new(line.name),
            Cell::new(format!("{reason}{}", line.detail)),
        ]);
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_are_ordered_by_severity() {
        assert!((Outlook::Ok as u8) < (Outlook::WouldChange as u8));
        assert!((Outlook::WouldChange as u8) < (Outlook::WouldFail as u8));
    }

    #[test]
    fn step_would_fail_if_the_running_agent_reports_a_failure() {
        let check = |reason: Option<Reason>| Check {
            status: if reason.is_some() { Status::Warn } else { Status::Pass },
            time: String::new(),
            observed_value: serde_json::Value::Null,
            observed_unit: String::new(),
            output: "the server rejected the password".to_owned(),
            reason: reason.map(Into::into),
            peers: None,
            not_current: Vec::new(),
        };
        let due =
            || Line::new("share", Ok(Look::Differs(Fault::new(Reason::ShareNotMounted, "not mounted"))));
        let line = due().unless_tried(Some(&check(Some(Reason::ShareWrongPassword))));
        assert_eq!((line.status, line.reason), (Outlook::WouldFail, Some(Reason::ShareWrongPassword.into())));
        assert_eq!(line.detail, "the running agent reports: the server rejected the password");
        for told in [None, Some(Reason::ShareNotMounted), Some(Reason::Starting), Some(Reason::Stale)] {
            assert_eq!(due().unless_tried(Some(&check(told))).status, Outlook::WouldChange, "{told:?}");
        }
        assert_eq!(due().unless_tried(None).status, Outlook::WouldChange);
        let stands = Line::new("share", Ok(Look::Stands(String::new())));
        assert_eq!(stands.unless_tried(Some(&check(Some(Reason::ShareDead)))).status, Outlook::Ok);
    }

    #[test]
    fn step_does_not_fail_if_an_earlier_step_provides_what_is_missing() {
        let due = |reason| Line::new("secrets", Ok(Look::Differs(Fault::new(reason, "not created yet"))));
        let waits =
            || Line::new("registry", Err(Fault::new(Reason::SecretsMissing, "waiting for the secrets")));
        let line = waits().in_turn(&[due(Reason::SecretsMissing)]);
        assert_eq!((line.status, line.reason), (Outlook::WouldChange, None));
        assert_eq!(waits().in_turn(&[due(Reason::DataDir)]).status, Outlook::WouldFail);
        assert_eq!(waits().in_turn(&[waits()]).status, Outlook::WouldFail, "no earlier step provides the secrets");
    }

    #[test]
    fn failure_line_includes_the_remedy() {
        let fault = Fault::new(Reason::EngineMissing, "/opt/x does not exist");
        let text = render(&[Line::new("binaries", Err(fault))], false);
        assert!(
            text.contains("WOULD FAIL") && text.contains("[engine_missing] /opt/x does not exist; install the binary")
        );
    }
}
