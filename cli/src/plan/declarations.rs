//! Plans the changes to the declared streams, consumers and buckets. A node has compared them with the servers.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::binary::EngineKind;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_core::diagnosis::{Remedy, RemedyAction};
use forest_core::rpc::{PendingChanges, PlanDeclarations};
use forest_core::signed_document::{ForestDocument, MemberState};
use forest_core::spec::{ForestSpec, StreamSpec};
use forest_core::streams::declared::{
    DeclarationAction, DeclarationChange, DeclarationPlan, RemovedDeclaration, require_available,
};
use forest_core::streams::{
    DataEffectKind, DataSafetyPlan, NIMSFOREST_STREAMS, PlannedDataEffect, format_name_list,
};

use crate::error::CliError;
use crate::observe::backup::StreamBackups;
use crate::observe::state::ObservedForest;
use crate::plan::summary::{ChangeAction, ChangeTopic};
use crate::plan::task::Task;
use crate::plan::{Operation, Planner, Target, journal};
use crate::record::deployment::{self, SignedBinaries};
use crate::sanitize;

/// How the servers compare with the declarations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeclarationStatus {
    /// There is nothing to apply.
    InSync,
    /// The declarations change, could not be compared, or were being applied by an interrupted command.
    MayDiffer,
}

/// Returns the request that compares the declarations of `document` with the servers.
pub(crate) fn comparison_request(
    document: &ForestDocument,
    removed: &[RemovedDeclaration],
) -> PlanDeclarations {
    PlanDeclarations {
        spec: document.spec.clone().into(),
        removed: removed.to_vec(),
        nodes: remaining_nodes(document),
        pending: PendingChanges::default(),
    }
}

/// Returns the number of members that are not leaving.
pub(crate) fn remaining_nodes(document: &ForestDocument) -> usize {
    document.membership.members.iter().filter(|member| member.state != MemberState::Leaving).count()
}

/// Refuses the streams that would begin to store a retried publish twice. Returns a warning for those that the `stored` spec
/// has already, because they must not hold up other changes.
fn check_duplicate_windows(stored: &ForestSpec, spec: &ForestSpec) -> Result<Option<String>, CliError> {
    const NEXT: &str = "set `duplicate_window`, such as `2m`";

    let [known, all] = [stored, spec].map(|spec| {
        let lacking =
            spec.declared_streams().filter(|stream| StreamSpec::lacks_duplicate_window(&stream.spec.values));
        lacking.map(|stream| stream.key()).collect::<BTreeSet<_>>()
    });
    let describe = |keys: &[String]| {
        format!(
            "{}: with both `subjects` and `sources`, nats-server 2.15 remembers no message IDs by default, and stores a \
             retried publish twice",
            format_name_list(keys)
        )
    };

    let new = Vec::from_iter(all.difference(&known).cloned());
    if !new.is_empty() {
        let message = format!("{}; nothing was changed", describe(&new));
        return Err(CliError::new(Reason::DeclarationRefused, message).with_next(NEXT));
    }
    if all.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!("{}; {NEXT}", describe(&Vec::from_iter(all)))))
}

