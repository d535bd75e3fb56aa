//! `morpheus operator`: manages the keys that may sign a forest's document.
//!
//! The document lists the operators, but a node trusts only the keys in its own agent.yaml. A change of keys therefore
//! signs the new list first, and then pins it on each node as root. Every subcommand is safe to run again.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Subcommand;
use forest_core::id::{ForestId, NodeId};
use forest_core::output::PinOutput;
use forest_core::reason::Reason;
use forest_core::registry::{Registry, SharedDocument as _};
use forest_core::signed_document::{DocumentRejection, ForestDocument, OperatorKey, OperatorPublicKey};
use forest_core::wait::Poller;
use schemars::JsonSchema;
use serde::Serialize;

use crate::config::operator_key;
use crate::error::CliError;
use crate::forest::deployment;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::launch_options::StoredEngineLaunchOptions;
use crate::forest::provider::NodeAccess;
use crate::forest::record::ForestRegistryRecord;
use crate::provider::{self, CliCommandContext, ExistingForestCommand};
use crate::registry_client::RegistryClient;
use crate::ui::CliCommandResult;

/// Maximum wait for the nodes to accept a new document. It normally takes a second or two.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `morpheus operator`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus operator key
  morpheus operator list grove")]
pub enum OperatorCommand {
    /// Print this machine's public operator key, and create the key if there is none
    #[command(after_help = "Examples:\n  morpheus operator key")]
    Key,
    /// Create the signed document of a forest whose nodes are set up by hand
    ///
    /// The document has new passwords and a new CA. A node switches to them when it pins the key.
    #[command(after_help = "Examples:\n  morpheus operator init grove")]
    Init {
        /// Name of the forest
        forest: ForestId,
    },
    #[command(flatten)]
    Forest(ForestOperatorCommand),
}

/// The subcommands of `morpheus operator` for a forest that exists.
#[derive(Debug, Subcommand)]
pub enum ForestOperatorCommand {
    /// List the operator keys of a forest
    #[command(after_help = "Examples:\n  morpheus operator list grove")]
    List {
        /// Name of the forest
        forest: String,
    },
    /// Let another key sign, and pin it on every node
    #[command(
        after_help = "Examples:\n  morpheus operator add grove ODLVVGABQKYQVN6VJP7NHSLEA45A5YLS6PNKMIZFV4BBU2HXA5IRVH7S"
    )]
    Add {
        /// Name of the forest
        forest: String,
        /// Public key, as `morpheus operator key` prints it on the other operator's machine
        key: OperatorPublicKey,
    },
    /// Remove a key from the forest and from every node
    #[command(
        after_help = "Examples:\n  morpheus operator remove grove ODLVVGABQKYQVN6VJP7NHSLEA45A5YLS6PNKMIZFV4BBU2HXA5IRVH7S"
    )]
    Remove {
        /// Name of the forest
        forest: String,
        /// Public key to remove
        key: OperatorPublicKey,
    },
    /// Make this machine accept the document that another operator signed
    #[command(
        after_help = "Examples:\n  morpheus operator trust grove ODLVVGABQKYQVN6VJP7NHSLEA45A5YLS6PNKMIZFV4BBU2HXA5IRVH7S"
    )]
    Trust {
        /// Name of the forest
        forest: String,
        /// Public key of that operator; get it from the operator, or from `forest-agent pin` on a node
        key: OperatorPublicKey,
    },
    /// Sign and publish the newest valid document again, and discard unsigned changes on the share
    #[command(after_help = "Examples:\n  morpheus operator sign grove")]
    Sign {
        /// Name of the forest
        forest: String,
    },
    /// Replace all operator keys with this machine's key, using root access to the nodes
    #[command(after_help = "Examples:\n  morpheus operator recover grove")]
    Recover {
        /// Name of the forest
        forest: String,
        /// Discard users, variables and most of the spec, and replace the passwords and the CA
        #[arg(long)]
        from_scratch: bool,
    },
}

/// This machine's operator key.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct OperatorKeyOutput {
    /// The public key.
    key: String,
}

/// The operators of a forest.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct OperatorListOutput {
    forest_id: String,
    /// The public keys that may sign the forest's document.
    keys: Vec<String>,
    /// Distinguishes the forest from any other of the same name.
    instance: String,
    /// The version of the signed document.
    counter: u64,
    /// The command that pins these keys, to run as root on each node that was set up by hand.
    pin_command: String,
    /// The cause, if not every node has applied the change.
    error: Option<forest_core::output::ReportedError>,
}

