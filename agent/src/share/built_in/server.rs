//! Answers the requests of other agents and of morpheus, and stores the documents that move the share.

use std::io::{self, BufRead, Write};
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::rpc::{self, MAX_SHARE_LINE_BYTES, MoveShare, ShareCopies, ShareOverview, ShareRequest};
use forest_core::signed_document::{ForestDocument, FormerMember};
use forest_host::share::io_worker::IoWorker;
use forest_shared_file::SharedFile as _;
use forest_shared_file::remote::ShareFailure;
use futures::FutureExt as _;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

use super::BuiltInShare;
use super::directory::{self, HostedDirectory};
use crate::listener::member_tls::{MemberConnectionHandler, MemberStream};
use crate::node::AcceptedDocument;
use crate::share::cache::read_cached_record;
use crate::share::document::own_copy::removal_document;
use crate::share::{RegistryCache, deliver_document};

/// Maximum wait for the disk. The caller has given up by then.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size in bytes of a request from anyone but a member.
const MAX_NON_MEMBER_LINE_BYTES: u64 = 1024;

/// What the owner of a key may request.
#[derive(Debug, PartialEq, Eq)]
enum CallerRights {
    All,
    /// The document from which a node that was away learns of its removal. Its disk may be in other hands by now, so it
    /// must not learn what the operator has changed since.
    RemovalOnly(Box<FormerMember>),
    Nothing,
}

impl CallerRights {
    /// `spki` is the key in the caller's certificate.
    fn of(spki: &[u8], document: &ForestDocument) -> Self {
        // The document of a hand-made forest holds a key that must stay on the share.
        if document.open_key.is_some() {
            return Self::Nothing;
        }
        if document.admitted_keys().any(|key| key.identity_spki() == spki) {
            return Self::All;
        }
        let former = document.former_members().iter().find(|former| former.key.identity_spki() == spki);
        former.map_or(Self::Nothing, |former| Self::RemovalOnly(Box::new(former.clone())))
    }
}

impl BuiltInShare {
    /// Returns the handler for the connections of other agents. They share one thread.
    pub fn connection_handler(self) -> MemberConnectionHandler {
        let worker = Arc::new(IoWorker::new("share-server"));
        Arc::new(move |stream, spki| self.clone().serve_agent(stream, spki, Arc::clone(&worker)).boxed())
    }

    async fn serve_agent(
        self,
        stream: Box<dyn MemberStream>,
        spki: Arc<[u8]>,
        worker: Arc<IoWorker>,
    ) -> anyhow::Result<()> {
        // A connection can outlast a membership, so this is asked for each request.
        let rights = move |share: &Self| {
            share
                .document()
                .map_or(CallerRights::Nothing, |document| CallerRights::of(&spki, document.content()))
        };

        let mut stream = BufReader::new(stream);
        let mut max_bytes = MAX_NON_MEMBER_LINE_BYTES;
        while !stream.fill_buf().await?.is_empty() {
            if max_bytes == MAX_NON_MEMBER_LINE_BYTES {
                let share = self.clone();
                let rights = rights.clone();
                if worker.run("reading the members", DISK_TIMEOUT, move || rights(&share)).await?
                    == CallerRights::All
                {
                    max_bytes = MAX_SHARE_LINE_BYTES;
                }
            }

            let mut line = Vec::new();
            (&mut stream).take(max_bytes).read_until(b'\n', &mut line).await?;
            anyhow::ensure!(line.ends_with(b"\n"), "the request is too large");

            let share = self.clone();
            let rights = rights.clone();
            let serve = move || {
                let rights = rights(&share);
                (share.respond(&line, &rights), rights == CallerRights::All)
            };
            let (response, is_member) = worker.run("serving the share", DISK_TIMEOUT, serve).await?;
            stream.write_all(format!("{}\n", json!(response)).as_bytes()).await?;
            stream.flush().await?;

            // Anyone can connect, and could otherwise keep the thread busy that serves the members.
            if !is_member {
                return Ok(stream.shutdown().await?);
            }
        }
        Ok(())
    }