impl Target {
    /// Makes the servers follow the declarations of the target's spec, and deletes what the `observed` one declared besides.
    /// With `keeps_undeclared`, it deletes only the streams of removed accounts.
    ///
    /// # Errors
    /// Fails with `not_supported` if the forest cannot have these accounts or declarations, and with `declaration_refused`
    /// if a stream would begin to store retries twice or to delete unfinished jobs.
    pub(crate) fn apply_declarations(
        &mut self,
        observed: &ObservedForest,
        keeps_undeclared: bool,
    ) -> Result<(), CliError> {
        let lossy = self.document.spec.protect_unfinished_work(&observed.document.spec);
        if !lossy.is_empty() {
            let message = format!(
                "{}: a queue with `allow_msg_schedules` cannot refuse messages, so its limit would delete unfinished \
                 jobs; nothing was changed",
                format_name_list(&lossy)
            );
            let next = "remove the limit, or accept that with `discard: old`";
            return Err(CliError::new(Reason::DeclarationRefused, message).with_next(next));
        }

        let spec = &self.document.spec;
        let forest = &spec.name;
        let refuse = |problem: String, next: &str| {
            Err(CliError::new(Reason::NotSupported, format!("{problem}; nothing was changed"))
                .with_next(next))
        };

        let is_nimsforest = observed.engine_kind().or(spec.engine.kind) == Some(EngineKind::Nimsforest);
        if spec.account_options().is_some() && (is_nimsforest || observed.uses_global_account) {
            let (cause, remedy) = match is_nimsforest {
                true => (
                    "NimsForest's embedded server has only the global account $G",
                    "use a separate nats-server forest",
                ),
                false => (
                    "its streams are in the global account $G, which loses JetStream as soon as another account exists",
                    "restore a backup into a new forest, which puts them in the default account",
                ),
            };
            let problem = format!(
                "forest {forest} cannot have `accounts`, `limits`, `exports` or `imports`, because {cause}"
            );
            return refuse(problem, &format!("remove these keys, or {remedy}"));
        }

        let mut declared = spec.declared_streams();
        if is_nimsforest
            && let Some(own) = declared.find(|own| NIMSFOREST_STREAMS.contains(&own.stream_name().as_str()))
        {
            let problem = format!("{} cannot be declared, because NimsForest manages that stream", own.key());
            return refuse(problem, "remove the key");
        }

        self.summary.warnings.extend(check_duplicate_windows(&observed.document.spec, spec)?);

        // An interrupted command has already signed a spec without what it was to delete.
        let earlier = journal::resumable(&observed.document).flat_map(|operation| match operation {
            Operation::Task(Task::ApplyDeclarations(removed)) => removed,
            _ => Vec::new(),
        });
        let mut removed = RemovedDeclaration::between(&observed.document.spec, spec, earlier.collect());
        let kept = removed.extract_if(.., |removal| keeps_undeclared && removal.key().is_some());
        for key in kept.filter_map(|removal| removal.key().map(str::to_owned)) {
            self.summary.add(ChangeAction::Change, key, "no longer declared; it stays as it is");
        }

        // A removal that was cancelled has left streams behind.
        for account in self.document.retired_accounts.iter().cloned().map(RemovedDeclaration::Account) {
            if !removed.contains(&account) {
                removed.push(account);
            }
        }
        self.tasks.push(Task::ApplyDeclarations(removed));
        Ok(())
    }

    /// Returns the request whose result the planner needs in [`ObservedForest::declarations`], if any.
    pub(crate) fn declaration_comparison(&self, observed: &ObservedForest) -> Option<PlanDeclarations> {
        let removed = self.tasks.iter().find_map(|task| match task {
            Task::ApplyDeclarations(removed) => Some(removed),
            _ => None,
        })?;
        let has_subject = !removed.is_empty() || self.document.spec.declared_streams().next().is_some();

        let [before, after] = [&observed.document.spec, &self.document.spec]
            .map(|spec| (spec.jetstream, spec.server.0.get("server_tags")));
        let is_new = |node| observed.document.membership.state_of(node) != Some(MemberState::Active);

        let [old_engine, new_engine] = [&observed.document, &self.document].map(|document| {
            let binaries: SignedBinaries = deployment::section(document).unwrap_or_default();
            // NimsForest is rehearsed on the nats-server beside it, if there is one.
            binaries.map(|binaries| binaries.witness.unwrap_or(binaries.engine).sha256)
        });

        // A dry run downloads no release, so it knows only the version.
        let mut running = observed
            .members()
            .into_iter()
            .filter_map(|node| observed.report(&node)?.engine.version.as_ref()?.parse().ok());
        let has_new_version = self
            .document
            .spec
            .engine
            .version
            .is_some_and(|wanted| running.any(|version: NatsVersion| version != wanted));
        let pending = PendingChanges {
            nodes: self.joining.iter().any(is_new) || before != after,
            engine: old_engine != new_engine || has_new_version,
        };

        if !has_subject || self.is_planting() {
            return None;
        }
        Some(PlanDeclarations { pending, ..comparison_request(&self.document, removed) })
    }
}

