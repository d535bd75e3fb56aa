//! The record of what morpheus has deployed to a forest. It is part of the signed document, so every operator's
//! machine has it and no node can change it.
//!
//! The registry lists binaries too, but only so that unused files can be deleted from the share. If it
//! selected them, an attacker on one node could make all others run arbitrary code as root.

use forest_basics::binary_location::BinaryLocation;
use forest_basics::reason::Reason;
use forest_core::signed_document::{ForestDocument, LOAD_BALANCER_SECTION, SignedLoadBalancer};
use forest_core::spec::MachineProviderKind;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::error::CliError;
use crate::record::artifacts::NodeBinaries;
use crate::record::launch_options::StoredEngineLaunchOptions;
use crate::record::loopback::LoopbackNetwork;
use crate::record::{ForestLifecycleStatus, ForestRecord};
use crate::share::registry_client::{BINARIES_SECTION, RegistryClient};

/// The advice for a machine that may know only an earlier forest of the same name.
pub(crate) const RECREATED_ADVICE: &str = "if an operator has restored the forest or planted it again, run \
    `morpheus auth operator trust FILE KEY` with its current spec file and that operator's public key";

/// A section of [`ForestDocument::deployment`]. An absent section has its default value.
pub(crate) trait DeploymentSection: Default + PartialEq + Serialize + DeserializeOwned {
    /// The section's key.
    const KEY: &'static str;
}

/// The forest's provisioning ID. Unlike the document's instance, it survives `morpheus auth operator recover`.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ProvisioningId(pub(super) String);

impl DeploymentSection for ProvisioningId {
    const KEY: &'static str = "provisioning";
}

impl DeploymentSection for Option<MachineProviderKind> {
    const KEY: &'static str = "provider";
}

impl DeploymentSection for Option<LoopbackNetwork> {
    const KEY: &'static str = "network";
}

/// The binaries that the nodes should run. They are `None` after a recovery from scratch.
pub(crate) type SignedBinaries = Option<NodeBinaries>;

impl DeploymentSection for SignedBinaries {
    const KEY: &'static str = BINARIES_SECTION;
}

impl DeploymentSection for StoredEngineLaunchOptions {
    const KEY: &'static str = "launch_options";
}

impl DeploymentSection for SignedLoadBalancer {
    const KEY: &'static str = LOAD_BALANCER_SECTION;
}

/// The name of the spec file with which `apply` last changed the forest, without its directory.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SpecFileName(pub(crate) Option<String>);

impl DeploymentSection for SpecFileName {
    const KEY: &'static str = "spec_file";
}

/// The dotted keys that the spec file leaves out, among those for which `apply` then keeps the forest's value.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SpecFileOmissions(pub(crate) Vec<String>);

impl DeploymentSection for SpecFileOmissions {
    const KEY: &'static str = "spec_file_omissions";
}

/// Returns the provisioning ID of the forest that `document` describes, unless nothing has been deployed to it.
pub(crate) fn provisioning_id(document: &ForestDocument) -> Option<&str> {
    document.deployment.get(ProvisioningId::KEY).and_then(Value::as_str)
}

/// Returns the URL and the digest of the engine in `document`, or `None` if it is not known to have come from a URL.
pub(crate) fn pinned_engine_url(document: &ForestDocument) -> Option<BinaryLocation> {
    section::<SignedBinaries>(document).ok()??.pinned_engine_url()
}

/// Returns a section of `document`.
///
/// # Errors
/// Fails with `share_format` if a version of morpheus with another format wrote it.
pub(crate) fn section<T: DeploymentSection>(document: &ForestDocument) -> Result<T, CliError> {
    let Some(stored) = document.deployment.get(T::KEY) else { return Ok(T::default()) };
    T::deserialize(stored).map_err(|err| {
        let message =
            format!("cannot read deployment.{} in the signed document of {}: {err}", T::KEY, document.forest);
        let next = "use the version of morpheus that last changed the forest";
        CliError::new(Reason::ShareFormat, message).with_next(next)
    })
}

/// Reads a section of the newest verified document of the forest in `record`.
///
/// # Errors
/// Fails if the document cannot be verified, or belongs to another forest of the same name.
pub(crate) fn read<T: DeploymentSection>(
    registry_client: &RegistryClient,
    record: &ForestRecord,
) -> Result<T, CliError> {
    let document = registry_client.documents().read_signed(&record.id);
    match document.and_then(|document| require_same_forest(&document, record).map(|()| document)) {
        // A plant records the forest before it signs the document, and a teardown deletes the document first.
        Err(error)
            if record.status != ForestLifecycleStatus::Active
                && matches!(error.reason, Reason::DocumentMissing | Reason::DocumentForeign) =>
        {
            Ok(T::default())
        }
        document => section(&document?),
    }
}

/// Applies `change` to the document of the forest in `record` and signs the result, unless nothing changes. `change` may
/// run repeatedly.
///
/// # Errors
/// Fails like [`read`] and [`SignedDocuments::update_signed`](crate::share::registry_client::SignedDocuments::update_signed).
pub(crate) fn update(
    registry_client: &RegistryClient,
    record: &ForestRecord,
    change: impl Fn(&mut ForestDocument) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let change_document = |document: &mut ForestDocument| {
        require_same_forest(document, record)?;
        change(document)
    };
    registry_client.documents().update_signed(&record.id, change_document).map(drop)
}

/// Replaces a section of `document` with `value`.
pub(crate) fn set<T: DeploymentSection>(document: &mut ForestDocument, value: &T) {
    if *value == T::default() {
        document.deployment.remove(T::KEY);
    } else {
        document.deployment.insert(T::KEY.to_owned(), json!(value));
    }
}

/// Returns whether `document` names a provider's forest. That of a hand-made forest does not, and neither does the empty
/// one with which a plant begins.
pub(crate) fn is_planted(document: &ForestDocument) -> bool {
    provisioning_id(document).is_some()
}

pub(crate) fn require_same_forest(document: &ForestDocument, record: &ForestRecord) -> Result<(), CliError> {
    if provisioning_id(document).is_none_or(|id| id == record.provisioning_id) {
        return Ok(());
    }
    let forest = &record.id;
    let message =
        format!("this machine's signed document and the registry describe different forests named {forest}");
    let next = format!(
        "{RECREATED_ADVICE}; run `morpheus auth operator sign {forest}` only if the share was tampered with"
    );
    Err(CliError::new(Reason::DocumentForeign, message).with_next(next))
}
