//! Opens the buckets that hold backups, and chooses the credentials.
//!
//! morpheus reads a forest's own bucket with the nodes' credentials, which are sealed in the signed document. The
//! operator's own come from the environment variables that the AWS tools use. They serve where there is no document,
//! for `backup create --to`, and for deleting, which the nodes need not be allowed to do. They never leave this
//! machine.

use std::sync::Arc;

use forest_basics::http::system_roots;
use forest_basics::id::ForestId;
use forest_basics::secret::Secret;
use forest_core::backup::{S3Storage, WritableRepository};
use forest_core::backup_location::{BucketAccess, BucketCredentials, BucketUrl};

use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;

/// Returns the repository of `forest` in `bucket`. It sends no request.
pub(crate) fn open(bucket: &BucketAccess, forest: &ForestId) -> Result<WritableRepository, CliError> {
    Ok(WritableRepository::in_directory(Arc::new(S3Storage::new(bucket, system_roots::load)?), forest))
}

/// Returns the operator's access to `url`. Whatever the environment lacks comes from the forest's `own` access, if that is
/// to the same bucket.
///
/// # Errors
/// Fails with `usage` if neither has credentials.
pub(crate) fn operator_access(
    url: BucketUrl,
    own: Option<BucketAccess>,
    env: &EnvironmentVariables,
) -> Result<BucketAccess, CliError> {
    let (endpoint, region, credentials) = match own.filter(|own| own.url.bucket == url.bucket) {
        Some(BucketAccess { endpoint, region, credentials, .. }) => (endpoint, region, Some(credentials)),
        None => (None, None, None),
    };

    let setting = |names: [&str; 2]| {
        names.iter().find_map(|name| env.get(name)).map(|text| text.trim_end_matches('/').to_owned())
    };
    let secret = |name| env.get(name).map(Secret::from);
    let exported = secret("AWS_ACCESS_KEY_ID").zip(secret("AWS_SECRET_ACCESS_KEY")).map(
        |(access_key_id, secret_access_key)| BucketCredentials {
            access_key_id,
            secret_access_key,
            session_token: secret("AWS_SESSION_TOKEN"),
        },
    );
    let credentials = exported.or(credentials).ok_or_else(|| {
        let message = format!("there are no credentials for {url}");
        let next = "export AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and for a server other than Amazon \
                    S3 also AWS_ENDPOINT_URL and AWS_REGION";
        CliError::usage(message).with_next(next)
    })?;

    Ok(BucketAccess {
        url,
        endpoint: setting(["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]).or(endpoint),
        region: setting(["AWS_REGION", "AWS_DEFAULT_REGION"]).or(region),
        credentials,
    })
}
