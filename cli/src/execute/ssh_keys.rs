//! Selects the ssh keys of new cloud servers, and updates those of the existing ones.

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::signed_document::ForestLifecycleStatus;
use forest_core::spec::AuthorizedKey;
use futures::future::join_all;

use crate::error::CliError;
use crate::execute::Executor;
use crate::machines::discovery::LocatedForest;
use crate::machines::ssh_keys::SshKeyStore;
use crate::plan::ssh_keys::{describe_keys, retain_trusted};
use crate::plan::summary::ChangeAction;
use crate::plan::task::{SshKeyUpdate, Task};
use crate::plan::{Operation, Plan};
use crate::sanitize;
use crate::ui::Text;
use crate::ui::progress::ProgressReporter;

/// Limits `plan` and its order to the keys that may be installed, and shows their fingerprints.
///
/// # Errors
/// Fails with `ssh_no_key` if a new server would get no key, or if a removal might lock this machine out.
pub(super) async fn select(executor: &mut Executor<'_>, plan: &mut Plan) -> Result<(), CliError> {
    let Some(store) = executor.forest.provider.services.ssh_keys.as_deref() else { return Ok(()) };

    for operation in &mut plan.operations {
        let Operation::Task(Task::UpdateSshKeys(update)) = operation else { continue };
        require_own_key_stays(store, update, &plan.document.spec.hetzner.ssh_keys)?;

        let summary = &mut plan.summary;
        update.added = retain_trusted(&update.added, &trusted_keys(executor, store).await?, summary);
        describe_keys(ChangeAction::Add, &update.added, "root on all servers", summary);
        describe_keys(ChangeAction::Remove, &update.removed, "no more logins", summary);
    }

    if executor.inputs.order.as_ref().is_some_and(|order| order.needs_ssh_keys()) {
        let keys = select_for_new_servers(executor, store, plan).await?;
        describe_keys(ChangeAction::Add, &keys, "root on new servers", &mut plan.summary);
        if let Some(order) = &mut executor.inputs.order {
            order.set_ssh_keys(keys);
        }
    }
    Ok(())
}

/// Returns the keys that the holder of an operator key alone cannot have chosen: those of the provider's project, of the
/// file that is applied, and of this machine.
async fn trusted_keys(
    executor: &Executor<'_>,
    store: &dyn SshKeyStore,
) -> Result<Vec<AuthorizedKey>, CliError> {
    let mut keys = store.project_keys().await?;
    keys.extend_from_slice(&executor.inputs.ssh_keys_of_file);
    keys.extend(store.own_key()?);
    Ok(keys)
}

async fn select_for_new_servers(
    executor: &Executor<'_>,
    store: &dyn SshKeyStore,
    plan: &mut Plan,
) -> Result<Vec<AuthorizedKey>, CliError> {
    let is_planting = plan.document.membership.status == ForestLifecycleStatus::Provisioning;
    let is_first_order = is_planting && executor.forest.nodes.machines.is_empty();
    let listed = &mut plan.document.spec.hetzner.ssh_keys;
    let mut keys = retain_trusted(listed, &trusted_keys(executor, store).await?, &mut plan.summary);

    // In a later order, this machine's key would reach only some of the servers.
    match store.own_key()? {
        Some(own) if is_first_order || keys.is_empty() => {
            own.add_to(listed);
            own.add_to(&mut keys);
        }
        Some(own) if !own.is_in(&keys) => plan.summary.notes.push(format!(
            "the new servers do not get this machine's ssh key {}, because hetzner.ssh_keys lacks it",
            own.fingerprint()
        )),
        None if keys.is_empty() => {
            return Err(CliError::with_remedy(
                Reason::SshNoKey,
                "no SSH public key found for the new servers",
            ));
        }
        _ => {}
    }
    Ok(keys)
}

