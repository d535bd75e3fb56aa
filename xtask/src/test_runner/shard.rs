//! Divides a tier into parts that can run on different machines, or at different times.

use std::fmt;
use std::str::FromStr;

use anyhow::Context as _;

/// One of several parts of a test tier, written as `2/4`. Numbers start at 1.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shard {
    number: usize,
    count: usize,
}

impl Shard {
    /// Returns this shard's part of `tests`. Neighbours go to different shards, because they take a similar time.
    pub(super) fn select<T>(self, tests: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
        tests.skip(self.number - 1).step_by(self.count)
    }

    pub(super) fn is_first(self) -> bool {
        self.number == 1
    }
}

impl FromStr for Shard {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        text.split_once('/')
            .and_then(|(number, count)| {
                Some(Self { number: number.parse().ok()?, count: count.parse().ok()? })
            })
            .filter(|shard| (1..=shard.count).contains(&shard.number))
            .context("expected K/N with K from 1 to N, such as 2/4")
    }
}

impl fmt::Display for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-of-{}", self.number, self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_test_belongs_to_exactly_one_shard() {
        let select = |shard: &str| shard.parse::<Shard>().unwrap().select(0..7).collect::<Vec<_>>();
        assert_eq!(["1/3", "2/3", "3/3"].map(select), [vec![0, 3, 6], vec![1, 4], vec![2, 5]]);
    }

    #[test]
    fn shard_outside_its_range_is_rejected() {
        for text in ["0/3", "4/3", "1/0", "2", "a/b"] {
            assert!(text.parse::<Shard>().is_err(), "{text}");
        }
    }
}