impl Planner<'_> {
    /// Describes the changes to the declared objects, and returns whether the servers may need any.
    ///
    /// # Errors
    /// If the servers could not be read, it fails unless the plan has other changes, which may be what they need.
    pub(super) fn describe_declarations(
        &mut self,
        removed: &[RemovedDeclaration],
    ) -> Result<DeclarationStatus, CliError> {
        let compared = match &self.observed.declarations {
            Some(Ok(compared)) => Some(compared),
            Some(Err(error)) if self.plan.summary.changes.is_empty() => return Err(error.clone()),
            Some(Err(error)) => {
                self.note(format!("the declared streams are compared only after the other changes: {error}"));
                None
            }
            None => None,
        };

        let known_changes = self.plan.summary.changes.len();
        if let Some(compared) = compared {
            self.describe_comparison(compared, removed);
        }
        self.describe_spec_changes(removed, compared);
        for change in &mut self.plan.summary.changes[known_changes..] {
            if matches!(change.action, ChangeAction::Add | ChangeAction::Remove) {
                change.topic = ChangeTopic::Declaration;
            }
        }
        self.warn_of_pitfalls();

        let has_subject =
            !removed.is_empty() || self.target.document.spec.declared_streams().next().is_some();
        if has_subject && self.target.is_planting() {
            let note = "the first node checks the streams again, before any of them is created";
            self.plan.summary.routine_notes.push(note.to_owned());
        }

        let unavailable =
            compared.map(|compared| require_available(&compared.unavailable)).and_then(Result::err);
        match &unavailable {
            Some(fault) if self.plan.summary.changes.is_empty() => {
                return Err(fault.clone().into());
            }
            Some(fault) => self.note(format!(
                "{}; the command makes the listed changes first, and fails only if that is still so",
                sanitize::line(&fault.message)
            )),
            None => {}
        }

        let is_unknown = has_subject && (compared.is_none() || unavailable.is_some());
        if self.plan.summary.changes.len() > known_changes || self.resumes_declarations() || is_unknown {
            return Ok(DeclarationStatus::MayDiffer);
        }
        Ok(DeclarationStatus::InSync)
    }

    fn describe_comparison(&mut self, compared: &DeclarationPlan, removed: &[RemovedDeclaration]) {
        let DeclarationPlan { changes, warnings, effects, .. } = compared;
        for warning in warnings {
            self.warn(sanitize::line(warning));
        }

        for DeclarationChange { action, key, field, detail } in changes {
            let action = match action {
                DeclarationAction::Create => ChangeAction::Add,
                DeclarationAction::Update => ChangeAction::Change,
                DeclarationAction::Delete => ChangeAction::Remove,
            };
            let subject = field.as_ref().map_or_else(|| key.clone(), |field| format!("{key}.{field}"));
            self.describe(action, sanitize::line(&subject), sanitize::line(detail));
        }

        // The streams of a removed account cannot be kept.
        let can_be_kept = |key: &str| removed.iter().any(|removal| removal.key() == Some(key));
        if changes.iter().any(|change| change.action == DeclarationAction::Delete && can_be_kept(&change.key))
        {
            self.note(
                "with --keep-undeclared, streams and consumers that leave the spec stay on the servers",
            );
        }

        self.guard_backed_up_streams();
        if !effects.is_empty() {
            self.plan.summary.add_stream_effects(effects);
        }
    }

    /// Warns of the pitfalls that the stored spec does not have yet.
    fn warn_of_pitfalls(&mut self) {
        let [known, all] = [&self.observed.document.spec, &self.target.document.spec].map(|spec| {
            let pitfalls = spec
                .declared_streams()
                .flat_map(|stream| stream.pitfalls(spec).map(move |pitfall| (pitfall, stream.key())));
            pitfalls.collect::<BTreeSet<_>>()
        });
        let mut keys_by_pitfall = BTreeMap::<_, Vec<_>>::new();
        for (pitfall, key) in all.difference(&known) {
            keys_by_pitfall.entry(pitfall).or_default().push(key.clone());
        }
        for (pitfall, keys) in keys_by_pitfall {
            self.warn(format!("{}: {pitfall}", format_name_list(&keys)));
        }
    }

    fn resumes_declarations(&self) -> bool {
        self.inherited
            .iter()
            .any(|operation| matches!(operation, Operation::Task(Task::ApplyDeclarations(_))))
    }

    /// Warns of the streams that are created empty although a backup has them. That is a loss for each one that the forest
    /// should have had. A repair is not refused for it, and stops only when it comes to the streams.
    fn guard_backed_up_streams(&mut self) {
        let Self { target, observed, .. } = *self;
        let is_missing = |stream: &&String| {
            !observed.is_for_repair()
                && observed.document.spec.declared_streams().any(|old| old.stream_name() == **stream)
        };
        let backups = match &observed.backups {
            StreamBackups::Known(backups) => backups,
            StreamBackups::Unknown { streams, cause } => {
                return self.guard_unsearched_streams(streams.iter().filter(is_missing), cause);
            }
        };

        let mut by_backup = BTreeMap::<_, Vec<_>>::new();
        for (stream, backup) in backups {
            by_backup.entry(backup.to_string()).or_default().push(stream.clone());
        }
        for (backup, streams) in by_backup {
            let to_loss = |stream: &String| PlannedDataEffect {
                kind: DataEffectKind::Lost,
                stream: stream.clone(),
                consumer: None,
                detail: format!(
                    "it is missing, and is created empty instead of being restored from backup {backup}"
                ),
            };
            let losses: Vec<_> = streams.iter().filter(is_missing).map(to_loss).collect();
            let warning = format!(
                "{} will be created empty, although backup {backup} has a copy",
                format_name_list(&streams)
            );
            let restore =
                Remedy::run(target.document.forest.as_str(), RemedyAction::Restore { backup, streams });
            self.warn(format!("{warning}; to get the messages back, first {}", restore.next));

            if !losses.is_empty() {
                self.plan.summary.add_stream_effects(&DataSafetyPlan::with_effects(losses));
                self.plan.summary.restore_step = Some(restore.next);
            }
        }
    }

    /// Counts the `missing` streams as lost, because `cause` has kept their backups from being searched.
    fn guard_unsearched_streams<'s>(&mut self, missing: impl Iterator<Item = &'s String>, cause: &CliError) {
        let to_loss = |stream: &String| PlannedDataEffect {
            kind: DataEffectKind::Lost,
            stream: stream.clone(),
            consumer: None,
            detail: "it is missing, and is created empty although a backup may have it".to_owned(),
        };
        let losses: Vec<_> = missing.map(to_loss).collect();
        if losses.is_empty() {
            return;
        }

        self.warn(format!("the backups cannot be read: {}", sanitize::line(&cause.message)));
        self.plan.summary.add_stream_effects(&DataSafetyPlan::with_effects(losses));
        self.plan.summary.restore_step = Some("make the backups readable".to_owned());
    }

    /// Describes the declarations that change in the spec, unless the `compared` plan has covered them.
    fn describe_spec_changes(&mut self, removed: &[RemovedDeclaration], compared: Option<&DeclarationPlan>) {
        let Self { target, observed, .. } = *self;
        let is_covered = |key: &str| {
            let mut changes = compared.iter().flat_map(|compared| &compared.changes);
            changes.any(|change| {
                change.key.strip_prefix(key).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
            })
        };
        let stored: BTreeMap<_, _> =
            observed.document.spec.declared_streams().map(|old| (old.key(), old.spec)).collect();

        for declared in target.document.spec.declared_streams() {
            let key = declared.key();
            if stored.get(&key) == Some(&declared.spec) || is_covered(&key) {
                continue;
            }

            let was_compared =
                compared.is_some_and(|compared| !compared.unavailable.contains(&declared.stream_name()));
            let action = if stored.contains_key(&key) { ChangeAction::Change } else { ChangeAction::Add };
            let consumers = Vec::from_iter(declared.spec.consumers.keys().cloned());
            let detail = if was_compared {
                "only in the spec, because the servers match it already".to_owned()
            } else if consumers.is_empty() {
                "as declared".to_owned()
            } else {
                format!("as declared, with the consumers {}", format_name_list(&consumers))
            };
            self.describe(action, key, detail);
        }

        for removal in removed {
            let Some(key) = removal.key() else { continue };
            if is_covered(key) {
                continue;
            }

            if compared.is_some_and(|compared| compared.unavailable.is_empty()) {
                self.describe(ChangeAction::Change, key, "no longer declared, and already gone");
            } else {
                self.describe(ChangeAction::Remove, key, "it is deleted if that loses no data");
            }
        }
    }
}
