//! Signs the target and the progress of a plan, and copies the forest's status to the registry.

use forest_basics::reason::Reason;
use forest_core::signed_document::{
    ForestDocument, ForestLifecycleStatus, MemberState, OperationOutcome, OperationRecord,
};
use forest_core::spec::MachineProviderKind;
use jiff::Timestamp;

use crate::clients::keyring::ClientCredentialStore;
use crate::error::CliError;
use crate::execute::Executor;
use crate::execute::commit::CommitFailure;
use crate::execute::settings::await_accounts;
use crate::plan::summary::PlanSummary;
use crate::plan::task::Task;
use crate::plan::{Operation, Plan, journal, members};
use crate::ui::Text;
use crate::ui::interrupt::InterruptedCommandHint;
use crate::{record, sanitize};

/// Maximum length of an error in the operation record, in characters. Every node keeps reading the document.
const MAX_RECORDED_ERROR_LEN: usize = 500;

/// The place to which a newly signed document is written.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DocumentDestination {
    Share,
    /// Only this machine's copy, so that nothing on the share can hold the command up.
    OwnCopy,
}

impl Executor<'_> {
    /// Signs the plan's document together with the operation record. A plan that only starts nodes needs neither, and
    /// therefore no operator key.
    ///
    /// # Errors
    /// Fails with `busy` if the document has changed since the plan was made, or if this machine may not sign it.
    pub(super) async fn sign_target(&mut self, plan: &Plan) -> Result<(), CliError> {
        let id = &plan.document.forest;
        let mut target = plan.document.clone();
        if self.is_new {
            self.create_document().await?;
            let listed = target.spec.operator_keys();
            target.operators = if listed.is_empty() { self.document.operators.clone() } else { listed };
        } else {
            // The share may have moved since the plan was made.
            target.share.clone_from(&self.document.share);
        }
        target.counter = self.document.counter;

        self.has_record = target != self.document || plan.operations.iter().any(Operation::is_recorded);
        if self.has_record {
            // The confirmation may have taken minutes, and an earlier command may have left its document uncommitted.
            self.share().documents().update_signed(id, |_| Ok(()))?;
            self.commit(self.share().documents().read_last_verified(id)?)
                .await
                .map_err(CommitFailure::before_signing)?;
            self.introduce_accounts(plan).await?;
            target.counter = self.document.counter;
            self.create_user_keys(&mut target)?;
            if !self.has_same_members(&target) {
                members::write_spec(&mut target, &self.forest.nodes.machines);
            }

            let suspends_nimsforest = plan.operations.iter().any(Operation::suspends_nimsforest);
            let record = OperationRecord { suspends_nimsforest, ..self.new_record(&plan.summary)? };
            let mut hint = self.resume_hint(&record);
            // Cancelling any other operation takes nothing back.
            let is_reversible =
                |operation: &Operation| matches!(operation, Operation::Roll(_) | Operation::StartNodes(_));
            if !plan.operations.iter().any(is_reversible) {
                hint.undo_command = None;
            }
            self.cx.ui.progress().set_resume_hint(hint);

            for (earlier, signed) in target.operations.iter_mut().zip(&self.document.operations) {
                if earlier != signed {
                    earlier.updated_at = record.started_at;
                }
            }
            journal::begin(&mut target, record, &plan.operations);
        }

        let signed = self.replace_document(&target)?;
        for name in self.document.user_credentials.keys() {
            if !signed.user_credentials.contains_key(name) {
                ClientCredentialStore::for_forest(id, self.cx.env)?.delete_user(name)?;
            }
        }
        self.document = signed;
        self.publish_status()?;

        if !self.has_record {
            return Ok(());
        }
        if plan.operations.iter().any(Operation::is_recorded) {
            return self.commit_own_copy().await;
        }
        // To a reader, a committed document can look like a rival of the same counter, so a change is never the last
        // document of its command.
        self.sign(|_| ()).await
    }

    /// Gives the servers the plan's new accounts, without anything that could subscribe in them. A server permanently
    /// ignores a subscription that a peer announces in an account that it has not loaded yet (2.12.8 and 2.15.1;
    /// findings/nats-server-forgets-interest-in-an-account-that-it-loads-later.sh).
    ///
    /// This needs no operation record, because an interruption leaves only accounts that no client can use.
    async fn introduce_accounts(&mut self, plan: &Plan) -> Result<(), CliError> {
        let mut added = Vec::from_iter(plan.document.spec.accounts.keys().cloned());
        added.retain(|name| !self.document.spec.accounts.contains_key(name));
        // The servers of a new forest start with all accounts.
        if added.is_empty() || plan.document.membership.status == ForestLifecycleStatus::Provisioning {
            return Ok(());
        }

        let mut next = self.document.clone();
        next.retired_accounts.extend(added);
        self.document = self.replace_document(&next)?;
        self.commit(self.share().documents().read_last_verified(&next.forest)?)
            .await
            .map_err(CommitFailure::before_signing)?;
        await_accounts(self).await?;

        // That wait gives up on a silent agent, whose server may still run without the accounts.
        for node in self.forest.probed_members() {
            if plan.document.membership.state_of(&node) == Some(MemberState::Active) {
                self.forest.member_health(&node).await?;
            }
        }
        Ok(())
    }

    /// Signs `next`, unless another command has signed a document since this one read or signed its own.
    fn replace_document(&self, next: &ForestDocument) -> Result<ForestDocument, CliError> {
        let id = &next.forest;
        self.share().documents().update_signed(id, |document| {
            if document.version() != self.document.version() {
                let message = format!(
                    "another command changed forest {id} while this one was planning; nothing was changed"
                );
                return Err(CliError::new(Reason::Busy, message).with_next("run this command again"));
            }
            document.clone_from(next);
            Ok(())
        })
    }

    /// Signs `edit` and the record of `task`, for a command that responds to an attack. Unlike [`Self::sign_target`], it
    /// needs no registry, and a concurrent change does not make it fail. Repeating it keeps the record, unless another
    /// command has replaced that. The caller commits the result, and [`Self::end_urgent_task`] must follow.
    pub(crate) fn begin_urgent_task(
        &mut self,
        task: &Task,
        summary: &PlanSummary,
        destination: DocumentDestination,
        edit: impl Fn(&mut ForestDocument) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let record = self.new_record(summary)?;
        let change = |document: &mut ForestDocument| {
            edit(document)?;
            if self.has_record && document.operations == self.document.operations {
                document.operations.pop();
            }
            journal::take_over(
                document,
                |operation| matches!(operation, Operation::Task(earlier) if task.supersedes(earlier)),
            );
            journal::begin(document, record.clone(), &[Operation::Task(task.clone())]);
            Ok(())
        };

        self.document = match destination {
            DocumentDestination::Share => {
                self.share().documents().update_signed(&self.document.forest, change)?
            }
            DocumentDestination::OwnCopy => {
                self.share().documents().update_own_copy(&self.document.forest, change)?
            }
        };
        self.has_record = true;

        self.cx
            .ui
            .progress()
            .set_resume_hint(InterruptedCommandHint { undo_command: None, ..self.resume_hint(&record) });
        Ok(())
    }

    /// Records and returns the `result` of the task that [`Self::begin_urgent_task`] has signed.
    pub(crate) async fn end_urgent_task(&mut self, result: Result<(), CliError>) -> Result<(), CliError> {
        if let Err(error) = &result {
            self.record_error(error).await;
            return result;
        }
        self.sign(|document| journal::end_operation(document, OperationOutcome::Finished)).await
    }

    /// Signs and commits a `change` that records progress. It may run repeatedly.
    pub(super) async fn sign(&mut self, change: impl Fn(&mut ForestDocument)) -> Result<(), CliError> {
        self.publish_successor(&change).await?;
        self.commit_own_copy().await
    }

    async fn publish_successor(&mut self, change: &dyn Fn(&mut ForestDocument)) -> Result<(), CliError> {
        // A provider may have signed the keys or the machines of nodes since the last commit.
        self.commit_own_copy().await?;

        let signed = self.share().documents().update_signed(&self.document.forest, |document| {
            // A command that has taken the lock over has appended its own record, which this one must not edit.
            if document.operations != self.document.operations {
                let message = "stopped, because another command has taken the forest over";
                return Err(CliError::new(Reason::Busy, message).or_next("run `morpheus doctor FOREST`"));
            }

            change(document);
            if !self.has_same_members(document) {
                members::write_spec(document, &self.forest.nodes.machines);
            }
            if self.has_record
                && let Some(record) = document.operations.last_mut()
            {
                record.updated_at = Timestamp::now();
            }
            Ok(())
        })?;

        let has_same_status = self.has_same_members(&signed) && signed.deployment == self.document.deployment;
        self.document = signed;
        if has_same_status { Ok(()) } else { self.publish_status() }
    }

    /// Returns whether `other` has the current members and states. Neither the spec nor the status depends on their keys.
    fn has_same_members(&self, other: &ForestDocument) -> bool {
        other.membership.without_keys() == self.document.membership.without_keys()
    }

    /// Adds `error` to this command's record, if the share can still be written. Nothing depends on its commit.
    pub(super) async fn record_error(&mut self, error: &CliError) {
        let add_error = |document: &mut ForestDocument| {
            if let Some(record) = document.operations.last_mut() {
                record.error = Some(format!("{:.MAX_RECORDED_ERROR_LEN$}", sanitize::line(&error.message)));
                record.outcome = record.outcome.and(Some(OperationOutcome::Failed));
            }
        };
        if self.has_record
            && error.reason != Reason::ChangeUncommitted
            && let Err(cause) = self.publish_successor(&add_error).await
        {
            tracing::info!(%cause, "failed to add the error to the operation record");
        }
    }

    /// Returns the ways to proceed if the command of `record` does not finish.
    pub(super) fn resume_hint(&self, record: &OperationRecord) -> InterruptedCommandHint {
        let forest = &self.document.forest;
        let is_billed = self.forest.provider.kind() == Some(MachineProviderKind::Hetzner);
        InterruptedCommandHint {
            notice: format!(
                "the nodes of forest {forest} keep running{}{}",
                if is_billed { " and are billed" } else { "" },
                if record.suspends_nimsforest && self.runs_nimsforest() {
                    ", but NimsForest stays stopped"
                } else {
                    ""
                }
            ),
            resume_command: record.resume_command(forest.as_str()),
            undo_command: Some(match self.forest.record.status {
                // A forest that has been healthy may hold data, so its teardown is never advised.
                ForestLifecycleStatus::Provisioning => format!("morpheus teardown {forest}"),
                _ => format!("morpheus node repair {forest} --cancel"),
            }),
        }
    }

    pub(super) fn publish_status(&mut self) -> Result<(), CliError> {
        self.forest.record = self.forest.record.with_document(&self.document)?;
        let location = self.inputs.order.as_ref().map(|order| order.quote().location.as_str());
        record::publish_status(self.share(), &self.forest.record, &self.document, location)
    }

    /// Locks a new forest and publishes its first document. The forest exists only once the registry names it, so an
    /// interruption before that leaves nothing to resume.
    async fn create_document(&mut self) -> Result<(), CliError> {
        let id = &self.forest.record.id;
        self.cx.lock.acquire(self.share(), id).await?;
        let registry = self.share().read_or_empty()?;
        if registry.forest(id).is_some() {
            let message = format!(
                "another command has planted a forest named {id} in the meantime; nothing was changed"
            );
            let next = format!("check `morpheus status {id}`");
            return Err(CliError::new(Reason::NameTaken, message).with_next(next));
        }

        self.forest.provider.prepare_share(id)?;
        self.document = self
            .share()
            .documents()
            .ensure_signed(id, Some(&self.document.instance), |_| registry.entries(id).is_empty())?;
        self.is_new = false;
        Ok(())
    }

    /// Creates the keys of added users on this machine. A user that was removed earlier gets a new key too, because the
    /// old one may have been stolen.
    fn create_user_keys(&self, target: &mut ForestDocument) -> Result<(), CliError> {
        for (name, (_, user)) in target.spec.users() {
            if user.has_generated_key() && !target.user_credentials.contains_key(name) {
                let keyring = ClientCredentialStore::for_forest(&target.forest, self.cx.env)?;
                // A teardown may have kept this seed for a restore, and no backup holds it.
                if let Some(copy) = keyring.preserve_seed(name)? {
                    self.cx.ui.print_info(Text::note(format!(
                        "user {name} gets a new key; if you recreate the forest from a backup that \
                         needs the earlier one, copy {} to {}",
                        copy.display(),
                        keyring.seed_path(name).display()
                    )));
                }
                target.user_credentials.insert(name.clone(), keyring.generate_credentials(name)?);
            }
        }
        Ok(())
    }

    pub(super) fn new_record(&self, summary: &PlanSummary) -> Result<OperationRecord, CliError> {
        let now = Timestamp::now();
        Ok(OperationRecord {
            command: self.cx.lock.command().to_owned(),
            summary: summary.headline(),
            user: self.cx.lock.user_and_host(),
            operator: self.share().keyring.require_key(&self.document.forest)?.public_key().to_string(),
            instance: self.document.instance.clone(),
            started_at: now,
            updated_at: now,
            accepts_data_loss: self.options.safety.accept_data_loss,
            suspends_nimsforest: false,
            rolling_nodes: Vec::new(),
            restore: None,
            stage: String::new(),
            remaining: Vec::new(),
            error: None,
            outcome: None,
        })
    }
}
