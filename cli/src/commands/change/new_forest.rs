//! Makes a new forest the target, or one whose plant was interrupted.

use std::collections::BTreeSet;
use std::path::PathBuf;

use forest_basics::binary::EngineKind;
use forest_basics::binary_location::BinaryLocation;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::nats::jetstream_config::EMBEDDED_SERVER_RESTRICTION;
use forest_core::signed_document::{ForestDocument, ShareLocation};
use forest_core::spec::engine_files::EngineFiles;
use forest_core::spec::server_config::ServerConfig;
use forest_core::spec::{ForestSpec, HetznerSpec, MachineProviderKind};
use serde_json::Value;

use crate::args::EngineEnvAndFileArgs;
use crate::clients::supplied_certificate::load_supplied_certificate;
use crate::commands::change::Change;
use crate::config::operator_key;
use crate::error::CliError;
use crate::execute::preflight::order_machines;
use crate::execute::{ExecutionOptions, Executor, server_options};
use crate::machines::Provider;
use crate::machines::context::CliCommandContext;
use crate::machines::discovery::{LocatedForest, NodeDiscoveryResult};
use crate::machines::ssh::revocation::inherit_revoked_machines;
use crate::observe::state::ObservedForest;
use crate::plan::defaults::ForestDefaults;
use crate::plan::summary::{ChangeAction, PlannedChange};
use crate::plan::tunnel::wants_tunnel;
use crate::plan::{auxiliary_server, engine_files};
use crate::record::deployment;
use crate::share::registry_client::{first_document, revoked_keys};

/// The error message for a local NimsForest forest whose open ports the operator has not accepted.
const EXPOSURE_MESSAGE: &str = "NimsForest listens on all of this machine's addresses without a password, so anyone who can \
    reach the machine could read, change and delete its data, and a local forest cannot close those ports";
const EXPOSURE_ADVICE: &str = "add --accept-exposure if this machine's firewall blocks incoming connections or you trust \
    its network, or use `morpheus plant ssh` or `morpheus plant cloud`, whose nodes close the ports";

/// Explains the limits that a plan has and its spec does not.
const DEFAULT_ACCOUNT_NOTE: &str = "the default account is unused and needs no login on a node, so it gets small \
    limits; `limits` in the spec raises them";
const NO_NIMSFOREST_NOTE: &str = "this forest does not run NimsForest; for that, add `--forest-binary URL`";

/// The inputs of a new forest besides its spec.
#[derive(Debug, Default)]
pub(crate) struct NewForestInputs<'a> {
    pub(crate) launch_options: EngineEnvAndFileArgs,
    pub(crate) accept_exposure: bool,
    /// The verified document from the backup of a forest that is being recreated. It supplies the users' keys, the
    /// engine's files and the secrets that the spec refers to.
    pub(crate) lost: Option<&'a ForestDocument>,
}

/// The engine that the order of a new forest has selected.
struct PlantedEngine {
    kind: EngineKind,
    /// Its binary, if that is a file on this machine.
    local_path: Option<PathBuf>,
    /// The URL from which it came, with its digest.
    pinned_url: Option<BinaryLocation>,
}

impl<'a> Change<'a> {
    /// Like [`Self::open`], but a forest that does not exist is observed as one without members.
    pub(crate) async fn open_or_create(
        provider: &'a Provider,
        id: &ForestId,
        cx: &'a CliCommandContext<'a>,
        options: ExecutionOptions,
    ) -> Result<Self, CliError> {
        let registry = cx.read_for_plant(provider.registry_client(), id).await?;
        if let Some(stored) = registry.forest(id) {
            if stored.get("provider").and_then(Value::as_str)
                != provider.kind().map(MachineProviderKind::as_str)
            {
                return Err(name_taken_error(id));
            }
            return Self::open(provider, id, cx, options).await;
        }

        // A hand-made forest has entries, but no record.
        if !registry.entries(id).is_empty() {
            return Err(name_taken_error(id));
        }

        let record = provider.machines(id)?.new_record(&registry, id)?;
        // A dry run creates no operator key, so the key is replaced when the document is signed.
        let mut document = first_document(id, record.provisioning_id.clone(), &operator_key::generate()?)?;
        document.share = provider.registry_client().storage.is_built_in().then(ShareLocation::default);
        record.write_identity(&mut document);

        let forest = LocatedForest { provider, record, nodes: NodeDiscoveryResult::default() };
        let mut executor = Executor::new(cx, forest, document.clone(), options);
        executor.is_new = true;
        Ok(Self::new(executor, registry, ObservedForest::new(document)))
    }

