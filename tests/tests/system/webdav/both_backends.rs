//! Concurrent updates through WebDAV and through the file system.

use forest_tests::apache::ApacheOptions;

use crate::webdav_common::contention::run_concurrent_writers;

const WRITERS: usize = 4;
const UPDATES: usize = 10;

/// The registry's write lease provides mutual exclusion, so updates do not depend on the WebDAV server's support for
/// conditional requests.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn concurrent_registry_writers_lose_no_update_if_webdav_ignores_conditional_headers() {
    run_concurrent_writers(
        ApacheOptions { ignore_conditional_headers: true, ..ApacheOptions::default() },
        WRITERS,
        UPDATES,
    );
}
