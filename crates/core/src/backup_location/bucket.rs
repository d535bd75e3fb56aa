//! The address of an S3-compatible bucket, and the credentials for it.

use std::fmt;
use std::str::FromStr;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use serde::{Deserialize, Serialize};

/// The start of every [`BucketUrl`].
pub const BUCKET_SCHEME: &str = "s3://";

/// A place in a bucket, written as `s3://BUCKET` or `s3://BUCKET/PREFIX`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketUrl {
    /// The name of the bucket.
    pub bucket: String,
    /// The components of the prefix.
    pub prefix: Vec<String>,
}

impl FromStr for BucketUrl {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        let is_plain = |name: &String| {
            name.chars().any(|c| c != '.')
                && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        };
        let path = text.strip_prefix(BUCKET_SCHEME).unwrap_or_default();
        let mut names: Vec<_> = path.trim_end_matches('/').split('/').map(str::to_owned).collect();
        if !names.iter().all(is_plain) {
            // The text is not quoted, because a URL can contain a password.
            let message =
                "not a URL of the form s3://BUCKET/PREFIX, with names of letters, digits, `.`, `_` and `-`";
            return Err(Fault::new(Reason::BackupUnknown, message));
        }
        Ok(Self { bucket: names.remove(0), prefix: names })
    }
}

impl fmt::Display for BucketUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{BUCKET_SCHEME}{}", self.bucket)?;
        for name in &self.prefix {
            write!(f, "/{name}")?;
        }
        Ok(())
    }
}

/// The credentials that sign requests to a bucket. They are serialized in plain text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketCredentials {
    /// The id of the access key.
    #[serde(with = "forest_basics::secret::exposed")]
    pub access_key_id: Secret,
    /// The secret of the access key.
    #[serde(with = "forest_basics::secret::exposed")]
    pub secret_access_key: Secret,
    /// The token of temporary credentials. Only an operator has those, so it is never stored or sent to a node.
    #[serde(skip)]
    pub session_token: Option<Secret>,
}

/// Everything that is needed to use a place in a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketAccess {
    /// The place that holds one repository for each forest.
    pub url: BucketUrl,
    /// The URL of the server, or `None` for Amazon S3.
    pub endpoint: Option<String>,
    /// The region for which requests are signed, or `None` for `us-east-1`.
    pub region: Option<String>,
    /// The credentials.
    pub credentials: BucketCredentials,
}
