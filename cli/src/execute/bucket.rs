//! Tests the backup bucket from a node, because the nodes are the ones that must reach it.

use forest_basics::reason::Reason;
use forest_core::backup::StoragePermissions;
use forest_core::diagnosis::suggested_command::quote_if_needed;
use forest_core::rpc;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::BackupSpec;

use crate::config::SpecSource;
use crate::error::CliError;
use crate::execute::Executor;

/// Has a node test the bucket of `document`, if that has one. Returns its permissions unless the test `is_read_only`.
pub(super) async fn check_bucket(
    executor: &Executor<'_>,
    document: &ForestDocument,
    is_read_only: bool,
) -> Result<Option<StoragePermissions>, CliError> {
    let Some(bucket) = document.backup_bucket()? else { return Ok(None) };
    let node = executor.forest.select_working_node("test the bucket").await?;
    let progress = &mut executor.cx.ui.progress();
    progress.set_status(node.as_str(), "testing the bucket");
    let result = executor.forest.call(&node, rpc::CheckBucket { bucket, is_read_only }, progress).await;
    progress.clear();
    result.map_err(|error| advise_on_bucket(error, document, executor.options.spec_source.as_deref()))
}

/// Returns the `error` of a test of the bucket of `document`, with its next step. A repair would test the signed
/// settings again, because only `apply` reads the file and the variables.
fn advise_on_bucket(error: CliError, document: &ForestDocument, source: Option<&SpecSource>) -> CliError {
    let variables = document.spec.backup.as_ref().and_then(BackupSpec::credential_variables);
    let correction = match (error.reason, variables) {
        (Reason::BackupDenied, Some([id, secret])) => {
            format!("correct the variables {id} and {secret}, or the permissions of that key")
        }
        (Reason::BackupStorage, _) => {
            "correct the bucket or its endpoint under `backup` in the spec, or let the nodes reach it"
                .to_owned()
        }
        _ => return error,
    };

    let file = match source {
        Some(source) => quote_if_needed(&source.path().to_string_lossy()),
        None => "FILE".to_owned(),
    };
    error.with_next(format!("{correction}, and then run `morpheus apply -f {file}`"))
}
