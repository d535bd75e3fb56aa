//! Many concurrent writers, and a fault at every request of an update.

use std::sync::Arc;

use forest_tests::apache::{Apache, Setup};

use crate::every_call::{Start, every_call};
use crate::webdav_common::contention::contend;
use crate::webdav_common::dav::Dav;

/// Writers at each door.
const WRITERS: usize = 8;

const UPDATES: usize = 40;

#[test]
#[ignore = "slow: make test-full"]
fn sixteen_writers_at_both_doors_lose_no_update() {
    contend(Setup::default(), WRITERS, UPDATES);
}

/// Not from every starting point of the file system's suite: those that differ in what is asked of the server.
const STARTS: [Start; 2] = [Start::Registry, Start::DeadLease];

/// Before and after it, others update through the file system.
#[test]
#[ignore = "slow: make test-full"]
fn one_fault_at_every_request_of_an_update() {
    let apache = Apache::start(Setup::default());
    let client = Arc::new(apache.client());
    std::thread::scope(|scope| {
        for start in STARTS {
            let (apache, client) = (&apache, &client);
            scope.spawn(move || every_call(&|| Dav::new(apache, client), start));
        }
    });
}