    /// Makes the forest that `spec` describes the target, whether it is new or its plant was interrupted.
    ///
    /// # Errors
    /// Fails with `name_taken` if the forest is finished or has another size, or with the reason why it cannot be created.
    pub(crate) async fn plant(
        &mut self,
        mut spec: ForestSpec,
        inputs: &NewForestInputs<'_>,
    ) -> Result<(), CliError> {
        self.add_founders(&spec)?;
        self.set_launch_options(inputs)?;
        self.target.edits_webhooks = inputs.lost.is_none();
        if let Some(lost) = inputs.lost {
            inherit_revoked_machines(
                &mut self.target.document,
                lost,
                &revoked_keys::read(self.executor.cx.env)?,
            )?;
        }

        spec.provider = self.executor.forest.provider.kind();
        self.store_defaults(&mut spec, inputs.lost)?;
        let engine = self.order_founders(&mut spec, inputs).await?;
        if inputs.lost.is_none() && self.may_expect_nimsforest(&spec, &engine) {
            self.target.summary.notes.push(NO_NIMSFOREST_NOTE.to_owned());
        }
        spec.engine.kind = Some(engine.kind);
        self.target.document.spec.engine.version = spec.engine.version;

        let source = inputs.lost.unwrap_or(&self.observed.document);
        let config = server_options::read(Some(source), &spec, self.executor.cx.upload_guard())?;
        let certificate = load_supplied_certificate(&spec.clients, Some(source))?;
        inherit_credentials_and_retired_accounts(&mut self.target.document, source);
        let source = source.spec.clone();

        self.describe_plant(&spec.name, &engine, &config);

        // An unfinished or recreated forest may already have data in that account.
        let is_empty = self.executor.is_new && inputs.lost.is_none();
        if is_empty && engine.kind == EngineKind::NatsServer && spec.limit_unused_default_account() {
            self.target.summary.notes.push(DEFAULT_ACCOUNT_NOTE.to_owned());
        }

        self.validate_first_options(&spec, &config, &engine).await?;
        self.require_no_rollout(&spec.name, &config)?;
        self.target.document.commit_server_config(&config);

        if self.executor.is_new {
            self.target.document.requires_tunnel = wants_tunnel(&spec, Some(engine.kind));
        }
        self.target.set_settings(spec, certificate, &self.observed)?;
        self.note_private_ca();
        // A forest is recreated as it was, whatever this machine's variables are.
        if inputs.lost.is_none() {
            self.set_bucket_credentials(&source)?;
            self.set_notify_variables()?;
        }
        self.set_passwords(&source, |_| inputs.lost.is_none())
    }

    /// Gives a new forest its defaults, which are those of the `lost` one if it is recreated from that one's `spec`.
    fn store_defaults(
        &mut self,
        spec: &mut ForestSpec,
        lost: Option<&ForestDocument>,
    ) -> Result<(), CliError> {
        let mut defaults = ForestDefaults::for_new_forest(spec.provider);
        if let Some(lost) = lost {
            defaults = deployment::section(lost)?;
            // The new forest may have another kind of share.
            defaults.remove_from(spec);
        }
        // A built-in share holds no backups.
        if self.target.document.share.is_some() {
            defaults.backup = None;
        }

        if self.executor.is_new {
            deployment::set(&mut self.target.document, &defaults);
        }
        Ok(())
    }

    /// Returns whether `plant cloud` has chosen nats-server without being told to. A user of the earlier morpheus
    /// may expect NimsForest from that command.
    fn may_expect_nimsforest(&self, spec: &ForestSpec, engine: &PlantedEngine) -> bool {
        engine.kind == EngineKind::NatsServer
            && spec.provider == Some(MachineProviderKind::Hetzner)
            && self.source == super::ChangeSource::CommandLine
            && self.executor.is_new
            && self.executor.options.binaries.named_engine().is_none()
    }

