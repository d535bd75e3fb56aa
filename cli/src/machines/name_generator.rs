//! Generates readable names for forests that are planted without `--name`.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use forest_basics::id::ForestId;

const ADJECTIVES: [&str; 16] = [
    "amber", "autumn", "clear", "deep", "early", "gentle", "golden", "green", "hidden", "misty", "mossy",
    "quiet", "silver", "sunny", "wild", "young",
];
const NOUNS: [&str; 16] = [
    "alder", "beech", "birch", "cedar", "elm", "fern", "glade", "grove", "hazel", "larch", "maple", "oak",
    "pine", "rowan", "willow", "wood",
];

/// Returns a two-word forest name that is not `taken`, deterministically for a given seed. A number is appended once
/// all word pairs are taken.
pub(crate) fn generate_unused(seed: u64, is_taken: impl Fn(&ForestId) -> bool) -> ForestId {
    let combinations = ADJECTIVES.len() * NOUNS.len();
    let start = usize::try_from(seed % combinations as u64).unwrap_or_default();
    (0usize..)
        .map(|step| {
            let index = (start + step) % combinations;
            let adjective = ADJECTIVES[index / NOUNS.len()];
            let noun = NOUNS[index % NOUNS.len()];
            match step / combinations {
                0 => format!("{adjective}-{noun}"),
                round => format!("{adjective}-{noun}-{}", round + 1),
            }
        })
        .filter_map(|name| name.parse().ok())
        .find(|name| !is_taken(name))
        .expect("the sequence of names is infinite, so a free one exists")
}

/// Derives a seed from a forest's name and its state directory (FNV-1a).
pub(crate) fn seed(name: &ForestId, root: &Path) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let bytes = root.as_os_str().as_bytes().iter().chain(name.as_str().as_bytes());
    bytes.fold(0xcbf2_9ce4_8422_2325, step)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn generated_names_stay_unique_for_hundreds_of_forests() {
        let mut taken = HashSet::new();
        for _ in 0..600 {
            let name = generate_unused(7, |name| taken.contains(name));
            assert!(name.as_str().len() <= 40 && taken.insert(name));
        }
    }

    proptest! {
        #[test]
        fn forest_name_generator_returns_a_non_empty_name_for_any_random_seed(seed: u64) {
            prop_assert!(!generate_unused(seed, |_| false).as_str().is_empty());
        }
    }
}
