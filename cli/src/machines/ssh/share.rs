//! Finds the forests that have a built-in share. No common registry lists them, so this machine knows one because it has
//! planted it, or has found it on the machines of a spec.

mod channel;

use std::path::PathBuf;
use std::sync::Arc;

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::keys::OperatorPublicKey;
use forest_core::rpc::{ShareCopies, ShareOverview, ShareRequest};
use forest_core::signed_document::{OperatorPins, TrustedDocument};
use forest_core::spec::{ForestSpec, MachineSpec};
use forest_shared_file::remote::ShareFailure;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use self::channel::SshShareChannel;
use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;
use crate::machines::context::CliCommandContext;
use crate::machines::ssh::client::SshClient;
use crate::share::registry_client::{RegistryClient, UnavailableShare};
use crate::transport::share_session::ShareSession;
use crate::transport::ssh::RPC_COMMAND_LINE;

/// The directory that has an entry for each known forest, relative to the state directory.
const SHARES_DIR: &str = "shares";

pub(super) fn local_dir(forest: &ForestId, env: &EnvironmentVariables) -> Result<PathBuf, CliError> {
    Ok(env.state_dir()?.join(SHARES_DIR).join(forest.as_str()))
}

/// Returns the forests with a built-in share that this machine knows, and contacts none of them.
pub(crate) fn built_in_forests(env: &EnvironmentVariables) -> Vec<ForestId> {
    let Ok(state_dir) = env.state_dir() else { return Vec::new() };
    let entries = state_dir.join(SHARES_DIR).read_dir().into_iter().flatten().flatten();
    let mut forests: Vec<ForestId> =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    forests.sort();
    forests
}

/// Returns a client that reads what this machine has last seen of the built-in share of `forest`.
pub(crate) fn own_copies(forest: &ForestId, cx: &CliCommandContext<'_>) -> RegistryClient {
    let share = UnavailableShare {
        prefix: format!("built-in:{forest}/"),
        failure: ShareFailure::no_host("the share has not been read yet"),
    };
    RegistryClient::open_built_in(share).with_operator(cx.config_path, cx.env)
}

/// Opens the built-in share of `forest`, which need not exist yet. No machine is contacted yet.
pub(crate) fn open(forest: &ForestId, cx: &CliCommandContext<'_>) -> Result<RegistryClient, CliError> {
    let channel = SshShareChannel {
        forest: forest.clone(),
        ssh: cx.ssh.client(cx.env)?,
        copies: own_copies(forest, cx),
        local_dir: local_dir(forest, cx.env)?,
        avoided: cx.ssh.avoided.get().cloned(),
        found_no_member: Arc::clone(&cx.ssh.found_no_member),
        found_unknown_signer: Arc::clone(&cx.ssh.found_unknown_signer),
        runtime: tokio::runtime::Handle::current(),
        state: tokio::sync::Mutex::default(),
    };
    let mut shares = cx.ssh.shares.lock();
    let open = || RegistryClient::open_built_in(channel).with_operator(cx.config_path, cx.env);
    Ok(shares.entry(forest.clone()).or_insert_with(open).clone())
}

/// Makes the built-in share of `forest` known to this machine, and returns the client for its copies.
pub(crate) fn remember(forest: &ForestId, cx: &CliCommandContext<'_>) -> Result<RegistryClient, CliError> {
    atomic_file::create_private_dir(&local_dir(forest, cx.env)?)?;
    Ok(own_copies(forest, cx))
}

/// The newest state of a forest on the machines of its spec.
pub(crate) struct DiscoveredForest {
    pub(crate) document: TrustedDocument,
    pub(crate) copies: ShareCopies,
    /// Whether most machines follow this instance of the forest, so that no other can be the current one.
    pub(crate) has_majority: bool,
}