    /// Adds the members of a new forest, or checks that an interrupted plant has as many as `spec`.
    fn add_founders(&mut self, spec: &ForestSpec) -> Result<(), CliError> {
        let id = &spec.name;
        let founders = self.observed.members().len();
        let count = spec.node_count().map_or(founders.max(1), usize::from);
        if !self.target.is_planting() {
            return Err(name_taken_error(id));
        }
        if founders > 0 && founders != count {
            let message = format!("forest {id} has an unfinished plant with {founders} nodes");
            let next = format!("finish it with `morpheus node repair {id}`, or tear the forest down");
            return Err(CliError::new(Reason::NameTaken, message).with_next(next));
        }

        self.target.add_members(count - founders)
    }

    /// Prepares the order of the founders' machines, and checks the engine that it selects against `spec`.
    async fn order_founders(
        &mut self,
        spec: &mut ForestSpec,
        inputs: &NewForestInputs<'_>,
    ) -> Result<PlantedEngine, CliError> {
        let named = self.executor.options.binaries.named_engine();
        let mistake = named.and_then(|(engine, _)| {
            check_engine(engine, spec, &self.target.document.engine_files, inputs.accept_exposure).err()
        });

        // A resumed or recreated forest has its settings already, whichever device planted it.
        if self.executor.is_new && inputs.lost.is_none() {
            let defaults = &self.executor.forest.provider.services.server_defaults;
            spec.hetzner.fill_server_settings(defaults);
            self.executor.options.binaries.hetzner.fill_server_settings(defaults);
        }
        spec.hetzner.fill_server_settings(&self.observed.document.spec.hetzner);

        let document = &mut self.target.document;
        // The order needs the servers' settings now. The keys follow with the rest of the spec.
        let ssh_keys = document.spec.hetzner.ssh_keys.clone();
        document.spec.hetzner = HetznerSpec { ssh_keys, ..spec.hetzner.clone() };
        let nodes = document.membership.ids();
        self.executor.options.binaries.needs_auxiliary_server =
            auxiliary_server::purpose_with(document, spec).is_some();

        // A mistake in the command is reported before any problem of a machine, such as a port that is in use. A binary of
        // the wrong kind comes first, because it may be the cause of that mistake.
        let quote = match order_machines(&mut self.executor, document, &nodes, &self.registry).await {
            Ok(quote) => quote,
            Err(error) if error.reason == Reason::BinaryKind => return Err(error),
            Err(error) => return Err(mistake.unwrap_or(error)),
        };

        let engine = PlantedEngine {
            kind: quote.binaries.engine_kind,
            local_path: quote.local_engine.clone(),
            pinned_url: quote.binaries.pinned_engine_url(),
        };
        check_engine(engine.kind, spec, &document.engine_files, inputs.accept_exposure)?;
        Ok(engine)
    }

    /// Adds the new forest, its files and its variables to the plan's summary.
    fn describe_plant(&mut self, id: &ForestId, engine: &PlantedEngine, config: &ServerConfig) {
        let document = &self.target.document;
        let summary = &mut self.target.summary;

        let detail = format!(
            "a new {} forest that runs {}",
            self.executor.forest.record.provider,
            engine.kind.display_name()
        );
        summary.changes.push(PlannedChange::new(ChangeAction::Plant, id.as_str(), detail));
        if let Some(url) = &engine.pinned_url {
            summary.add(ChangeAction::Add, "engine.binary", url.to_string());
        }

        summary
            .changes
            .extend(engine_files::describe_changes(&EngineFiles::default(), &document.engine_files));
        summary.warnings.extend(engine_files::describe_unset_variables(document));
        let variables: BTreeSet<&String> = document.env.keys().chain(config.secrets.keys()).collect();
        summary.changes.extend(variables.into_iter().map(|name| PlannedChange::upload(name)));
    }

