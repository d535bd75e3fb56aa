//! Keeps the data of the status page current while a browser is requesting it, and is idle otherwise.
//!
//! Each kind of data has its own loop, so a share that hangs or a slow ssh login does not delay the nodes' health.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::storage_box::login_retry_delay;
use forest_basics::wait::Poller;
use forest_core::backup::{BackupAuthor, BackupManifest, BackupSummary, DataListings};
use forest_core::backup_location::BackupId;
use forest_core::diagnosis::{Problem, ProblemSubject, Remedy};
use forest_core::health::BackupHealthReport;
use forest_core::output::{AgentEventLogEntry, ClientListOutput};
use forest_core::rpc::ListClients;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::MachineProviderKind;
use forest_core::status_page::ForestHalt;
use forest_core::streams::StreamInventory;
use jiff::Timestamp;
use tokio::sync::watch;

use crate::error::CliError;
use crate::machines::discovery::{LocatedForest, NodeWithoutAddress};
use crate::machines::shutdown::ForestShutdown;
use crate::observe::backup::location::BackupLocation;
use crate::observe::backup::review::review_backups;
use crate::observe::share::is_command_running;
use crate::observe::streams::stream_inventory;
use crate::record::ForestRecord;
use crate::share::operation_lock::describe_lock_holder;
use crate::share::registry_client::RegistryClient;
use crate::transport::probe::NodeProbeResult;

/// Minimum interval between probes of the nodes, and between all reads of a local forest.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between reads of a remote forest's streams, clients and events. The clients can cost an ssh login.
const REMOTE_DETAILS_INTERVAL: Duration = Duration::from_secs(15);
/// Minimum interval between reads of a remote share and of the provider's list of machines.
const REMOTE_SHARE_INTERVAL: Duration = Duration::from_secs(30);
/// Time for which a request waits for a new probe. After that, it gets the previous one, and the page shows its age.
const FRESH_PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// Time without a probe after which the page data is outdated, because nobody has been viewing the page.
pub(super) const PAGE_DATA_TTL: Duration = Duration::from_secs(15);
/// Time for which the first probe after such a pause waits for the current list of nodes.
const MEMBER_LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which a backup's manifest is downloaded and verified again.
const MANIFEST_TTL: Duration = Duration::from_mins(10);
/// Number of backups whose manifests are read.
const MAX_BACKUPS: usize = 10;

/// Everything that the page shows. A section is `None` until its first read has finished.
#[derive(Debug, Clone, Default)]
pub(super) struct PageData {
    pub(super) forest: String,
    pub(super) probed_at: Timestamp,
    pub(super) is_stopped: bool,
    /// How far the forest has been torn down according to the share, if at all.
    pub(super) teardown: Option<ForestHalt>,
    pub(super) provider: Option<MachineProviderKind>,
    pub(super) document: Option<ForestDocument>,
    pub(super) is_command_running: bool,
    pub(super) probes: Vec<NodeProbeResult>,
    pub(super) absent: Vec<NodeWithoutAddress>,
    pub(super) events: Vec<(NodeId, Vec<AgentEventLogEntry>)>,
    pub(super) streams: Option<SectionReading<StreamInventory>>,
    pub(super) clients: Option<SectionReading<ClientListOutput>>,
    pub(super) backups: Option<SectionReading<RecentBackups>>,
    /// The problems that `doctor` would find in the backups.
    pub(super) backup_problems: Vec<Problem>,
    /// The names of the external users, by public key.
    pub(super) user_names: BTreeMap<String, String>,
}

/// The result of the latest attempt to read a section's data.
#[derive(Debug, Clone)]
pub(super) struct SectionReading<T> {
    pub(super) time: Timestamp,
    pub(super) result: Result<T, CliError>,
}

impl<T> SectionReading<T> {
    pub(super) fn new(result: Result<T, CliError>) -> Self {
        Self { time: Timestamp::now(), result }
    }
}

/// The newest backups on the share.
#[derive(Debug, Clone, Default)]
pub(super) struct RecentBackups {
    /// Number of all backups of the forest.
    pub(super) total: usize,
    /// The backups, newest first.
    pub(super) readable: Vec<BackupSummary>,
    pub(super) unreadable: Vec<(BackupId, CliError)>,
    pub(super) verified: VerifiedManifests,
}

