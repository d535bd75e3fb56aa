//! The two steps in which the CA of a forest with external clients is replaced.
//!
//! A client rejects a certificate from a CA that it does not know. `--ca` therefore only publishes a bundle with the
//! current and the new CA, and `--switch-ca` changes the servers' certificates once the clients have that bundle.

use forest_core::id::ForestId;
use forest_core::signed_document::ForestDocument;

use crate::error::CliError;
use crate::forest::keyring::ClientCredentialStore;
use crate::forest::report::{ClientCaBundleReport, MultiNodeCommandReport};
use crate::forest::rotation::generate_ca;
use crate::provider::CliCommandContext;
use crate::registry_client::RegistryClient;
use crate::ui::{CliCommandResult, Ui};

/// Returns whether external clients verify the servers with the forest's CA.
pub(crate) fn is_used_by_clients(document: &ForestDocument) -> bool {
    let clients = document.clients();
    !clients.users.is_empty() && clients.certificate.is_none()
}

/// Removes any prepared CA from the signed document.
pub(super) fn discard_prepared(registry_client: &RegistryClient, forest: &ForestId) -> Result<(), CliError> {
    registry_client.update_signed(forest, |document| {
        document.credentials.prepared_ca = None;
        Ok(())
    })?;
    Ok(())
}

/// Prepares a new CA, unless one is prepared already, and writes the bundle for the clients.
pub(super) fn prepare(
    registry_client: &RegistryClient,
    forest: &ForestId,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let new_ca = generate_ca(forest)?;
    let document = registry_client.update_signed(forest, |document| {
        // Some clients may already have the bundle from an earlier run.
        document.credentials.prepared_ca.get_or_insert_with(|| new_ca.clone());
        Ok(())
    })?;
    let bundle = write_bundle(&document, cx)?;
    let outcome = match document.credentials.prepared_ca == Some(new_ca) {
        true => format!("prepared a new CA for forest {forest}"),
        false => format!(
            "kept the CA that was prepared for forest {forest} earlier (--discard-prepared replaces it)"
        ),
    };
    let text = format!(
        "{outcome}; the servers still use the current CA and passwords\n\
         bundle:   {} (both CAs)\n\
         next:     give the bundle to every external client and restart the client, then run \
         `morpheus rotate-secrets {forest} --switch-ca`",
        bundle.ca_file
    );
    let mut report = MultiNodeCommandReport::new(forest, "rotate-secrets", Vec::new(), None);
    report.ca_bundle = Some(bundle);
    Ok(CliCommandResult::new(&report, text))
}

/// Asks the operator to confirm that the clients have the bundle. Fails if no CA has been prepared.
pub(super) fn confirm_switch(document: &ForestDocument, ui: &Ui) -> Result<(), CliError> {
    let forest = &document.forest;
    let Some(prepared) = &document.credentials.prepared_ca else {
        return Err(CliError::usage(format!(
            "forest {forest} has no prepared CA to switch to; run `morpheus rotate-secrets {forest} --ca` first"
        )));
    };
    let prompt = format!(
        "the servers of forest {forest} will switch to the CA {}; an external client that has not loaded the bundle \
         from `morpheus rotate-secrets {forest} --ca` will be locked out when it next connects",
        prepared.fingerprint()
    );
    ui.confirm(&prompt, forest.as_str())
}

/// Writes the CAs that clients should trust. It does so even on a machine that has no user's key.
pub(crate) fn write_bundle(
    document: &ForestDocument,
    cx: &CliCommandContext<'_>,
) -> Result<ClientCaBundleReport, CliError> {
    let keyring = ClientCredentialStore::for_forest(&document.forest, cx.env)?;
    keyring.write_ca(&document.credentials.client_ca_bundle())?;
    Ok(ClientCaBundleReport {
        ca_file: keyring.ca_path().display().to_string(),
        switch_pending: document.credentials.prepared_ca.is_some(),
    })
}