/// Returns this machine's operator key, and tells the operator if it had to be created.
pub(super) async fn ensure_key(cx: &CliCommandContext<'_>) -> Result<OperatorKey, CliError> {
    let (key, created_in) = operator_key::load_or_create(cx.config_path, cx.env).await?;
    if let Some(path) = created_in {
        cx.ui.print_info(&format!("created an operator key in {}; keep a copy of this file", path.display()));
    }
    Ok(key)
}

pub(super) async fn run(
    command: &OperatorCommand,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    match command {
        OperatorCommand::Key => {
            let key = ensure_key(cx).await?.public_key().to_string();
            Ok(CliCommandResult::new(&OperatorKeyOutput { key: key.clone() }, key))
        }
        OperatorCommand::Init { forest } => init(forest, cx).await,
        OperatorCommand::Forest(command) => {
            // Any node can write the forest record, so it counts only if no provider knows the forest.
            match provider::try_run_on_provider_machines(command.forest(), command, cx).await? {
                Some(result) => Ok(result),
                None => provider::run_on_forest(command.forest(), command, cx).await,
            }
        }
    }
}

async fn init(forest: &ForestId, cx: &CliCommandContext<'_>) -> Result<CliCommandResult, CliError> {
    let registry_client = require_registry(cx)?;
    let registry = registry_client.read_or_empty()?;
    if provider::forest_members(&registry, forest).is_some() {
        let message =
            format!("morpheus planted {forest} and has signed it; see `morpheus operator list {forest}`");
        return Err(CliError::new(Reason::NameTaken, message));
    }
    ensure_key(cx).await?;
    registry_client.create_directories(&[])?;
    // Nodes on a share wait for the registry to exist.
    registry_client.update(|current| Ok((*current == Registry::empty()).then(|| current.clone())))?;
    let has_nodes = !registry.entries(forest).is_empty();
    let may_create = |rejection: &DocumentRejection| !has_nodes || *rejection == DocumentRejection::Missing;
    let document = registry_client.ensure_signed(forest, None, may_create)?;
    registry_client.remove_unsigned_changes(forest)?;
    Ok(report(&document, true, None, cx))
}

fn require_registry(cx: &CliCommandContext<'_>) -> Result<RegistryClient, CliError> {
    provider::open_configured_registry(cx)?.ok_or_else(|| {
        let message = "no registry is configured; run `morpheus init`, and set `registry` to the one that the nodes use";
        CliError::new(Reason::ConfigInvalid, message)
    })
}

impl ForestOperatorCommand {
    fn forest(&self) -> &str {
        match self {
            Self::List { forest }
            | Self::Add { forest, .. }
            | Self::Remove { forest, .. }
            | Self::Trust { forest, .. }
            | Self::Sign { forest }
            | Self::Recover { forest, .. } => forest,
        }
    }

    fn changes_keys(&self) -> bool {
        matches!(self, Self::Add { .. } | Self::Remove { .. } | Self::Recover { .. })
    }

