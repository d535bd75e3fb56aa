//! Carries the operations on a built-in share to wherever this machine's signed document says that it is.
//!
//! The other members are asked too, because a host that was revoked or cut off does not report a move. If the host does
//! not respond, their copies of the files stand in for the share's.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use forest_basics::id::{ForestId, NodeId};
use forest_core::rpc::{ShareOverview, ShareRequest, overview_operations};
use forest_core::signed_document::{DocumentRejection, ForestDocument, ShareLocation, SignedDocumentVersion};
use forest_shared_file::remote::{FileOperation, FileReply, ShareChannel, ShareFailure};
use forest_shared_file::{FsRegistryBackend, RegistryBackendErrorKind};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::runtime::Handle;
use tokio::sync::Mutex;

use crate::host::atomic_file;
use crate::machines::ssh::client::SshClient;
use crate::machines::ssh::inventory::{SshMachine, SshMachineInventory};
use crate::record::deployment;
use crate::share::registry_client::{DocumentImport, RegistryClient};
use crate::transport::probe::NodeProbeAddress;
use crate::transport::share_session::ShareSession;
use crate::transport::ssh::RPC_COMMAND_LINE;

/// Time for which a read waits for the host after another member has answered, and for the other members after the host.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which an overview answers reads, because a command reads the same files dozens of times.
const OVERVIEW_TTL: Duration = Duration::from_secs(1);
/// Time for which a host that has failed is not asked again.
const OUTAGE_TTL: Duration = Duration::from_secs(10);

/// The way to the built-in share of one forest.
pub(super) struct SshShareChannel {
    pub(super) forest: ForestId,
    pub(super) ssh: SshClient,
    /// This machine's copies of the forest's files.
    pub(super) copies: RegistryClient,
    /// The share's directory for as long as no node is installed.
    pub(super) local_dir: PathBuf,
    /// A compromised node, which is never contacted.
    pub(super) avoided: Option<NodeId>,
    /// Tells the command whether no member answered the last search for the host.
    pub(super) found_no_member: Arc<AtomicBool>,
    /// Tells the command that a member has the document of an unknown signer, who may have moved the share.
    pub(super) found_unknown_signer: Arc<AtomicBool>,
    pub(super) runtime: Handle,
    pub(super) state: Mutex<ChannelState>,
}

#[derive(Default)]
pub(super) struct ChannelState {
    /// The location to which the session and the outage apply.
    location: Option<ShareLocation>,
    session: Option<ShareSession>,
    /// Whether the other members have had their chance to name a later location.
    is_confirmed: bool,
    outage: Option<Outage>,
    overview: Option<Overview>,
    /// Whether the command has changed a document. It then waits for the nodes to react, so every read goes to the host.
    has_published: bool,
}

struct Outage {
    since: Instant,
    cause: ShareFailure,
    /// Whether the host has had its full timeout. A read does not wait for that.
    is_certain: bool,
}

struct Overview {
    read_at: Instant,
    /// The version of this machine's document at that time. Beside a later one, the overview would look like a replay.
    own_version: SignedDocumentVersion,
    replies: Vec<Result<FileReply, ShareFailure>>,
}

impl ShareChannel for SshShareChannel {
    fn display_prefix(&self) -> String {
        self.copies.storage.backend().display_path("")
    }

    fn send(&self, operation: FileOperation) -> Result<FileReply, ShareFailure> {
        tokio::task::block_in_place(|| {
            self.runtime.block_on(async {
                let state = &mut *self.state.lock().await;
                match self.attempt(state, &operation).await {
                    // The host has gone, or has learned of a move. The second attempt finds out which.
                    Err(failure)
                        if ends_session(&failure)
                            && (operation.is_read_only()
                                || failure.kind != RegistryBackendErrorKind::Ambiguous) =>
                    {
                        self.attempt(state, &operation).await
                    }
                    result => result,
                }
            })
        })
    }
}

