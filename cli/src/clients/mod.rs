//! The files and settings for external clients: keys, certificates, URLs and `nats` contexts.

pub(crate) mod client_endpoints;
pub(crate) mod https_urls;
pub(crate) mod ingress;
pub(crate) mod keyring;
pub(crate) mod passwords;
pub(crate) mod retired_keys;
pub(crate) mod supplied_certificate;
pub(crate) mod url_check;
