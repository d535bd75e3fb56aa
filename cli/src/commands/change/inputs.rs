//! The edits of a target that need this machine's files and variables: certificates, secrets, binaries and engine files.

use std::collections::BTreeSet;
use std::path::PathBuf;

use forest_basics::binary::EngineKind;
use forest_basics::binary_location::BinaryLocation;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_core::backup_location::BucketCredentials;
use forest_core::nats::jetstream_config::EMBEDDED_SERVER_RESTRICTION;
use forest_core::nats::names::NatsUserName;
use forest_core::signed_document::{ForestDocument, ShareLocation};
use forest_core::spec::engine_files::EngineFiles;
use forest_core::spec::server_config::ServerConfig;
use forest_core::spec::{
    BackupSpec, EngineSpec, ForestSpec, HetznerSpec, MachineProviderKind, NotifySpec, PortSpec,
};
use forest_core::streams::InventoryCompleteness;
use serde_json::Value;

use crate::args::EngineEnvAndFileArgs;
use crate::binaries::engine_binary::{StandbyServerRequirement, find_or_download_release};
use crate::binaries::upgrade_check::{self, PreUpgradeForestState};
use crate::clients::passwords;
use crate::clients::supplied_certificate::{is_publicly_trusted, load_supplied_certificate};
use crate::commands::change::Change;
use crate::commands::change::standby::StandbyServerChoice;
use crate::config::{UploadGuard, operator_key};
use crate::error::CliError;
use crate::execute::binaries::inspect_new_binaries;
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
use crate::plan::{BinaryRoles, engine_files};
use crate::record::deployment;
use crate::record::launch_options::{EngineEnvAndFiles, StoredEngineLaunchOptions};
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

/// The binaries that an upgrade names. Those that it does not name stay.
#[derive(Debug, Default)]
pub(crate) struct UpgradeInputs {
    pub(crate) agent: Option<PathBuf>,
    pub(crate) engine: Option<BinaryLocation>,
    /// The nats-server beside NimsForest.
    pub(crate) standby: Option<PathBuf>,
    /// A release of nats-server, instead of `engine`, or in a NimsForest forest instead of `standby`.
    pub(crate) version: Option<NatsVersion>,
    /// Whether to download `engine` even if it is the URL from which the forest's engine came.
    pub(crate) refreshes_url: bool,
    pub(crate) allow_downgrade: bool,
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

    /// Reads the credentials for the target's bucket. If their variables are not set, the forest keeps its credentials,
    /// provided that the spec `before` has named the same variables.
    ///
    /// # Errors
    /// Fails with `usage` if they are missing, or must not be uploaded.
    fn set_bucket_credentials(&mut self, before: &ForestSpec) -> Result<(), CliError> {
        let ForestDocument { spec, bucket_credentials, .. } = &mut self.target.document;
        let Some(names) = spec.backup.as_ref().and_then(BackupSpec::credential_variables) else {
            return Ok(());
        };

        let is_known = bucket_credentials.is_some()
            && before.backup.as_ref().and_then(BackupSpec::credential_variables) == Some(names);
        let guard = self.executor.cx.upload_guard();
        let [id, secret] = names;
        match (guard.read_variable(id)?, guard.read_variable(secret)?) {
            (Some(access_key_id), Some(secret_access_key)) => {
                let credentials =
                    Some(BucketCredentials { access_key_id, secret_access_key, session_token: None });
                if *bucket_credentials != credentials {
                    self.target.summary.changes.extend(names.map(PlannedChange::upload));
                    *bucket_credentials = credentials;
                }
            }
            (None, None) if is_known => {
                tracing::info!("{id} and {secret} are not set, so the nodes keep their credentials");
            }
            _ => {
                let message = format!(
                    "the credentials for backup.to are in {id} and {secret}, which must both be set; nothing was \
                     changed"
                );
                let next = format!("run `export {id}=… {secret}=…` first");
                return Err(CliError::usage(message).with_next(next));
            }
        }

        self.target.check_changed_bucket(&self.observed);
        Ok(())
    }