    /// Has the engine check `config` on this machine, or notes in the summary why it cannot.
    async fn validate_first_options(
        &mut self,
        spec: &ForestSpec,
        config: &ServerConfig,
        engine: &PlantedEngine,
    ) -> Result<(), CliError> {
        let summary = &mut self.target.summary;
        let is_unconfirmed = self.executor.is_spec_unconfirmed;

        // The engine of an unfinished forest may come from a machine that the spec names.
        if self.executor.options.binaries.has_unconfirmed_servers || is_unconfirmed && !self.executor.is_new {
            summary.defer_check("the version of nats-server, and whether it accepts the options, because that runs the binary");
        } else if is_unconfirmed && !config.secrets.is_empty() {
            summary.defer_check(server_options::OPTIONS_WITH_SECRETS);
        } else {
            let config = config.clone().with_accounts_of(spec);
            let validation = server_options::validate_locally(&config, engine.local_path.as_deref()).await?;
            if validation == server_options::LocalValidation::Unavailable {
                let note = "the forest's nats-server cannot run on this machine, so only the new nodes will check `server` and the accounts";
                summary.notes.push(note.to_owned());
            }
        }
        Ok(())
    }

    /// Refuses a `config` that the running founders of an interrupted plant would have to roll out.
    fn require_no_rollout(&self, id: &ForestId, config: &ServerConfig) -> Result<(), CliError> {
        // A forest is unfinished while one founder is missing, so the others may already hold data.
        if self.observed.reports().any(|report| report.leader.is_some())
            && *config != self.target.document.committed_server_config()
        {
            let message = format!(
                "forest {id} is unfinished but already serves JetStream, and a plant cannot change `server` or \
                 `jetstream` one node at a time; nothing was changed"
            );
            let next = format!("finish it with `morpheus node repair {id}`, then run this command again");
            return Err(CliError::new(Reason::NotSupported, message).with_next(next));
        }
        Ok(())
    }
}

fn name_taken_error(forest: &ForestId) -> CliError {
    let message = format!("forest {forest} already exists");
    let next = format!("see `morpheus status {forest}`, or choose another --name");
    CliError::new(Reason::NameTaken, message).or_next(next)
}

/// Copies what a spec does not hold from `source`, the document of an unfinished plant or of a lost forest.
fn inherit_credentials_and_retired_accounts(document: &mut ForestDocument, source: &ForestDocument) {
    document.user_credentials.clone_from(&source.user_credentials);
    document.retired_passwords.clone_from(&source.retired_passwords);
    document.retired_keys.clone_from(&source.retired_keys);
    document.bucket_credentials.clone_from(&source.bucket_credentials);
    document.notify_variables.clone_from(&source.notify_variables);
    // A backup may have streams that a cancelled removal has left in such an account.
    document.retired_accounts.clone_from(&source.retired_accounts);
}

/// Rejects what does not apply to the engine that the provider selected, which may come from config.yaml.
fn check_engine(
    kind: EngineKind,
    spec: &ForestSpec,
    files: &EngineFiles,
    accept_exposure: bool,
) -> Result<(), CliError> {
    let is_nimsforest = kind == EngineKind::Nimsforest;
    if let Some(requested) = spec.engine.kind.filter(|requested| *requested != kind) {
        let message =
            format!("the forest's engine.kind is {}, but no such binary was named", requested.as_str());
        return Err(CliError::usage(message).with_next("set engine.binary"));
    }

    if kind == EngineKind::NatsServer && !files.is_empty() {
        return Err(CliError::usage(
            "--file applies only to NimsForest; nats-server reads no additional files",
        ));
    }

    if kind == EngineKind::NatsServer && accept_exposure {
        let message = "--accept-exposure applies only to NimsForest, and this forest would run nats-server";
        return Err(CliError::usage(message).with_next("omit it"));
    }

    if is_nimsforest && let Some(key) = spec.jetstream.key_ignored_by_embedded_server() {
        let message = format!("{key} cannot be applied, because {EMBEDDED_SERVER_RESTRICTION}");
        let next =
            "plant without --sync and without the `jetstream` section of config.yaml, or use nats-server";
        return Err(CliError::usage(message).with_next(next));
    }

    if is_nimsforest && spec.provider == Some(MachineProviderKind::Local) && !accept_exposure {
        return Err(CliError::usage(EXPOSURE_MESSAGE).with_next(EXPOSURE_ADVICE));
    }
    Ok(())
}
