//! Checks which of the workspace's own binaries count as an engine.

use forest_basics::binary::EngineKind;
use forest_tests::executables::built_binary;

#[test]
fn only_the_fake_nimsforest_is_accepted_as_nimsforest() {
    for (name, is_accepted) in [("forest-agent", false), ("morpheus", false), ("fake-nimsforest", true)] {
        let contents = std::fs::read(built_binary(name)).unwrap();
        assert_eq!(
            EngineKind::Nimsforest.require_matching_binary(name, &contents).is_ok(),
            is_accepted,
            "{name}"
        );
    }
}
