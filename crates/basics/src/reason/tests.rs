use std::collections::HashSet;

use super::*;

#[test]
fn error_reason_codes_are_unique_and_snake_case() {
    let codes: HashSet<_> = Reason::ALL.iter().map(|reason| reason.code()).collect();
    assert_eq!(codes.len(), Reason::ALL.len());
    for code in codes {
        assert!(code.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_'), "{code}");
    }
}

/// A remedy in the table is shown without any knowledge of whether the node is really down.
#[test]
fn no_fixed_remedy_advises_removing_another_node() {
    for reason in Reason::ALL {
        for command in ["morpheus node replace", "morpheus shrink", "forest-agent forget", "FOREST --force"] {
            assert!(!reason.remedy().contains(command), "{reason}: {}", reason.remedy());
        }
    }
}

#[test]
fn unknown_error_reason_code_survives_a_json_round_trip() {
    for (text, known) in [("removed", Some(Reason::Removed)), ("moon_too_full", None)] {
        let code: ReceivedReasonCode = serde_json::from_value(text.into()).unwrap();
        assert_eq!((code.known(), serde_json::to_value(&code).unwrap()), (known, text.into()));
    }
}