impl SshShareChannel {
    /// Returns this machine's document if it places the share on a node.
    fn hosted_document(&self) -> Option<ForestDocument> {
        let document = self.copies.own_copies.read_sealed_copy(&self.forest)?.content().clone();
        let has_host = document.share.as_ref()?.host.is_some();
        if !has_host {
            return None;
        }
        Some(document)
    }

    async fn attempt(
        &self,
        state: &mut ChannelState,
        operation: &FileOperation,
    ) -> Result<FileReply, ShareFailure> {
        let is_write = !operation.is_read_only();
        state.has_published |= matches!(operation, FileOperation::Publish { .. });
        let position = if state.has_published {
            None
        } else {
            overview_operations(&self.forest).position(|other| other == *operation)
        };

        loop {
            let Some(document) = self.hosted_document() else { return self.execute_locally(operation) };
            if state.location != document.share {
                *state = ChannelState {
                    location: document.share.clone(),
                    has_published: state.has_published,
                    ..ChannelState::default()
                };
            }

            if let Some(Outage { since, cause, is_certain }) = &state.outage
                && since.elapsed() < OUTAGE_TTL
                && (*is_certain || !is_write)
            {
                return Err(cause.clone());
            }

            if let Some(old) = &state.overview
                && (old.read_at.elapsed() > OVERVIEW_TTL || old.own_version != document.version())
            {
                state.overview = None;
            }

            match (position, &state.overview, &mut state.session) {
                (Some(position), Some(overview), _) => {
                    let missing = Err(ShareFailure::no_host("the host has sent an incomplete overview"));
                    return overview.replies.get(position).cloned().unwrap_or(missing);
                }
                (None, _, Some(session)) => {
                    let result = session
                        .request(&ShareRequest::File(document.share_generation(), operation.clone()))
                        .await;
                    if result.as_ref().is_err_and(ends_session) {
                        state.session = None;
                    }
                    // What follows the taking of a lock or a lease must be read afresh.
                    if !matches!(operation, FileOperation::List(_)) {
                        state.overview = None;
                    }
                    return result;
                }
                _ => self.find_host(state, &document, is_write).await,
            }
        }
    }

    fn execute_locally(&self, operation: &FileOperation) -> Result<FileReply, ShareFailure> {
        if !operation.is_read_only() {
            atomic_file::create_private_dir(&self.local_dir)
                .map_err(|error| ShareFailure::new(RegistryBackendErrorKind::Other, error.message))?;
        } else if *operation == FileOperation::List(String::new()) && !self.local_dir.exists() {
            return Ok(FileReply::Names(Vec::new()));
        }
        operation.execute(&FsRegistryBackend::open(&self.local_dir, None)?)
    }