/// ssh may log in with any key of ssh-agent, so a removal is safe only if a key that this machine is known to have stays.
fn require_own_key_stays(
    store: &dyn SshKeyStore,
    update: &SshKeyUpdate,
    listed: &[AuthorizedKey],
) -> Result<(), CliError> {
    if update.removed.is_empty()
        || store.own_key()?.is_some_and(|own| own.is_in(listed) && !own.is_in(&update.removed))
    {
        return Ok(());
    }

    let message = "removing an ssh key could lock this machine out, because hetzner.ssh_keys lacks its own; nothing \
        was changed";
    let next =
        "use another computer, or name a listed key with `morpheus config set machine.ssh.key_path FILE`";
    Err(CliError::new(Reason::SshNoKey, message).with_next(next))
}

fn require_store<'a>(forest: &LocatedForest<'a>) -> Result<&'a dyn SshKeyStore, CliError> {
    forest.provider.services.ssh_keys.as_deref().ok_or_else(|| {
        let message = format!("morpheus does not manage the ssh keys of forest {}", forest.record.id);
        CliError::new(Reason::NotSupported, message)
    })
}

pub(super) async fn upload(forest: &LocatedForest<'_>, keys: &[AuthorizedKey]) -> Result<(), CliError> {
    require_store(forest)?.upload_keys(keys).await
}

/// Applies `update` to the server of every member, and returns the remarks for the operator.
///
/// # Errors
/// Fails with `ssh_failed` unless every server has the result. One that fails does not hold up the others.
pub(super) async fn update_servers(
    forest: &LocatedForest<'_>,
    update: &SshKeyUpdate,
    progress: &mut ProgressReporter,
) -> Result<Vec<Text>, CliError> {
    let store = require_store(forest)?;
    let hosts = forest.nodes.require_hosts()?;
    // A member without a server gets the keys with its next one.
    let nodes: Vec<&NodeId> = forest.record.members.iter().filter(|node| hosts.contains_key(*node)).collect();
    let results = join_all(nodes.iter().map(|node| update_server(forest, store, node, update))).await;

    let mut failures: Vec<CliError> = Vec::new();
    for (node, result) in nodes.iter().zip(results) {
        match result {
            Ok(()) => progress.finish(node.as_str(), "ssh keys updated"),
            Err(error) => {
                progress.finish(node.as_str(), "ssh keys not updated");
                failures.push(error);
            }
        }
    }

    if !failures.is_empty() {
        let causes: Vec<_> = failures.iter().map(|failure| failure.message.as_str()).collect();
        let message = format!("some servers still have their previous ssh keys:\n  {}", causes.join("\n  "));

        // Neither another attempt nor a new server would add the missing key to the spec.
        if let Some(refusal) = failures.iter().find(|failure| failure.reason == Reason::SshNoKey) {
            return Err(CliError { message, ..refusal.clone() });
        }
        let next = format!("if one is lost, first run `morpheus node replace {} NODE`", forest.record.id);
        return Err(CliError::new(Reason::SshFailed, message).with_next(next));
    }

    // While the project has a key, an operator key is enough to list it for new servers again.
    let mut remarks = Vec::new();
    for name in store.delete_keys(&forest.record, &update.removed).await? {
        let step = format!(
            "delete the ssh key {} in the Hetzner Console, unless other servers need it",
            sanitize::line(&name)
        );
        remarks.push(Text::field("next", step));
    }
    Ok(remarks)
}

async fn update_server(
    forest: &LocatedForest<'_>,
    store: &dyn SshKeyStore,
    node: &NodeId,
    update: &SshKeyUpdate,
) -> Result<(), CliError> {
    let record = &forest.record;
    let current = store.read_file(record, node).await?;
    let desired = current.edited(&update.added, &update.removed);
    if desired == current {
        return Ok(());
    }

    if !update.removed.is_empty() && !store.own_key()?.is_some_and(|own| desired.has(&own)) {
        let message = format!("{node} lacks this machine's key, so a removal could lock it out");
        let next = "list that key, and run `morpheus apply -f FILE --prune`";
        return Err(CliError::new(Reason::SshNoKey, message).with_next(next));
    }

    store.write_file(record, node, &desired).await?;
    if store.read_file(record, node).await? != desired {
        return Err(CliError::new(
            Reason::SshFailed,
            format!("another program has changed authorized_keys on {node}"),
        ));
    }
    Ok(())
}
