//! Creates the registry's directory on a new share.

use forest_shared_file::{DirectoryStorage as _, RegistryBackendError, RegistryBackendErrorKind};
use url::Url;

use crate::backend::WebDavBackend;

/// Creates the registry's WebDAV directory and any missing parents. Existing directories are left unchanged.
///
/// # Errors
/// Returns a [`RegistryBackendError`] if the server rejects a request or a file occupies the path.
pub fn create_dir_all(backend: &WebDavBackend) -> Result<(), RegistryBackendError> {
    create_with_parents(backend, backend.location().dir())?;
    // A server may also respond with "already exists" for a file, so verify that this is a directory.
    backend.list("").map(drop)
}

fn create_with_parents(backend: &WebDavBackend, dir: &Url) -> Result<(), RegistryBackendError> {
    let mut result = backend.mkcol(dir);
    if result.as_ref().is_err_and(|err| err.kind == RegistryBackendErrorKind::NotFound)
        && let Some(parent) = parent_url(dir)
    {
        create_with_parents(backend, &parent)?;
        result = backend.mkcol(dir);
    }
    match result {
        Err(err) if err.kind == RegistryBackendErrorKind::Exists => Ok(()),
        result => result,
    }
}

fn parent_url(dir: &Url) -> Option<Url> {
    let parent = dir.join("..").ok()?;
    if parent == *dir {
        return None;
    }
    Some(parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn webdav_parent_directory_lookup_stops_at_the_root() {
        let url = |text: &str| Url::parse(text).unwrap();
        assert_eq!(parent_url(&url("https://h/a/b/")), Some(url("https://h/a/")));
        assert_eq!(parent_url(&url("https://h/a/")), Some(url("https://h/")));
        assert_eq!(parent_url(&url("https://h/")), None);
    }
}
