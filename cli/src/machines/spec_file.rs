//! Finds the forest of a spec file, which may stand in the place of a forest's name, and trusts its operators.

use std::path::Path;

use forest_basics::reason::Reason;
use forest_core::signed_document::{ForestDocument, TrustedDocument};
use forest_core::spec::ForestSpec;
use futures::FutureExt as _;

use super::context::{CliCommandContext, open_configured_registry};
use super::listing::find_forest;
use super::shares::open_local_provider;
use super::shares::open_share_of;
use super::shares::share_of;
use super::ssh::share::{self, DiscoveredForest, built_in_forests, discover};
use crate::config;
use crate::error::CliError;
use crate::record::deployment::RECREATED_ADVICE;
use crate::share::registry_client::DocumentImport;

/// Returns whether `name`, which stands in the place of a forest's, is that of a spec file.
pub(crate) fn is_spec_file(name: &str) -> bool {
    matches!(name.rsplit_once('.'), Some((_, "yaml" | "yml")))
}

/// Returns `name`, or the name of the forest in the spec file of that name, which is [looked for](find_on_machines).
pub(super) async fn resolve_spec_file(name: &str, cx: &CliCommandContext<'_>) -> Result<String, CliError> {
    if !is_spec_file(name) {
        return Ok(name.to_owned());
    }
    let (spec, _) = config::load_spec(Path::new(name))?;
    find_on_machines(&spec, cx).boxed_local().await?;
    match find_forest(&spec.name, cx) {
        Ok(Some(_)) => accept_signers(&spec, cx)?,
        Ok(None) => share::require_reachable_machine(&spec, cx).boxed_local().await?,
        // The command reports this when it opens the forest.
        Err(_) => {}
    }
    Ok(spec.name.to_string())
}

/// Asks the machines of `spec` for its forest, and keeps their copies of its files, unless a share that this machine can
/// read has that forest.
///
/// # Errors
/// Fails if the forest's signer is not trusted, or if it has an external share and none is configured. Fails with
/// `document_foreign` if this machine knows a forest of that name on other machines.
pub(crate) async fn find_on_machines(spec: &ForestSpec, cx: &CliCommandContext<'_>) -> Result<(), CliError> {
    let id = &spec.name;
    if spec.machines.is_empty() {
        return Ok(());
    }

    cx.ssh.prefer_accounts_of(&spec.machines, cx.env)?;
    let is_available =
        open_share_of(Some(id), cx).await?.is_none_or(|share| share.storage.outage().is_none());
    if is_available && matches!(find_forest(id, cx), Ok(Some(_))) {
        return Ok(());
    }

    let Some(DiscoveredForest { document, copies, has_majority }) = discover(spec, cx).await? else {
        return Ok(());
    };
    let share = match document.content().share {
        Some(_) => share::remember(id, cx)?,
        None => open_configured_registry(cx)?.ok_or_else(|| {
            let message = format!("forest {id} has an external share");
            let next = "run `morpheus config init`, and describe that share under `registry`";
            CliError::new(Reason::ConfigInvalid, message).with_next(next)
        })?,
    };

    // A known forest is replaced only by its successor on the same machines, after a recovery or a new plant.
    let is_superseded = |known: &ForestDocument| {
        let machines = &known.spec.machines;
        has_majority
            && known.instance != document.content().instance
            && machines.iter().filter(|machine| spec.machines.contains(machine)).count() * 2 > machines.len()
    };
    match share.own_copies.read_sealed_copy(id).filter(|known| !is_superseded(known.content())) {
        // The other forest's files must not be kept, because its addresses would be taken for those of the known nodes.
        Some(known) if known.content().instance != document.content().instance => {
            let message = format!(
                "the machines of the spec have another forest named {id} than the one that this machine \
                 knows"
            );
            return if has_majority {
                Err(CliError::new(Reason::DocumentForeign, message).with_next(RECREATED_ADVICE))
            } else {
                Ok(())
            };
        }
        Some(_) => {
            if share.documents().import_signed(id, document.file())? != DocumentImport::Accepted {
                share.documents().accept_signers(id, document.file(), &spec.operator_keys())?;
            }
        }
        None => share.own_copies.save_own_copy(&document)?,
    }

    share.import_copies(id, copies);
    Ok(())
}

/// Makes this machine accept the document of the existing forest of `spec` if one of the spec's operators has signed it.
///
/// # Errors
/// Fails like [`SignedDocuments::accept_signers`](crate::share::registry_client::SignedDocuments::accept_signers), or if the configuration is invalid.
pub(crate) fn accept_signers(spec: &ForestSpec, cx: &CliCommandContext<'_>) -> Result<(), CliError> {
    let id = &spec.name;
    if spec.operators.is_empty() {
        return Ok(());
    }

    let share = match open_local_provider(cx.config_path, cx.env)? {
        Some(local) if !local.nodes_with_directory(id).is_empty() => Some(local.registry_client),
        _ => share_of(id, cx)?,
    };
    if let Some(share) = share
        && let Some(file) = share.documents().offered_by_unknown_signer(id)
    {
        share.documents().accept_signers(id, &file, &spec.operator_keys())?;
    }
    Ok(())
}

/// Returns this machine's copy of the signed document of the forest or the spec file `name`, without opening its share.
///
/// # Errors
/// Fails if the spec file is invalid.
pub(crate) fn read_own_copy(
    name: &str,
    cx: &CliCommandContext<'_>,
) -> Result<Option<TrustedDocument>, CliError> {
    let id =
        if is_spec_file(name) { Some(config::load_spec(Path::new(name))?.0.name) } else { name.parse().ok() };
    let Some(id) = id else { return Ok(None) };

    if built_in_forests(cx.env).contains(&id) {
        return Ok(share::own_copies(&id, cx).own_copies.read_sealed_copy(&id));
    }
    // A local forest works even if the configured share lacks its password.
    let Ok(Some(share)) = open_configured_registry(cx) else { return Ok(None) };
    Ok(share.own_copies.read_sealed_copy(&id))
}