/// The manifests that need not be downloaded again for a while.
#[derive(Debug, Clone, Default)]
pub(super) struct VerifiedManifests {
    manifests: Vec<Arc<BackupManifest>>,
    /// The time at which the first of them was verified.
    since: Timestamp,
    /// Number of revoked keys at that time.
    revoked_keys: usize,
}

/// The server's access to the collected data.
pub(super) struct PageDataReader {
    pub(super) requests: watch::Sender<()>,
    pub(super) published: watch::Receiver<Arc<PageData>>,
}

impl PageDataReader {
    /// Wakes the collector, and returns the page data after the next probe of the nodes.
    pub(super) async fn read(&self) -> Arc<PageData> {
        let mut published = self.published.clone();
        let previous = published.borrow().probed_at;
        self.requests.send_replace(());
        let next_probe = published.wait_for(|page_data| page_data.probed_at != previous);
        drop(tokio::time::timeout(FRESH_PROBE_TIMEOUT, next_probe).await);
        Arc::clone(&self.published.borrow())
    }
}

/// Reads a forest and publishes [`PageData`].
pub(super) struct PageDataCollector<'a> {
    /// The source is replaced when the nodes are located again, while other loops may still use the previous one.
    source: RefCell<Rc<LocatedForest<'a>>>,
    requests: watch::Sender<()>,
    published: watch::Sender<Arc<PageData>>,
}

impl<'a> PageDataCollector<'a> {
    /// Creates a collector and probes the nodes once, so that there is always a page to show.
    pub(super) async fn new(source: LocatedForest<'a>) -> Self {
        let page_data = PageData {
            forest: source.record.id.to_string(),
            provider: source.provider.kind(),
            ..PageData::default()
        };
        let collector = Self {
            source: RefCell::new(Rc::new(source)),
            requests: watch::Sender::new(()),
            published: watch::Sender::new(Arc::new(page_data)),
        };
        collector.refresh_probes().await;
        collector
    }

    pub(super) fn reader(&self) -> PageDataReader {
        PageDataReader { requests: self.requests.clone(), published: self.published.subscribe() }
    }

    /// Refreshes the page data until the future is dropped.
    pub(super) async fn run(&self) {
        futures::join!(
            self.repeat(PROBE_INTERVAL, || async {
                self.catch_up_after_pause().await;
                self.refresh_probes().await
            }),
            self.repeat(REMOTE_DETAILS_INTERVAL, || self.refresh_events()),
            self.repeat(REMOTE_DETAILS_INTERVAL, || self.refresh_streams()),
            self.repeat(REMOTE_DETAILS_INTERVAL, || self.refresh_clients()),
            self.repeat(REMOTE_SHARE_INTERVAL, || self.refresh_from_share()),
        );
    }

    /// Calls `refresh` now, and again whenever the interval has passed and the page has been requested. A refresh
    /// that needs a login returns the reason for its failure.
    async fn repeat<F: Future<Output = Option<Reason>>>(
        &self,
        remote_interval: Duration,
        refresh: impl Fn() -> F,
    ) {
        let mut requests = self.requests.subscribe();
        let mut refusals = 0;
        loop {
            refusals = match refresh().await {
                // Repeating a refused login quickly can get this machine banned.
                Some(Reason::SshFailed | Reason::RegistryWrongPassword) => refusals + 1,
                _ => 0,
            };
            let interval = if self.is_local() { PROBE_INTERVAL } else { remote_interval };
            Poller::without_timeout(interval.max(login_retry_delay(refusals))).pause().await;
            if requests.changed().await.is_err() {
                return;
            }
        }
    }

    fn is_local(&self) -> bool {
        let source = self.source();
        !source.nodes.targets.is_empty() && source.nodes.targets.iter().all(|target| target.ip.is_loopback())
    }

