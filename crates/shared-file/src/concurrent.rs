//! Makes independent calls to a backend at the same time, if it [allows that](RegistryBackend::allows_concurrent_calls).
//! Each call has ended when a function of this module returns.

use std::panic::resume_unwind;
use std::thread;

use crate::backend::{BackendResult, RegistryBackend};

/// Returns the results of `first` and `second`. A backend that takes one call at a time gets them in that order.
pub fn both<A, B: Send>(
    backend: &dyn RegistryBackend,
    first: impl FnOnce() -> A,
    second: impl Fn() -> B + Sync,
) -> (A, B) {
    if !backend.allows_concurrent_calls() {
        return (first(), second());
    }

    thread::scope(|scope| match thread::Builder::new().spawn_scoped(scope, &second) {
        Ok(thread) => (first(), thread.join().unwrap_or_else(|panic| resume_unwind(panic))),
        Err(_) => (first(), second()),
    })
}

/// Makes `calls`, and returns the error of the first in the list that fails. Later ones may have been made too.
pub(super) fn all(
    backend: &dyn RegistryBackend,
    calls: &[&(dyn Fn() -> BackendResult<()> + Sync)],
) -> BackendResult<()> {
    match calls {
        [first, rest @ ..] if !rest.is_empty() && backend.allows_concurrent_calls() => {
            let (first, rest) = both(backend, first, || all(backend, rest));
            first.and(rest)
        }
        _ => calls.iter().try_for_each(|call| call()),
    }
}