    /// Reads the variables of the target's `notify` section. One that is not set keeps its value.
    ///
    /// # Errors
    /// Fails with `usage` if one has no value yet, is not a URL, or must not be uploaded.
    fn set_notify_variables(&mut self) -> Result<(), CliError> {
        let ForestDocument { spec, notify_variables, .. } = &mut self.target.document;
        let summary = &mut self.target.summary;
        for name in spec.notify.variables() {
            match self.executor.cx.upload_guard().read_variable(name)? {
                Some(url) if NotifySpec::origin_of(url.expose()).is_some() => {
                    if notify_variables.insert(name.to_owned(), url.clone()) != Some(url) {
                        summary.changes.push(PlannedChange::upload(name));
                    }
                }
                None if notify_variables.contains_key(name) => {
                    tracing::info!("{name} is not set, so the nodes keep its URL");
                }
                _ => {
                    let message = format!("notify needs an HTTP or HTTPS URL in {name}; nothing was changed");
                    let next = format!("run `export {name}=…` first");
                    return Err(CliError::usage(message).with_next(next));
                }
            }
        }
        Ok(())
    }

    /// Reads the passwords of the target's users that `is_selected`. A user whose variable is not set keeps its password,
    /// provided that the spec `before` has named the same variable.
    ///
    /// # Errors
    /// Fails with `usage` if a password is missing or invalid.
    pub(crate) fn set_passwords(
        &mut self,
        before: &ForestSpec,
        is_selected: impl Fn(&NatsUserName) -> bool,
    ) -> Result<(), CliError> {
        let ForestDocument { spec, user_credentials, .. } = &mut self.target.document;
        let earlier_users = before.users();
        for (name, (_, user)) in spec.users().into_iter().filter(|(name, _)| is_selected(name)) {
            let Some(variable) = user.password_variable() else { continue };
            let stored = &mut user_credentials.entry(name.clone()).or_default().password_hash;
            let is_known = stored.is_some()
                && earlier_users.get(name).is_some_and(|(_, earlier)| earlier.password == user.password);
            match passwords::read_hash(name, variable, stored.as_deref(), self.executor.cx.upload_guard())? {
                Some(hash) => *stored = Some(hash),
                None if is_known => {
                    tracing::info!("{variable} is not set, so user {name} keeps its password");
                }
                None => {
                    let message = format!(
                        "the password of user {name} is in {variable}, which is empty or not set; nothing was \
                         changed"
                    );
                    let next = format!("run `export {variable}=…` first");
                    return Err(CliError::usage(message).with_next(next));
                }
            }
        }
        Ok(())
    }

    fn set_launch_options(&mut self, inputs: &NewForestInputs<'_>) -> Result<(), CliError> {
        let guard = self.executor.cx.upload_guard();
        let mut launch = EngineEnvAndFiles::read(&inputs.launch_options, guard)?;
        if let Some(lost) = inputs.lost {
            check_restored_variables(lost, guard)?;
            launch.values.extend(lost.engine_variables().map(|(name, value)| (name.clone(), value.clone())));
            if launch.files.is_empty() {
                launch.files = engine_files::last_good(lost).previous_files;
                for (path, text) in launch.files.iter() {
                    guard.check_file(path, text.as_bytes())?;
                }
            }
        }

        // A plant that is resumed without these options keeps the signed ones.
        let document = &mut self.target.document;
        if !launch.values.is_empty() {
            let secrets = launch.values.iter().map(|(name, _)| name.clone()).collect();
            deployment::set(document, &StoredEngineLaunchOptions { secrets });
            document.env.extend(launch.values.into_iter().map(|(name, value)| (name, value.into())));
        }
        if !launch.files.is_empty() {
            document.engine_files = launch.files;
        }
        Ok(())
    }

