//! A fault at every request of an update.

use std::sync::Arc;

use forest_tests::apache::{ApacheOptions, ApacheServer};

use crate::every_call::{InitialRegistryState, inject_faults_at_every_call};
use crate::webdav_common::dav::WebDavFixture;

/// The initial registry states from the file system backend's test suite that lead to different WebDAV requests.
const START_STATES: [InitialRegistryState; 2] =
    [InitialRegistryState::Registry, InitialRegistryState::DeadLease];

/// Other writers update the registry through the file system before and after the WebDAV update that has a fault
/// injected.
#[test]
#[ignore = "slow: make test-slow"]
fn webdav_registry_update_tolerates_one_injected_fault_at_any_http_request() {
    let apache = ApacheServer::start(ApacheOptions::default());
    let client = Arc::new(apache.client());
    std::thread::scope(|scope| {
        for start in START_STATES {
            let apache = &apache;
            let client = &client;
            scope.spawn(move || inject_faults_at_every_call(&|| WebDavFixture::new(apache, client), start));
        }
    });
}
