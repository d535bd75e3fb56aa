//! Behaviour that differs between supported nats-server versions.

use forest_core::version::{MIN_SUPPORTED, Version};

/// From here on a server that comes back acknowledges nothing that is lost.
const KEEPS: Version = Version::new(2, 15, 0);

/// Returns whether a server of this version must catch up with its peers before it accepts clients. See `cluster::door`.
pub fn needs_door(version: Version) -> bool {
    (MIN_SUPPORTED..KEEPS).contains(&version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_versions_that_lose_messages_have_a_door() {
        let needs = |text: &str| needs_door(text.parse().unwrap());
        assert!(["2.12.0", "2.12.8", "2.14.6"].into_iter().all(needs));
        assert!(!["2.15.1", "3.0.0"].into_iter().any(needs));
    }
}