    /// Reads the files that `engine` names and the variables that the forest lacks, and makes them the target.
    ///
    /// # Errors
    /// Fails if one is missing or must not be uploaded, and with `not_supported` if the engine is not NimsForest.
    pub(crate) fn set_engine_files(&mut self, engine: &EngineSpec) -> Result<(), CliError> {
        self.warn_of_kept_variables(&engine.env);

        let document = &self.observed.document;
        let id = &document.forest;
        let mut env = engine.env.clone();
        env.retain(|name| !document.has_engine_variable(name));

        if engine.files.is_empty() && !document.engine_files.is_empty() {
            self.executor
                .cx
                .ui
                .print_info("the spec has no engine.files, so NimsForest keeps its current files");
        }
        if env.is_empty() && engine.files.is_empty() {
            return Ok(());
        }

        if self.observed.engine_kind() != Some(EngineKind::Nimsforest) {
            let (problem, next) = match env.first() {
                Some(name) => (
                    format!("engine.env: forest {id} has no variable {name}"),
                    format!("add it with `morpheus env {id} {name}`"),
                ),
                None => (
                    format!("engine.files: forest {id} does not run NimsForest"),
                    "remove the key".to_owned(),
                ),
            };
            let message = format!("{problem}; nothing was changed");
            return Err(CliError::new(Reason::NotSupported, message).with_next(next));
        }

        let args = EngineEnvAndFileArgs { env, env_file: None, files: engine.files.clone() };
        self.target.set_engine_files(EngineEnvAndFiles::read(&args, self.executor.cx.upload_guard())?);
        Ok(())
    }

    /// Warns about each of the variables `names` that has another value on this machine. The operator may have corrected
    /// it, or may have an outdated one, so `apply` must neither take it nor ignore it silently.
    fn warn_of_kept_variables(&mut self, names: &[String]) {
        let document = &self.observed.document;
        for (name, stored) in document.engine_variables().filter(|(name, _)| names.contains(name)) {
            let Ok(Some(local)) = self.executor.cx.upload_guard().read_variable(name) else { continue };
            if local != *stored {
                self.target.summary.warnings.push(format!(
                    "{name} has another value in your environment, and the forest keeps its own; to replace it, run \
                     `morpheus env {} {name}`",
                    document.forest
                ));
            }
        }
    }

    /// Takes the users and settings from `spec`, and reads the certificate and the credentials that it names.
    pub(crate) fn set_settings(&mut self, spec: ForestSpec) -> Result<(), CliError> {
        let certificate = load_supplied_certificate(&spec.clients, Some(&self.observed.document))?;
        self.target.set_settings(spec, certificate, &self.observed)?;
        self.note_private_ca();
        let before = self.observed.document.spec.clone();
        self.set_bucket_credentials(&before)?;
        self.set_notify_variables()?;
        self.set_passwords(&before, |_| true)
    }

    /// Notes that a TLS port begins to present a supplied certificate which only senders with `ca_file` accept.
    fn note_private_ca(&mut self) {
        let before = &self.observed.document;
        let ForestDocument { spec, supplied_certificate, .. } = &self.target.document;
        let is_new = *supplied_certificate != before.supplied_certificate || spec.ports != before.spec.ports;
        let is_presented = spec.ports.values().any(PortSpec::presents_client_certificate);
        if let Some(certificate) = supplied_certificate
            && is_new
            && is_presented
            && !is_publicly_trusted(certificate, &spec.clients.hostnames)
        {
            let note = "the TLS ports present a certificate from a private CA, which public services do not trust; for \
                those, give the port `certificate: auto`";
            self.target.summary.notes.push(note.to_owned());
        }
    }