    /// Does the part of the command that needs only the share, and returns the resulting document.
    async fn apply(
        &self,
        registry_client: &RegistryClient,
        forest: &ForestId,
        cx: &CliCommandContext<'_>,
    ) -> Result<ForestDocument, CliError> {
        let document = match self {
            Self::List { .. } => return registry_client.read_signed(forest),
            Self::Trust { key, .. } => return registry_client.trust_signed(forest, key),
            Self::Sign { .. } => registry_client.sign_again(forest)?,
            Self::Add { key, .. } => registry_client.update_signed(forest, |document| {
                if !document.operators.contains(key) {
                    document.operators.push(key.clone());
                }
                Ok(())
            })?,
            Self::Remove { key, .. } => {
                // The nodes would reject the document that removes its own signer.
                if operator_key::load(cx.config_path, cx.env)?.is_some_and(|own| own.public_key() == key) {
                    return Err(CliError::usage(format!(
                        "{key} is this machine's own key; run this command on the machine of another operator"
                    )));
                }
                cx.take_over_lock(registry_client, forest).await;
                let mut was_listed = false;
                let document = registry_client.update_signed(forest, |document| {
                    was_listed = document.operators.contains(key);
                    document.operators.retain(|operator| operator != key);
                    Ok(())
                })?;
                // This is not an error, because an interrupted removal must still reach the nodes.
                if !was_listed {
                    cx.ui.print_info(&format!(
                        "note: {key} was not listed as an operator of {forest}, so the list is unchanged"
                    ));
                }
                document
            }
            Self::Recover { from_scratch, .. } => {
                let loss = if *from_scratch {
                    describe_recovery_from_scratch(registry_client.read_signed(forest).ok().as_ref())
                } else {
                    String::new()
                };
                let prompt = format!("this machine's key will replace all operator keys of {forest}{loss}");
                cx.ui.confirm(&prompt, forest.as_str())?;
                ensure_key(cx).await?;
                cx.take_over_lock(registry_client, forest).await;
                registry_client.take_over_signed(forest, *from_scratch)?
            }
        };
        match registry_client.remove_unsigned_changes(forest) {
            Err(err) if !self.changes_keys() => Err(err),
            // Any node can write the cluster record, so it must not keep new keys from being pinned.
            _ => Ok(document),
        }
    }
}

impl ExistingForestCommand for ForestOperatorCommand {
    async fn run<P: NodeAccess>(
        &self,
        provider: &P,
        registry: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let id = &record.id;
        if matches!(self, Self::List { .. } | Self::Trust { .. }) {
            return Ok(report(&self.apply(provider.registry_client(), id, cx).await?, false, None, cx));
        }
        // The registry can add nodes, but it cannot hide any.
        let recorded = provider::forest_members(&registry, id).unwrap_or_default();
        let nodes: BTreeSet<&NodeId> = record.members.iter().chain(&recorded).collect();
        if nodes.is_empty() {
            let message =
                format!("found no nodes of forest {id}; check `morpheus status {id}`; nothing was changed");
            return Err(CliError::new(Reason::AgentUnreachable, message));
        }
        let all_nodes =
            ForestRegistryRecord { members: nodes.iter().copied().cloned().collect(), ..record.clone() };
        let forest = ForestWithNodeAddresses::locate(provider, &registry, all_nodes.clone()).await;
        // The SSH inventory is lost with the document, which must not prevent its replacement.
        let replaces_lost_document = matches!(self, Self::Recover { from_scratch: true, .. })
            && provider.registry_client().read_signed(id).is_err();
        if !replaces_lost_document {
            forest.nodes.hosts.as_ref().map_err(Clone::clone)?;
        }
        match self {
            Self::Recover { from_scratch: true, .. } => {}
            Self::Recover { .. } => forest.check_document_for_recovery(&nodes).await?,
            _ => forest.refresh_signed_document().await?,
        }
        let document = self.apply(provider.registry_client(), id, cx).await?;
        let pinned =
            if self.changes_keys() { pin_on_nodes(&forest, &nodes, &document, cx).await } else { Ok(()) };
        let problem = match pinned {
            // The document may have another CA, so the nodes are located again.
            Ok(()) => wait_until_accepted(
                &ForestWithNodeAddresses::locate(provider, &registry, all_nodes).await,
                nodes,
                &document,
            )
            .await
            .err(),
            Err(problem) => Some(problem),
        };
        let is_member = |node: &str| record.members.iter().any(|member| member.as_str() == node);
        let has_other_nodes = registry.entries(id).iter().any(|entry| !is_member(&entry.id));
        Ok(report(&document, self.changes_keys() && (has_other_nodes || problem.is_some()), problem, cx))
    }

    async fn run_on_unmanaged(
        &self,
        _: &Registry,
        forest: &ForestId,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        Ok(report(&self.apply(&require_registry(cx)?, forest, cx).await?, self.changes_keys(), None, cx))
    }
}