    fn source(&self) -> Rc<LocatedForest<'a>> {
        Rc::clone(&self.source.borrow())
    }

    /// Returns the probes, after waiting for new ones if they are old. Otherwise a node that died while the page was
    /// hidden would be asked for the streams and clients.
    async fn probes(&self) -> Vec<NodeProbeResult> {
        let oldest = Timestamp::now() - PROBE_INTERVAL;
        let mut published = self.published.subscribe();
        let recent_probe = published.wait_for(|page_data| page_data.probed_at >= oldest);
        drop(tokio::time::timeout(FRESH_PROBE_TIMEOUT, recent_probe).await);
        self.published.borrow().probes.clone()
    }

    fn publish(&self, change: impl FnOnce(&mut PageData)) {
        self.published.send_modify(|page_data| change(Arc::make_mut(page_data)));
    }

    /// Keeps outdated data from contradicting the next probe. A node that was removed would otherwise look dead.
    async fn catch_up_after_pause(&self) {
        let oldest = Timestamp::now() - PAGE_DATA_TTL;
        if self.published.borrow().probed_at >= oldest {
            return;
        }
        // The same request has woken the loop that reads the share, and that loop publishes the backups last.
        let mut published = self.published.subscribe();
        let share_read = published
            .wait_for(|page_data| page_data.backups.as_ref().is_some_and(|reading| reading.time >= oldest));
        drop(tokio::time::timeout(MEMBER_LIST_TIMEOUT, share_read).await);
    }

    async fn refresh_probes(&self) -> Option<Reason> {
        let source = self.source();
        let probes = source.provider.http().probe_for_display(&source.nodes.targets).await;
        self.publish(|page_data| {
            page_data.probes = probes;
            page_data.is_stopped =
                source.provider.services.detect_shutdown(&source.record.id) == Some(ForestShutdown::Stopped);
            page_data.absent = source.nodes.absent.clone();
            page_data.probed_at = Timestamp::now();
        });
        None
    }

    async fn refresh_events(&self) -> Option<Reason> {
        let source = self.source();
        let responses = source.provider.http().events_of_all(&source.nodes.targets).await;
        let events = source
            .nodes
            .targets
            .iter()
            .zip(responses)
            .filter_map(|(target, events)| Some((target.node.clone(), events.ok()?)))
            .collect();
        self.publish(|page_data| page_data.events = events);
        None
    }

    async fn refresh_streams(&self) -> Option<Reason> {
        let probes = self.probes().await;
        let source = self.source();
        let reading = SectionReading::new(
            stream_inventory(source.provider.http(), source.record.id.as_str(), &probes).await,
        );
        self.publish(|page_data| page_data.streams = Some(reading));
        None
    }

    async fn refresh_clients(&self) -> Option<Reason> {
        let probes = self.probes().await;
        // A node that knows the meta leader has routes to most of the others.
        let best_node = probes
            .iter()
            .filter_map(|probe| Some((&probe.target.node, probe.report()?)))
            .filter(|(_, report)| report.status != HealthStatus::Fail)
            .min_by_key(|(_, report)| (report.leader.is_none(), report.status));

        let reading = SectionReading::new(match best_node {
            Some(_) if self.source().provider.kind().is_none() => {
                let message = "morpheus did not plant this forest and cannot list its clients; each server lists \
                               its own at /connz on its monitoring port";
                Err(CliError::new(Reason::NotSupported, message))
            }
            Some((node, _)) => self.source().query(node, ListClients).await,
            None => {
                Err(CliError::new(Reason::AgentUnreachable, "cannot list the clients, because no node is up"))
            }
        });

        let failure = reading.result.as_ref().err().map(|error| error.reason);
        self.publish(|page_data| page_data.clients = Some(reading));
        failure
    }

    /// Reads the members, the users and the backups. If the share cannot be read, the known members and users remain.
    async fn refresh_from_share(&self) -> Option<Reason> {
        let backups = match self.refresh_members_and_users().await {
            Ok(()) => self.list_backups().await,
            Err(error) => Err(error),
        };
        let reading = SectionReading::new(backups);
        let failure = reading.result.as_ref().err().map(|error| error.reason);
        // A refused login must not be repeated at once.
        let problems = match &reading.result {
            Err(error)
                if error.reason == Reason::SshFailed || error.reason == Reason::RegistryWrongPassword =>
            {
                let remedy = Remedy::manual(self.source().record.id.as_str(), error.reason.remedy());
                let effect = "the members and the backups are not known";
                vec![Problem::new(ProblemSubject::Share, error.reason, &error.message, effect, remedy)]
            }
            _ => self.find_backup_problems().await,
        };
        self.publish(|page_data| {
            page_data.backups = Some(reading);
            page_data.backup_problems = problems;
        });
        failure
    }

    async fn find_backup_problems(&self) -> Vec<Problem> {
        let forest = self.source().record.id.clone();
        let schedule = BackupHealthReport::combine(
            self.published.borrow().probes.iter().filter_map(NodeProbeResult::report),
        );
        let review =
            move |share: &RegistryClient| Ok(review_backups(share, &forest, schedule.as_ref()).problems);
        self.read_share(review).await.unwrap_or_default()
    }

    async fn refresh_members_and_users(&self) -> Result<(), CliError> {
        let id = self.source().record.id.clone();
        let registry = self.read_share(move |share| share.read(&id)).await?;
        let provider = self.source().provider;
        let forest = self.source().record.id.clone();
        let record = ForestRecord::require_live(provider.registry_client(), &registry, &forest);
        let teardown = match record.as_ref().map_err(|error| error.reason) {
            Err(Reason::ForestUnknown) => Some(ForestHalt::TornDown),
            Err(Reason::NameTaken) => Some(ForestHalt::PartlyTornDown),
            _ => None,
        };
        self.publish(|page_data| page_data.teardown = teardown);
        let source = LocatedForest::locate(provider, &registry, record?).await;
        self.source.replace(Rc::new(source));

        let env = provider.env.clone();
        let read = move |share: &RegistryClient| {
            let document = share.documents().read_signed(&forest)?;
            // A repair that only starts nodes holds the lock, but records no operation.
            let is_locked = describe_lock_holder(share, &forest, env.state_dir().ok().as_deref()).is_some();
            Ok((is_locked || is_command_running(share, &document, &env), document))
        };
        // A forest that was set up by hand may have no signed document, and then it has no users.
        if let Ok((is_running, document)) = self.read_share(read).await {
            let users = document.clients().users;
            // A server reports a client by its key, or by its name if it has used a password.
            let names =
                users.iter().flat_map(|user| user.keys().map(|key| (key.to_string(), user.name.to_string())));
            let names = names.collect();
            self.publish(|page_data| {
                page_data.user_names = names;
                page_data.document = Some(document);
                page_data.is_command_running = is_running;
            });
        }
        Ok(())
    }

    async fn list_backups(&self) -> Result<RecentBackups, CliError> {
        let forest = self.source().record.id.clone();
        let previous = self.published.borrow().backups.clone();
        let known = previous.and_then(|reading| reading.result.ok()).unwrap_or_default().verified;
        self.read_share(move |share| read_recent_backups(share, &forest, known)).await
    }

    /// Runs `read` on another thread, because the share can block for any length of time.
    async fn read_share<T: Send + 'static>(
        &self,
        read: impl FnOnce(&RegistryClient) -> Result<T, CliError> + Send + 'static,
    ) -> Result<T, CliError> {
        let share = self.source().provider.registry_client().clone();
        tokio::task::spawn_blocking(move || read(&share)).await.map_err(|_| CliError::panicked())?
    }
}

