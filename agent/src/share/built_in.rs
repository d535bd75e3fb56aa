//! The built-in share: a directory that one member keeps, and that the signed document locates.
//!
//! ```text
//!   this node's steps ──► BuiltInShare ──this node is the host──► directory ◄── server ◄──┬── other agents
//!                              └──otherwise──► client ──mutual TLS──► the host's server   └── forest-agent rpc
//! ```
//!
//! Every request consults the document in `state_dir`. From the moment at which a node has stored a move, none of its
//! processes therefore uses or serves the old directory. Everything here blocks, unless it is `async`.

mod client;
mod directory;
mod server;

use std::sync::Arc;

use forest_core::rpc::ShareRequest;
use forest_core::signed_document::SignedForestDocument;
use forest_host::atomic_file::FileIdentity;
use forest_shared_file::remote::{FileOperation, FileReply, ShareChannel, ShareFailure};
use parking_lot::Mutex;

use self::client::HostClient;
use self::directory::HostedDirectory;
use crate::agent_client::AgentEndpoint;
use crate::config::AgentSettings;
use crate::node::AcceptedDocument;
use crate::share::document::own_copy::{stored_document, stored_document_identity};

/// One process's access to the built-in share. Its clones share their connections.
#[derive(Debug, Clone)]
pub struct BuiltInShare {
    settings: Arc<AgentSettings>,
    /// The stored document, which is verified and unsealed again only if its file has changed.
    document: Arc<Mutex<Option<(FileIdentity, AcceptedDocument)>>>,
    client: Arc<HostClient>,
}

impl BuiltInShare {
    pub fn new(settings: Arc<AgentSettings>) -> Self {
        Self { client: Arc::new(HostClient::new(Arc::clone(&settings))), settings, document: Arc::default() }
    }

    fn document(&self) -> Result<AcceptedDocument, ShareFailure> {
        let mut cached = self.document.lock();
        let identity = stored_document_identity(&self.settings);
        if identity != cached.as_ref().map(|(known, _)| *known) {
            *cached = identity.zip(stored_document(&self.settings));
        }
        let missing =
            || ShareFailure::no_host(format!("{} has not received the signed document", self.settings.node));
        cached.as_ref().map(|(_, document)| document.clone()).ok_or_else(missing)
    }

    /// Returns a text that changes with the share's files. It contacts the host even if that has just failed.
    pub fn stamp(&self) -> Result<String, ShareFailure> {
        let document = self.document()?;
        let generation = document.content().share_generation();
        match *document.content().share_host()? == self.settings.node {
            true => Ok(HostedDirectory::open(&self.settings, &document, generation)?.stamp()),
            false => self.client.request(&document, &ShareRequest::Stamp(generation)),
        }
    }

    /// Checks that the host responds, and returns a status for people.
    pub(crate) fn check(&self) -> Result<String, ShareFailure> {
        self.send(FileOperation::List(String::new()))?;
        let document = self.document()?;
        let content = document.content();
        Ok(format!(
            "{} keeps the built-in share (generation {})",
            content.share_host()?,
            content.share_generation()
        ))
    }

    /// Deletes the directories from which the share has been moved.
    pub(crate) fn delete_earlier_generations(&self) {
        if let Some(document) =
            self.document().ok().filter(|document| !document.content().proposes_share_move())
        {
            directory::delete_generations(&self.settings, ..document.content().share_generation());
        }
    }

    /// Returns the unverified document of `peer`, if its counter is higher than `after`.
    pub(crate) fn fetch_document(&self, peer: &AgentEndpoint, after: u64) -> Option<SignedForestDocument> {
        let mut connection =
            client::connect(&self.document().ok()?, peer.address, peer.key.as_ref()?).ok()?;
        client::exchange(&mut connection, &ShareRequest::DocumentAfter(after)).ok()?.ok()?
    }
}

impl ShareChannel for BuiltInShare {
    fn display_prefix(&self) -> String {
        "built-in:".to_owned()
    }

    fn send(&self, operation: FileOperation) -> Result<FileReply, ShareFailure> {
        let document = self.document()?;
        let generation = document.content().share_generation();
        if *document.content().share_host()? == self.settings.node {
            return HostedDirectory::open(&self.settings, &document, generation)?.execute(&operation);
        }
        self.client.require_no_recent_failure(generation)?;
        self.client.request(&document, &ShareRequest::File(generation, operation))
    }
}