/// Returns the end of the prompt for `recover --from-scratch`: what it discards of `document`, and what it signs again
/// although the thief of a key may have changed it.
fn describe_recovery_from_scratch(document: Option<&ForestDocument>) -> String {
    let Some(document) = document else {
        return "; no document can be verified, so its spec, users, variables, credentials and any store key will be \
                discarded"
            .to_owned();
    };
    let mut text = "; its users, variables and credentials will be discarded, and so will `clients`, `monitoring_from`, \
                    `backup` and `server` in its spec, except for the store key"
        .to_owned();
    // A section that cannot be read is not used by any command either.
    let launch_options: StoredEngineLaunchOptions = deployment::section(document).unwrap_or_default();
    let mut kept = provider::describe_signed_machines(document);
    for file in &launch_options.files {
        kept.push(format!("engine file {} with SHA-256 {}", file.path, file.artifact.sha256));
    }
    if !kept.is_empty() {
        text.push_str("\nthe following will be signed again, so check that all of it is yours:");
    }
    for line in kept {
        text.push_str(&format!("\n  {}", line.escape_debug()));
    }
    text
}

/// Returns the arguments of the agent command that pins the keys of `document`.
fn pin_arguments(document: &ForestDocument) -> Vec<String> {
    let keys = document.operators.iter().map(|key| format!("--key={key}"));
    let version =
        [format!("--instance={}", document.instance), format!("--min-counter={}", document.counter)];
    ["pin".to_owned()].into_iter().chain(keys).chain(version).collect()
}

/// Pins the keys of `document` on `nodes`. A node that fails does not hold up the others.
async fn pin_on_nodes<P: NodeAccess>(
    forest: &ForestWithNodeAddresses<'_, P>,
    nodes: &BTreeSet<&NodeId>,
    document: &ForestDocument,
    cx: &CliCommandContext<'_>,
) -> Result<(), CliError> {
    let arguments = pin_arguments(document);
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let mut progress = cx.ui.progress();
    let mut failures = Vec::new();
    for &node in nodes {
        let result = forest.exec::<PinOutput>(node, &arguments, node, &mut progress).await;
        progress.finish(node.as_str(), if result.is_ok() { "keys pinned" } else { "keys not pinned" });
        failures.extend(result.err().map(|err| err.message));
    }
    if failures.is_empty() {
        return Ok(());
    }
    let message = format!(
        "some nodes still trust their previous operator keys: {}; restore them and run this command again, or run \
         the pin command on them",
        failures.join("; ")
    );
    Err(CliError::new(Reason::AgentUnreachable, message))
}

/// Waits until every node confirms that it follows `document` or a successor.
async fn wait_until_accepted<P: NodeAccess>(
    forest: &ForestWithNodeAddresses<'_, P>,
    mut pending: BTreeSet<&NodeId>,
    document: &ForestDocument,
) -> Result<(), CliError> {
    let poller = Poller::new(ACCEPT_TIMEOUT, POLL_INTERVAL);
    let version = document.version();
    loop {
        pending = forest.unconfirmed_nodes(pending, &version).await;
        if pending.is_empty() {
            return Ok(());
        }
        if !poller.pause().await {
            let names: Vec<String> = pending.iter().map(ToString::to_string).collect();
            let message = format!(
                "these nodes have not confirmed the signed document: {}; run `morpheus doctor {}`",
                names.join(", "),
                document.forest
            );
            return Err(CliError::new(Reason::NotHealthy, message));
        }
    }
}

/// Lists the operators of `document`. `needs_pinning` says whether the operator must pin them on some nodes.
fn report(
    document: &ForestDocument,
    needs_pinning: bool,
    problem: Option<CliError>,
    cx: &CliCommandContext<'_>,
) -> CliCommandResult {
    let arguments = pin_arguments(document);
    let output = OperatorListOutput {
        forest_id: document.forest.to_string(),
        keys: document.pins().to_section().keys,
        instance: document.instance.clone(),
        counter: document.counter,
        pin_command: format!("forest-agent {}", arguments.join(" ")),
        error: problem.as_ref().map(CliError::to_reported),
    };
    // The keys of a local forest can be listed without a valid configuration.
    let own_key =
        operator_key::load(cx.config_path, cx.env).ok().flatten().map(|key| key.public_key().to_string());
    let mark = |key: &String| if own_key.as_ref() == Some(key) { " (this machine)" } else { "" };
    let mut text: String = output.keys.iter().flat_map(|key| ["operator: ", key, mark(key), "\n"]).collect();
    text.push_str(&format!("instance: {}\nversion:  {}", output.instance, output.counter));
    if needs_pinning {
        text.push_str(&format!(
            "\nnext:     run as root on each node that morpheus did not update: {}",
            output.pin_command
        ));
    }
    CliCommandResult::new(&output, text).with_error(problem)
}