    /// Finds and checks the binaries of an upgrade, and makes their digests the target.
    ///
    /// # Errors
    /// Fails if a binary does not suit the nodes or their stores.
    pub(crate) async fn set_binaries(&mut self, inputs: UpgradeInputs) -> Result<(), CliError> {
        let UpgradeInputs { agent, mut engine, standby, mut version, refreshes_url, allow_downgrade } =
            inputs;
        let LocatedForest { provider, record, nodes } = &self.executor.forest;
        let is_nimsforest = self.observed.engine_kind() == Some(EngineKind::Nimsforest);
        let standby_release = version.take_if(|_| is_nimsforest).map(StandbyServerChoice::Release);
        let standby = standby.map(StandbyServerChoice::File).or(standby_release);
        let mut roles =
            BinaryRoles { agent: agent.is_some(), engine: engine.is_some(), standby: standby.is_some() };
        // The role stays selected, so that a node which runs another binary gets the stored copy.
        if !refreshes_url && let Some(signed) = &record.binaries {
            engine = engine.filter(|location| !signed.has_engine_from(location));
        }

        if let Some(version) = version {
            version.require_supported("the requested release")?;

            let signed = self.observed.document.spec.engine.version;
            let has_unfinished_work = self.observed.document.unfinished_operations().next().is_some();
            let differs =
                self.observed.server_versions().iter().chain(&signed).any(|other| *other != version);
            roles.engine = differs || has_unfinished_work && signed.is_some();
            if differs {
                engine =
                    find_or_download_release(version, self.node_architecture()?, self.executor.downloader())
                        .await?
                        .into_path()
                        .map(BinaryLocation::File);
            }
        }
        if roles == BinaryRoles::default() {
            return Ok(());
        }

        let may_run = !self.executor.options.binaries.has_unconfirmed_servers;
        let mut files = inspect_new_binaries(
            provider,
            record,
            agent.as_deref(),
            engine.as_ref(),
            may_run,
            self.executor.cx.ui,
        )
        .await?;

        if roles.engine {
            let wait = self.executor.forest.await_probes(
                &nodes.targets,
                upgrade_check::REPORT_TIMEOUT,
                upgrade_check::running_versions,
            );
            let (Ok(running) | Err(running)) = wait.await;
            let stores = PreUpgradeForestState::new(running, &nodes.targets, &self.registry, &record.id);
            match engine.as_ref().and_then(BinaryLocation::as_path) {
                _ if is_nimsforest && let Some(contents) = files.engine_contents() => {
                    stores.check_standby_servers(StandbyServerRequirement::of(contents))?;
                }
                Some(path) if may_run => version = upgrade_check::node_server_version(path).await.or(version),
                Some(_) if record.binaries.as_ref() == Some(&files.binaries) => {
                    version = self.observed.document.spec.engine.version;
                }
                Some(path) => {
                    version = upgrade_check::recorded_version(path);
                    self.target.summary.defer_check(
                        "the version of engine.binary, and whether it suits the stores, because that runs it",
                    );
                }
                None => {}
            }

            // A rollback names the version to which it returns, which a forest that was planted from a file has not signed.
            let signed = &mut self.target.document.spec.engine.version;
            if signed.is_none() && !is_nimsforest {
                *signed = self.observed.server_versions().pop_first();
            }

            if let Some(version) = version {
                let streams = if allow_downgrade { self.executor.read_streams().await.ok() } else { None };
                let streams =
                    streams.filter(|streams| streams.completeness != InventoryCompleteness::Unknown);
                stores.check_target_version(version, allow_downgrade, streams.as_ref())?;
            }
        }

        if let Some(choice) = standby {
            version = self.add_standby_server(choice, &mut files).await?;
        }

        self.target.set_binaries(&Some(files.binaries.clone()), roles, version, allow_downgrade)?;
        self.executor.inputs.new_binaries = Some(files);
        // New nodes of the same plan are ordered before the engine has been copied anywhere.
        if let Some(location) = engine {
            self.executor.options.binaries.set_engine(self.observed.engine_kind(), location);
        }
        Ok(())
    }

    /// Returns the CPU architecture of the signed binaries, such as `x86_64`.
    pub(crate) fn node_architecture(&self) -> Result<&str, CliError> {
        let record = &self.executor.forest.record;
        record.binaries.as_ref().map(|binaries| binaries.architecture.as_str()).ok_or_else(|| {
            let message = format!("the architecture of the nodes of {} is not known", record.id);
            let next = "name the files with --agent-binary and --engine-binary";
            CliError::new(Reason::NotSupported, message).with_next(next)
        })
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

/// Checks the variables in the backup of a `lost` forest. Another operator, with other credentials, may have set them.
fn check_restored_variables(lost: &ForestDocument, guard: UploadGuard<'_>) -> Result<(), CliError> {
    for (name, value) in lost.variables() {
        if let Err(error) = guard.check_variable(name, value.expose()) {
            let next = format!(
                "the variable comes from the backup, so first create forest {} with `morpheus apply -f FILE`",
                lost.forest
            );
            return Err(error.with_next(next));
        }
    }
    Ok(())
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
