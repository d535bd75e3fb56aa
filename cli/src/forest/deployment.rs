//! The record of what morpheus has deployed to a remote forest. It is part of the signed document, so every operator's
//! machine has it and no node can change it.
//!
//! The registry lists binaries and engine files too, but only so that unused files can be deleted from the share. If it
//! selected them, an attacker on one node could make all others run arbitrary code as root.

use forest_core::reason::Reason;
use forest_core::signed_document::ForestDocument;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::artifacts::NodeBinariesOnShare;
use super::launch_options::StoredEngineLaunchOptions;
use super::record::{ForestLifecycleStatus, ForestRegistryRecord};
use crate::error::CliError;
use crate::registry_client::{BINARIES_SECTION, RegistryClient};

/// The key of the forest's provisioning ID. Unlike the document's instance, it survives `morpheus operator recover`.
const PROVISIONING_KEY: &str = "provisioning";

/// A section of [`ForestDocument::deployment`]. An absent section has its default value.
pub(crate) trait DeploymentSection: Default + PartialEq + Serialize + DeserializeOwned {
    /// The section's key.
    const KEY: &'static str;
}

/// The binaries for new nodes. They are `None` until the first node is created, and after a recovery from scratch.
pub(crate) type SignedBinaries = Option<NodeBinariesOnShare>;

impl DeploymentSection for SignedBinaries {
    const KEY: &'static str = BINARIES_SECTION;
}

impl DeploymentSection for StoredEngineLaunchOptions {
    const KEY: &'static str = "launch_options";
}

/// Returns the provisioning ID of the forest that `document` describes, unless nothing has been deployed to it.
pub(crate) fn provisioning_id(document: &ForestDocument) -> Option<&str> {
    document.deployment.get(PROVISIONING_KEY).and_then(Value::as_str)
}

/// Returns a section of `document`.
///
/// # Errors
/// Fails with `share_format` if a version of morpheus with another format wrote it.
pub(crate) fn section<T: DeploymentSection>(document: &ForestDocument) -> Result<T, CliError> {
    let Some(stored) = document.deployment.get(T::KEY) else { return Ok(T::default()) };
    T::deserialize(stored).map_err(|err| {
        let message = format!(
            "cannot read deployment.{} in the signed document of {}: {err}; use the version of morpheus that last \
             changed the forest",
            T::KEY,
            document.forest
        );
        CliError::new(Reason::ShareFormat, message)
    })
}

/// Reads a section of the newest verified document of the forest in `record`.
///
/// # Errors
/// Fails if the document cannot be verified, or belongs to another forest of the same name.
pub(crate) fn read<T: DeploymentSection>(
    registry_client: &RegistryClient,
    record: &ForestRegistryRecord<SignedBinaries>,
) -> Result<T, CliError> {
    let document = registry_client.read_signed(&record.id);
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

/// Applies `change` to a section and signs the result, unless nothing changes. `change` may run repeatedly.
///
/// # Errors
/// Fails like [`read`] and [`RegistryClient::update_signed`].
pub(crate) fn update<T: DeploymentSection>(
    registry_client: &RegistryClient,
    record: &ForestRegistryRecord<SignedBinaries>,
    change: impl Fn(&mut T),
) -> Result<(), CliError> {
    let change_document = |document: &mut ForestDocument| {
        require_same_forest(document, record)?;
        let mut changed = section(document)?;
        change(&mut changed);
        if changed != section::<T>(document)? {
            document.deployment.insert(PROVISIONING_KEY.to_owned(), json!(record.provisioning_id));
            document.deployment.insert(T::KEY.to_owned(), json!(changed));
        }
        Ok(())
    };
    registry_client.update_signed(&record.id, change_document).map(drop)
}

/// Replaces a section with `value`.
///
/// # Errors
/// Fails like [`update`].
pub(crate) fn replace<T: DeploymentSection + Clone>(
    registry_client: &RegistryClient,
    record: &ForestRegistryRecord<SignedBinaries>,
    value: &T,
) -> Result<(), CliError> {
    update(registry_client, record, |section: &mut T| section.clone_from(value))
}

fn require_same_forest(
    document: &ForestDocument,
    record: &ForestRegistryRecord<SignedBinaries>,
) -> Result<(), CliError> {
    if provisioning_id(document).is_none_or(|id| id == record.provisioning_id) {
        return Ok(());
    }
    let forest = &record.id;
    let message = format!(
        "this machine's signed document and the registry describe different forests named {forest}; if the forest was \
         planted again from another machine, run `morpheus operator trust {forest} KEY` with the key that `morpheus \
         operator key` prints there"
    );
    Err(CliError::new(Reason::DocumentForeign, message))
}

#[cfg(test)]
mod tests {
    use forest_core::signed_document::OperatorKey;

    use super::*;
    use crate::config::RegistryConfig;
    use crate::environment::EnvironmentVariables;

    #[test]
    fn second_machine_reads_a_section_only_from_a_verified_document_of_the_same_forest() {
        let share = tempfile::tempdir().unwrap();
        let key = OperatorKey::generate().unwrap();
        let machine = |name: &str| {
            let home = share.path().join(name);
            let variables =
                [("HOME", home.to_str().unwrap()), ("MORPHEUS_OPERATOR_KEY", key.seed().expose())];
            let config = RegistryConfig::Directory(share.path().join("registry.json"));
            RegistryClient::open_configured(config)
                .unwrap()
                .with_operator(None, &EnvironmentVariables::from(variables))
        };
        let grove = "grove".parse().unwrap();
        let record = |id: &str| {
            ForestRegistryRecord::from_machines(&grove, json!({"provisioning": id}), Vec::new()).unwrap()
        };
        let read_on = |name: &str, id: &str| read::<StoredEngineLaunchOptions>(&machine(name), &record(id));
        let options = StoredEngineLaunchOptions { secrets: vec!["API_TOKEN".to_owned()], files: Vec::new() };
        machine("first").ensure_signed(&grove, Some("p1"), |_| true).unwrap();
        replace(&machine("first"), &record("p1"), &options).unwrap();

        assert_eq!(read_on("second", "p1"), Ok(options));
        assert_eq!(read_on("second", "p2").unwrap_err().reason, Reason::DocumentForeign);

        let path = share.path().join("secrets/grove.signed.json");
        std::fs::write(&path, std::fs::read_to_string(&path).unwrap().replace("API_TOKEN", "FORGED"))
            .unwrap();
        assert_eq!(read_on("third", "p1").unwrap_err().reason, Reason::UnsignedChange);
    }
}