/// Asks the machines of `spec` for its forest. Returns `None` if none of them has it.
///
/// The signer must be this machine's key, or one that the spec lists. If the spec lists none, it may be any key that most
/// of the machines have as an operator's, because ssh has authenticated them.
///
/// # Errors
/// Fails with `operator_key` if a machine has the forest, but no such key has signed it.
pub(crate) async fn discover(
    spec: &ForestSpec,
    cx: &CliCommandContext<'_>,
) -> Result<Option<DiscoveredForest>, CliError> {
    let forest = &spec.name;
    let ssh = cx.ssh.client(cx.env)?;

    let mut keys = spec.operator_keys();
    keys.extend(own_copies(forest, cx).keyring.own_key()?.map(|key| key.public_key().clone()));

    let mut answers: FuturesUnordered<_> =
        spec.machines.iter().map(|machine| ask_machine(&ssh, machine, forest)).collect();
    let mut found = Vec::new();
    while let Some(answer) = answers.next().await {
        found.extend(answer);
        if let Some(discovered) = select_trusted(spec, &keys, &found, answers.len()) {
            return Ok(Some(discovered));
        }
    }

    if found.is_empty() {
        return Ok(None);
    }
    let message = format!("the machines have a forest named {forest}, but its signer is not confirmed");
    let next = "run `sudo forest-agent pin` on a node to see the operators' keys, and list them under \
                `operators` in the spec";
    Err(CliError::new(Reason::OperatorKey, message).with_next(next))
}

/// Checks that a machine of `spec` could be asked, before its forest is called unknown.
///
/// # Errors
/// Fails with the cause of the first machine if none accepts a login.
pub(crate) async fn require_reachable_machine(
    spec: &ForestSpec,
    cx: &CliCommandContext<'_>,
) -> Result<(), CliError> {
    let mut failures = Vec::new();
    for machine in spec.machines.iter().filter_map(|machine| machine.parse::<MachineSpec>().ok()) {
        // The client remembers the outcomes of `discover`, so this waits for nothing.
        match cx.ssh.client(cx.env)?.connect_with_any_account(&machine.destination, None).await {
            Ok(_) => return Ok(()),
            Err(error) => failures.push(error),
        }
    }
    failures.into_iter().next().map_or(Ok(()), Err)
}

/// A machine's signed document, whose signer is not trusted yet, and its copies of the other files.
type MachineAnswer = (TrustedDocument, ShareCopies);

/// Returns what `machine` has of `forest`, or `None` if it has nothing or cannot be asked.
async fn ask_machine(ssh: &SshClient, machine: &str, forest: &ForestId) -> Option<MachineAnswer> {
    // No node hosts this generation of the share, so each sends its own copies.
    const UNHOSTED_GENERATION: u64 = 0;

    let destination = machine.parse::<MachineSpec>().ok()?.destination;
    let connection = ssh.connect_with_any_account(&destination, None).await.ok()?;
    let mut session = ShareSession::start(connection.root_command(&RPC_COMMAND_LINE)).ok()?;
    let overview = session.request(&ShareRequest::Overview(UNHOSTED_GENERATION)).await.ok()?;
    let ShareOverview::Cached { document, copies, .. } = overview else { return None };

    let pins = OperatorPins { keys: vec![document.signer()?], ..OperatorPins::default() };
    Some((document.verify(forest, &pins, None).ok()?, copies))
}

/// Returns the newest of the answers `found` that can be trusted while `pending` machines have yet to respond.
fn select_trusted(
    spec: &ForestSpec,
    keys: &[OperatorPublicKey],
    found: &[MachineAnswer],
    pending: usize,
) -> Option<DiscoveredForest> {
    let is_majority = |count: usize| count * 2 > spec.machines.len();

    let mut trusted = Vec::new();
    for (document, copies) in found {
        let Some(signer) = document.file().signer() else { continue };
        let documents = found.iter().map(|(other, _)| other.content());
        let agreeing = documents.filter(|other| {
            other.instance == document.content().instance && other.operators.contains(&signer)
        });
        let has_majority = is_majority(agreeing.count());

        // A single node could replay an earlier forest of this name, so it counts only if no majority answers.
        let is_trusted = if has_majority {
            keys.contains(&signer) || spec.operators.is_empty()
        } else {
            keys.contains(&signer) && pending == 0 && !is_majority(found.len())
        };
        if is_trusted {
            trusted.push(DiscoveredForest {
                document: document.clone(),
                copies: copies.clone(),
                has_majority,
            });
        }
    }
    trusted.into_iter().max_by_key(|forest| forest.document.content().counter)
}