    /// Ends with a session and an overview, or with an outage, or with a document that names another location.
    async fn find_host(&self, state: &mut ChannelState, document: &ForestDocument, waits_for_host: bool) {
        let machines = self.machines_to_ask(document);
        let host = document.share_host().and_then(|host| {
            machines
                .get_key_value(host)
                .ok_or_else(|| ShareFailure::no_host(format!("{host} keeps the share, and is not asked")))
        });
        let ask = |(node, machine), session| self.ask(node, machine, session, document.share_generation());
        let is_host = |node: &NodeId| host.as_ref().is_ok_and(|(host, _)| *host == node);

        let mut answers = FuturesUnordered::new();
        if let Ok(host) = &host {
            answers.push(ask(*host, state.session.take()));
        }
        let mut first = None;
        if state.is_confirmed {
            first = tokio::time::timeout(STRAGGLER_TIMEOUT, answers.next()).await.ok().flatten();
        }
        // These start only when they are first polled.
        answers.extend(machines.iter().filter(|(node, _)| !is_host(node)).map(|other| ask(other, None)));
        let mut answers = futures::stream::iter(first).chain(answers);

        let mut cause = host.clone().err();
        let mut served = None;
        let mut member_copies = Vec::new();
        let mut agreeing_peers = 0;
        let mut timeout = Duration::MAX;
        while let Ok(Some((node, answer))) = tokio::time::timeout(timeout, answers.next()).await {
            match answer {
                Ok((session, ShareOverview::Served(replies))) if is_host(node) => {
                    served = Some((session, replies));
                }
                Ok((_, ShareOverview::Cached { cause: refusal, document: file, copies })) => {
                    // A document that this machine does not accept changes nothing.
                    let imported = self.copies.documents().import_signed(&self.forest, &file);
                    if let Ok(DocumentImport::Rejected(DocumentRejection::UnknownSigner(_))) = imported {
                        self.found_unknown_signer.store(true, Ordering::Relaxed);
                    }
                    if self.hosted_document().is_none_or(|newest| newest.share != document.share) {
                        return;
                    }

                    member_copies.push(copies);
                    if !is_host(node) {
                        agreeing_peers += 1;
                    } else if cause.is_none() {
                        cause = Some(ShareFailure::no_host(refusal.message));
                    }
                }
                Err(failure) if is_host(node) => {
                    cause = Some(ShareFailure::no_host(format!(
                        "{node} keeps the share, and is unavailable: {failure}"
                    )));
                }
                _ => {}
            }

            // A majority stores every move, so one member of any other majority would know of it.
            let is_confirmed = state.is_confirmed || (agreeing_peers + 1) * 2 > machines.len();
            if served.is_some() && is_confirmed || cause.is_some() && agreeing_peers > 0 {
                break;
            }
            if served.is_some() || agreeing_peers > 0 && !waits_for_host {
                timeout = STRAGGLER_TIMEOUT;
            }
        }

        self.found_no_member.store(served.is_none() && member_copies.is_empty(), Ordering::Relaxed);
        if let Some((session, replies)) = served {
            state.overview =
                Some(Overview { read_at: Instant::now(), own_version: document.version(), replies });
            state.session = Some(session);
            state.outage = None;
            state.is_confirmed = true;
            return;
        }

        for copies in member_copies {
            self.copies.import_copies(&self.forest, copies);
        }

        let is_certain = cause.is_some();
        let late = || match &host {
            Ok((host, _)) => ShareFailure::no_host(format!("{host} keeps the share, and does not respond")),
            Err(cause) => cause.clone(),
        };
        state.outage = Some(Outage { since: Instant::now(), cause: cause.unwrap_or_else(late), is_certain });
    }

    /// Returns the machines of the members, and prepares the logins to them.
    fn machines_to_ask(&self, document: &ForestDocument) -> BTreeMap<NodeId, SshMachine> {
        let SshMachineInventory { mut machines } = deployment::section(document).unwrap_or_default();
        self.ssh.remember_machines(&machines);
        machines.retain(|node, _| document.key_of(node).is_some() && self.avoided.as_ref() != Some(node));
        let entries =
            self.copies.read_unverified().map(|registry| registry.entries(&self.forest)).unwrap_or_default();
        for registered in
            entries.iter().filter_map(NodeProbeAddress::from_entry).filter(|target| !target.ip.is_loopback())
        {
            self.ssh.set_registered_address(&registered.node, registered.ip);
        }
        machines
    }

    async fn ask<'n>(
        &self,
        node: &'n NodeId,
        machine: &SshMachine,
        session: Option<ShareSession>,
        generation: u64,
    ) -> (&'n NodeId, Result<(ShareSession, ShareOverview), ShareFailure>) {
        let request = ShareRequest::Overview(generation);
        // The machine may have rebooted since the session began.
        if let Some(mut session) = session
            && let Ok(overview) = session.request(&request).await
        {
            return (node, Ok((session, overview)));
        }
        let answer = async {
            let connection = self.ssh.connect_to_node(node, machine).await;
            // The advice of a failed login would hide that on the share.
            let connection = connection.map_err(|error| ShareFailure::no_host(error.message))?;
            let mut session = ShareSession::start(connection.root_command(&RPC_COMMAND_LINE))?;
            let overview = session.request(&request).await?;
            Ok((session, overview))
        };
        (node, answer.await)
    }
}

fn ends_session(failure: &ShareFailure) -> bool {
    use RegistryBackendErrorKind::{Ambiguous, HostUnavailable, Moving};
    matches!(failure.kind, Ambiguous | HostUnavailable | Moving)
}