/// Lists the newest backups, and looks for the files of each. The manifests in `known` are not downloaded again.
fn read_recent_backups(
    share: &RegistryClient,
    forest: &ForestId,
    mut known: VerifiedManifests,
) -> Result<RecentBackups, CliError> {
    let repository = BackupLocation::target(share, forest)?.repository;
    let ids = repository.ids()?;
    if ids.is_empty() {
        return Ok(RecentBackups::default());
    }

    let trust = share.own_copies.backup_trust(&share.documents().read_signed(forest)?)?;
    let revoked_keys = trust.revoked_keys.len();
    if known.revoked_keys != revoked_keys || known.since + MANIFEST_TTL < Timestamp::now() {
        known = VerifiedManifests { manifests: Vec::new(), since: Timestamp::now(), revoked_keys };
    }
    let mut manifest_of = |id: &BackupId| {
        if let Some(manifest) = known.manifests.iter().find(|manifest| manifest.backup.id == *id) {
            return Ok(Arc::clone(manifest));
        }
        let found = repository.verified(id, &trust)?;
        if found.author == BackupAuthor::Revoked {
            return Err(CliError::new(Reason::BackupRevoked, "its node was revoked"));
        }
        let manifest = Arc::new(found.manifest);
        known.manifests.push(Arc::clone(&manifest));
        Ok(manifest)
    };

    let mut backups = RecentBackups { total: ids.len(), ..RecentBackups::default() };
    let mut listings = DataListings::default();
    for id in ids.into_iter().take(MAX_BACKUPS) {
        match manifest_of(&id) {
            Ok(manifest) if !repository.missing_files(&manifest, &mut listings)?.is_empty() => {
                let error = CliError::new(
                    Reason::BackupCorrupt,
                    "it is incomplete, because files are missing or cut short",
                );
                backups.unreadable.push((id, error));
            }
            Ok(manifest) => backups.readable.push(manifest.backup.clone()),
            Err(error) => backups.unreadable.push((id, error)),
        }
    }
    Ok(RecentBackups { verified: known, ..backups })
}