    /// Answers the requests of morpheus until `input` ends. Its caller is root on this machine.
    pub fn serve_operator(&self, mut input: impl BufRead, mut output: impl Write) -> io::Result<()> {
        while !input.fill_buf()?.is_empty() {
            rpc::write_line(&mut output, &self.respond(&rpc::read_line(&mut input)?, &CallerRights::All))?;
        }
        Ok(())
    }

    fn respond(&self, line: &[u8], rights: &CallerRights) -> Result<Value, ShareFailure> {
        let node = &self.settings.node;
        let document = self.document()?;
        let open = |generation| HostedDirectory::open(&self.settings, &document, generation);

        match serde_json::from_slice(line) {
            Ok(ShareRequest::DocumentAfter(counter)) if let CallerRights::RemovalOnly(former) = rights => {
                let removal = removal_document(&self.settings, &former.key);
                if former.removed_in > counter { Ok(json!(removal)) } else { Ok(Value::Null) }
            }
            _ if *rights != CallerRights::All => {
                Err(ShareFailure::no_host(format!("{node} refuses this key, which is not a member's")))
            }
            Ok(ShareRequest::DocumentAfter(counter)) if document.content().counter > counter => {
                Ok(json!(document.document.file()))
            }
            Ok(ShareRequest::DocumentAfter(_)) => Ok(Value::Null),
            Ok(ShareRequest::File(generation, operation)) => {
                Ok(json!(open(generation)?.execute(&operation)?))
            }
            Ok(ShareRequest::Stamp(generation)) => Ok(json!(open(generation)?.stamp())),
            Ok(ShareRequest::Overview(generation)) => Ok(json!(self.overview(&document, generation))),
            _ => Err(ShareFailure::no_host(format!(
                "{node} does not know this request; {}",
                rpc::MISMATCH_REMEDY
            ))),
        }
    }

    fn overview(&self, document: &AcceptedDocument, generation: u64) -> ShareOverview {
        let settings = &self.settings;
        let serve = || {
            let directory = HostedDirectory::open(settings, document, generation)?;
            directory.require_writable_disk()?;
            let replies =
                rpc::overview_operations(&settings.forest).map(|operation| directory.execute(&operation));
            Ok(ShareOverview::Served(replies.collect()))
        };
        serve().unwrap_or_else(|cause| ShareOverview::Cached {
            cause,
            document: document.document.file().clone(),
            copies: ShareCopies {
                registry: RegistryCache::new(settings).registry().map(|registry| registry.render()),
                cluster_record: read_cached_record(&settings.state_dir).map(|record| record.render()),
            },
        })
    }

    /// Stores the document of a move, and on the new host the first content of the share.
    ///
    /// # Errors
    /// Fails unless the node then has exactly that document, which is its vote for the move.
    pub fn store_move(&self, MoveShare { document: file, copies }: &MoveShare) -> Result<(), Fault> {
        deliver_document(&self.settings, file)?;
        let stored = self.document().ok().filter(|stored| stored.document.file() == file);
        let stored = stored.ok_or_else(|| {
            Fault::new(Reason::DocumentOutdated, "the node has stored another signed document")
        })?;

        let Some(location) =
            stored.content().share.as_ref().filter(|share| share.host.as_ref() == Some(&stored.node))
        else {
            return Ok(());
        };
        if location.is_proposed {
            // A proposal that never got a majority may have left older files under the same number.
            directory::delete_generations(&self.settings, location.generation..);
        }

        let confirmation = if location.is_proposed { None } else { Some(file.render()) };
        let contents = [&copies.registry, &copies.cluster_record, &confirmation].map(Option::as_ref);
        directory::seed(&self.settings, location.generation, contents)
    }
}
