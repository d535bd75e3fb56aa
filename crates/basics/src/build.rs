//! Build information. The commit is compiled into each binary's `main` and not into this library, so that a new commit
//! recompiles no library.

use std::env::consts::{ARCH, OS};
use std::sync::{LazyLock, OnceLock};

/// The version of all binaries in the workspace, such as `0.1.0`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Text that only an unoptimized forest-agent contains. morpheus searches the file for it, because it cannot run an agent
/// that is built for another platform.
pub const UNOPTIMIZED_AGENT_MARKER: &str = "forest-agent build profile: unoptimized";

/// The commit from which the running binary was built, as far as it is known.
#[derive(Debug, Clone, Copy, Default)]
pub struct SourceCommit {
    /// The abbreviated commit hash.
    pub hash: Option<&'static str>,
    /// The commit date, such as `2026-12-20`.
    pub date: Option<&'static str>,
}

static COMMIT: OnceLock<SourceCommit> = OnceLock::new();

/// Records the result of `forest_commit::hash_and_date!()`. Call it first in `main`. Later calls have no effect.
pub fn record_commit((hash, date): (Option<&'static str>, Option<&'static str>)) {
    COMMIT.get_or_init(|| SourceCommit { hash, date });
}

/// Returns the commit that `main` passed to [`record_commit`].
#[must_use]
pub fn commit() -> SourceCommit {
    COMMIT.get().copied().unwrap_or_default()
}

/// Turns each path of a documentation page in `text`, such as `docs/guides/runbook.md`, into a URL, if the build knows its
/// repository. A release does, from `FOREST_REPOSITORY_URL`. Any other build comes from a checkout that has those files.
#[must_use]
pub fn link_docs(text: &str) -> String {
    match option_env!("FOREST_REPOSITORY_URL") {
        Some(repository) if !repository.is_empty() => {
            prefix_docs(text, &format!("{repository}/blob/{}/", commit().hash.unwrap_or("HEAD")))
        }
        _ => text.to_owned(),
    }
}

fn prefix_docs(text: &str, prefix: &str) -> String {
    let mut linked = text.to_owned();
    for section in ["guides", "design", "reference"] {
        for before in [' ', '('] {
            linked = linked
                .replace(&format!("{before}docs/{section}/"), &format!("{before}{prefix}docs/{section}/"));
        }
    }
    linked
}

/// Returns the target platform, such as `x86_64-linux`.
#[must_use]
pub fn target() -> String {
    format!("{ARCH}-{OS}")
}

/// The full version string, such as `0.1.0 (1f3c9ab2d4, 2026-12-20, x86_64-linux)`.
pub static FULL_VERSION: LazyLock<String> = LazyLock::new(|| {
    let SourceCommit { hash, date } = commit();
    let details = hash.into_iter().chain(date).map(str::to_owned);
    format!("{VERSION} ({})", details.chain([target()]).collect::<Vec<_>>().join(", "))
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documentation_paths_become_urls_once() {
        let prefix = "https://example.org/forest/blob/1f3c/";
        let linked =
            prefix_docs("see docs/guides/runbook.md#a (docs/design/registry.md), not /docs/guides/x", prefix);

        assert_eq!(
            linked,
            format!(
                "see {prefix}docs/guides/runbook.md#a ({prefix}docs/design/registry.md), not /docs/guides/x"
            )
        );
        assert_eq!(prefix_docs(&linked, prefix), linked);
    }
}
