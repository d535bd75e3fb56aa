//! Creates, rebuilds or starts the servers of nodes that have passed the preflight checks.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::spec::AuthorizedKey;

use super::context::HetznerProvider;
use super::create::CloudServerCreation;
use super::create::plan::DesiredCloudResources;
use super::firewall::CloudFirewallPolicy;
use super::host_key::GeneratedSshHostKey;
use super::hosts::probe_target;
use super::node_accounts::CloudInitDataBuilder;
use super::order_upload::UploadPlan;
use super::preflight::HetznerPreflightResult;
use super::record::NewNodesConcurrentRemovalStatus;
use super::user_data::CloudInitDataInputs;
use crate::binaries::cache::ArtifactCache;
use crate::error::CliError;
use crate::machines::{MachineOrder, MachineQuote, NodeAwaitingReadiness, generate_node_key};
use crate::record::ForestRecord;
use crate::ui::format_node_list;
use crate::ui::progress::ProgressReporter;

/// Timeout for creating servers. `--timeout` applies only to the phases after that.
const SERVER_CREATE_TIMEOUT: Duration = Duration::from_secs(900);

/// Cloud servers that can be created.
pub(super) struct HetznerOrder<'a> {
    pub(super) provider: &'a HetznerProvider,
    pub(super) preflight: HetznerPreflightResult,
    pub(super) quote: MachineQuote,
    /// The keys that may log in to new and rebuilt servers.
    pub(super) ssh_keys: Vec<AuthorizedKey>,
}

#[async_trait(?Send)]
impl MachineOrder for HetznerOrder<'_> {
    fn quote(&self) -> &MachineQuote {
        &self.quote
    }

    fn needs_ssh_keys(&self) -> bool {
        self.quote.cloud.is_some() || !self.provider.drift.borrow().without_store.is_empty()
    }

    fn set_ssh_keys(&mut self, keys: Vec<AuthorizedKey>) {
        self.ssh_keys = keys;
    }

    async fn create(
        &self,
        record: &ForestRecord,
        nodes: &[NodeId],
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeAwaitingReadiness>, CliError> {
        let Self { provider, preflight, .. } = self;
        let binaries = &preflight.files.binaries;
        let cache = ArtifactCache::of(record, &provider.env)?;
        preflight.files.store(&cache)?;
        let upload_plan = UploadPlan::make(provider, &preflight.files).await?;
        let uploads = upload_plan.start(provider, &cache)?;

        let share = &provider.registry_client;
        let document = share.documents().read_signed(&record.id)?;
        let inputs = CloudInitDataInputs {
            forest: &record.id,
            operator: document.pins().to_section(),
            binaries,
            agent_form: upload_plan.agent_form,
            launch_options: &record.launch_options,
        };

        let mut keys = BTreeMap::new();
        for node in nodes {
            let key = generate_node_key()?;
            let host_key = GeneratedSshHostKey::generate()?.private_key;
            // Detect invalid user data before any server is created.
            inputs.render(node, &provider.share, &provider.location, host_key, key.to_secret())?;
            keys.insert(node.clone(), key);
        }

        let forest_labels = record.forest_labels();
        let accounts = preflight.accounts.as_ref();
        let previous_accounts = match accounts {
            Some(accounts) => accounts.list_node_accounts(&forest_labels).await?,
            None => Vec::new(),
        };

        let user_data =
            CloudInitDataBuilder { provider, inputs, keys: &keys, accounts, forest_labels: &forest_labels };
        let ssh_keys = provider.name_keys(&self.ssh_keys).await?;
        let image = preflight.servers.offers[0].image_id;
        provider.rebuild_servers(record, nodes, image, &ssh_keys, &user_data, progress).await?;

        let read_membership = || NewNodesConcurrentRemovalStatus::read(share, record, nodes);
        let creation = CloudServerCreation {
            api: provider.api()?,
            desired: &DesiredCloudResources {
                forest_labels: forest_labels.clone(),
                nodes: nodes.to_vec(),
                ssh_keys,
                firewall: CloudFirewallPolicy::of(&document),
            },
            offers: &preflight.servers.offers,
            confirm_price: &|offer| preflight.confirm_price(offer),
            user_data_source: &user_data,
            ipv4: preflight.servers.ipv4,
            network: preflight.servers.network,
            check_membership: &read_membership,
            require_binaries: &|| uploads.require_no_failure(),
        };
        let result = creation.run(SERVER_CREATE_TIMEOUT, progress).await;
        // Even after a failed creation, a finished upload shortens the next attempt and leaves no partial file.
        let uploaded = uploads.finish(progress).await;

        // The cleanup also follows a failed creation, so the error is returned only after it.
        let is_torn_down = result.as_ref().is_err_and(|failure| failure.reason == Reason::TornDown);
        if let Some(accounts) = accounts {
            let wanted_nodes = if is_torn_down { &[] } else { nodes };
            provider
                .clean_up_unused_accounts(accounts, &forest_labels, &previous_accounts, wanted_nodes)
                .await;
        }
        // An upload may have outlasted a teardown.
        let is_removed = || read_membership() == Ok(NewNodesConcurrentRemovalStatus::ForestRemoved);
        if is_torn_down || (!uploads.is_empty() && is_removed()) {
            let files: Vec<String> = record.artifacts().map(|artifact| artifact.file.clone()).collect();
            let cleanup = share.update(|registry| {
                provider.delete_from_share(registry, &files);
                Ok(None)
            });
            // The teardown is what the operator must hear of.
            if !is_torn_down {
                cleanup?;
            }
        }

        let servers = match (result, uploaded) {
            (Err(error), _) if is_torn_down => return Err(error),
            // Servers that exist wait for the upload and cost money, which this error says.
            (_, Err(error)) => return Err(provider.name_waiting_servers(record, nodes, error).await),
            (result, Ok(())) => result?,
        };
        provider.admit_late_servers(record, &servers, &keys).await?;
        provider.start_agents(record, nodes).await?;
        Ok(servers
            .iter()
            .filter_map(probe_target)
            .map(|target| NodeAwaitingReadiness { target, agent: None })
            .collect())
    }
}

impl HetznerProvider {
    /// Adds to the `error` of an upload which of `nodes` have a server that costs money meanwhile.
    async fn name_waiting_servers(
        &self,
        record: &ForestRecord,
        nodes: &[NodeId],
        error: CliError,
    ) -> CliError {
        let Ok(servers) = self.list_servers(record).await else {
            return error
                .with_note("servers may have been created, which wait for the binaries and are billed");
        };
        let has_server = |node: &&NodeId| servers.iter().any(|server| server.name == node.as_str());
        let waiting: Vec<&NodeId> = nodes.iter().filter(has_server).collect();
        if waiting.is_empty() {
            return error.with_note("no new server was ordered");
        }
        error.with_note(format!("billed while waiting for the binaries: {}", format_node_list(&waiting)))
    }
}
