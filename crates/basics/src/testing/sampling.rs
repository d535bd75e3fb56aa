//! Lets an exhaustive test take a sample of its cases.
//!
//! `make check` and `make test` set [`SEED_VARIABLE`]. Without it, as in `make test-slow` and `cargo test`, every case
//! runs.

use std::cell::RefCell;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// The environment variable that turns sampling on. Its value is a `u64`, which decides the sample.
pub const SEED_VARIABLE: &str = "FOREST_SAMPLE_SEED";

/// A sample of a property test has one in this many of its random cases.
const RANDOM_CASE_DIVISOR: u32 = 8;

thread_local! {
    /// Each thread has its own generator, so that a sample does not depend on how threads are scheduled.
    static GENERATOR: RefCell<Option<StdRng>> = RefCell::new(seed().map(StdRng::seed_from_u64));
}

/// Returns one in every `stride` of `cases` while sampling is on, and all of them otherwise. Each call draws the
/// position of its first case. `cases` may be endless, and the sample may be empty if they are fewer than `stride`.
///
/// # Panics
/// Panics if `stride` is 0, or if the seed is not a number.
pub fn one_in<T>(stride: usize, cases: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    let (first, step) = GENERATOR.with_borrow_mut(|generator| match generator {
        Some(generator) => (generator.random_range(0..stride), stride),
        None => (0, 1),
    });
    cases.into_iter().skip(first).step_by(step)
}

/// Returns the number of random cases for an expensive test, which is `full_count` unless sampling is on.
///
/// # Panics
/// Panics if the seed is not a number.
#[must_use]
pub fn case_count(full_count: u32) -> u32 {
    match seed() {
        Some(_) => full_count.div_ceil(RANDOM_CASE_DIVISOR),
        None => full_count,
    }
}

fn seed() -> Option<u64> {
    let text = std::env::var(SEED_VARIABLE).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{SEED_VARIABLE} must be a number, but is \"{text}\"")))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn sample_with(seed: Option<u64>) -> Vec<usize> {
        GENERATOR.set(seed.map(StdRng::seed_from_u64));
        one_in(4, 0..12).collect()
    }

    #[test]
    fn every_case_runs_without_a_seed() {
        assert_eq!(sample_with(None), Vec::from_iter(0..12));
    }

    #[test]
    fn seed_decides_the_sample_and_every_case_is_in_some_sample() {
        let mut covered = BTreeSet::new();
        for seed in 0..40 {
            let sample = sample_with(Some(seed));
            assert_eq!(sample.len(), 3);
            assert_eq!(sample, sample_with(Some(seed)));
            covered.extend(sample);
        }

        assert_eq!(covered, BTreeSet::from_iter(0..12));
    }
}
