use proptest::prelude::*;

use super::*;

fn rotation_started() -> ForestCredentials {
    ForestCredentials::generate(None).begin_rotation(None).unwrap()
}

fn advance(credentials: &ForestCredentials) -> Option<ForestCredentials> {
    credentials.advance_rotation(credentials.rotation_progress())
}

fn parse(json: &Value) -> Result<ForestCredentials, CorruptDocumentError> {
    ForestCredentials::from_json(json.as_object().unwrap())
}

/// Returns the credentials before a rotation and at each of its stages.
fn credentials_by_stage() -> Vec<ForestCredentials> {
    let first = ForestCredentials::generate(None);
    let mut stages = vec![first.clone(), first.begin_rotation(None).unwrap()];
    while let Some(next) = advance(stages.last().unwrap()) {
        stages.push(next);
    }
    let finished = stages.pop().unwrap();
    assert!(!finished.is_rotating && stages.last().unwrap().is_rotating);
    stages
}

#[test]
fn credential_rotation_passes_through_all_stages_and_drops_the_old_credentials() {
    let stages = credentials_by_stage();
    let progress: Vec<_> = stages.iter().map(ForestCredentials::rotation_progress).collect();
    let at = |stage| CredentialRotationProgress { epoch: 1, stage };
    assert_eq!(
        progress,
        [
            CredentialRotationProgress::NONE,
            at(CredentialRotationStage::Offered),
            at(CredentialRotationStage::Accepted),
            at(CredentialRotationStage::Done)
        ]
    );
    let old = &stages[0];
    let new = &stages[3];
    let text = stages[3].to_json().to_string();
    for old in [&old.route, &old.sys] {
        assert!(!text.contains(old.password.expose()), "{old:?} is still in the document");
    }
    assert_eq!((new.route.user.as_str(), new.sys.user.as_str()), ("route", "agent"));
    assert_eq!(stages[3].rotation, None);
    assert_eq!(stages[3].begin_rotation(None), None, "some nodes have not finished the rotation");
    let second_rotation = advance(&stages[3]).unwrap().begin_rotation(None).unwrap();
    assert_eq!(
        second_rotation.rotation_progress(),
        CredentialRotationProgress { epoch: 2, stage: CredentialRotationStage::Offered }
    );
}

#[test]
fn credential_rotation_cannot_start_during_another_or_advance_without_one() {
    assert_eq!(rotation_started().begin_rotation(None), None);
    assert_eq!(ForestCredentials::generate(None).advance_rotation(CredentialRotationProgress::NONE), None);
}

#[test]
fn replaced_credentials_keep_nothing_of_the_old_ones_or_of_a_rotation_in_progress() {
    let ca = CertificateAuthority::generate(&"grove".parse().unwrap(), jiff::Timestamp::UNIX_EPOCH).unwrap();
    let old = rotation_started();
    let new = old.replaced(ca.clone());
    assert_eq!(
        new.rotation_progress(),
        CredentialRotationProgress { epoch: 2, stage: CredentialRotationStage::Done }
    );
    let offered = old.rotation.unwrap();
    let text = new.to_json().to_string();
    for old in [old.route, old.sys, offered.route, offered.sys] {
        assert!(!text.contains(old.password.expose()));
    }
    assert_eq!((new.ca, new.is_rotating), (Some(ca), false));
}

#[test]
fn servers_one_credential_rotation_stage_apart_accept_each_others_routes() {
    let can_dial = |from: &ForestCredentials, to: &ForestCredentials| {
        let from = from.active_credentials();
        let to = to.active_credentials();
        from.accept == to.accept || from.also_dial == Some(to.accept)
    };
    let stages = credentials_by_stage();
    for pair in stages.windows(2) {
        let behind = &pair[0];
        let ahead = &pair[1];
        // A starting server must dial, because the others may have stopped retrying. From `offered` on, both sides can.
        assert!(
            can_dial(ahead, behind),
            "{:?} is rejected by servers one stage behind",
            ahead.rotation_progress()
        );
        let knows_new_password = behind.rotation_progress() != CredentialRotationProgress::NONE
            || ahead.active_credentials().accept == behind.active_credentials().accept;
        assert!(
            knows_new_password && can_dial(behind, ahead),
            "{:?} is rejected by servers one stage ahead",
            behind.rotation_progress()
        );
    }
    let first = &stages[0];
    assert!(!can_dial(first, &stages[3]), "the old password is rejected after the rotation");
}

#[test]
fn unknown_credential_rotation_stage_fails_to_parse_and_debug_hides_new_passwords() {
    let credentials = rotation_started();
    let mut json = credentials.to_json();
    json["rotation"]["stage"] = "flying".into();
    let err = parse(&json).unwrap_err();
    assert!(err.0.contains("rotation.stage"), "{err}");
    let debug_output = format!("{credentials:?}");
    let rotation = credentials.rotation.unwrap();
    assert!(
        !debug_output.contains(rotation.route.password.expose())
            && !debug_output.contains(rotation.sys.password.expose())
    );
}

proptest! {
    /// For any sequence of attempts to begin (`None`) or to advance a credential rotation: it advances one stage at a
    /// time, the credentials round-trip, and they change only at the end, to those that were offered.
    #[test]
    fn credential_rotation_invariants_hold_for_any_sequence_of_changes(changes in proptest::collection::vec(proptest::option::weighted(0.75, (0u64..4, 0usize..3)), 0..40)) {
        let mut before = ForestCredentials::generate(None);
        for change in changes {
            let after = match change {
                None => before.begin_rotation(None),
                Some((epoch, stage)) => {
                    before.advance_rotation(CredentialRotationProgress { epoch, stage: CredentialRotationStage::ALL[stage] })
                }
            };
            let Some(after) = after else { continue };
            prop_assert_eq!(parse(&after.to_json()), Ok(after.clone()));
            let from = before.rotation_progress();
            let to = after.rotation_progress();
            if change.is_none() {
                prop_assert_eq!(to, CredentialRotationProgress { epoch: from.epoch + 1, stage: CredentialRotationStage::Offered });
            } else {
                prop_assert_eq!(to, CredentialRotationProgress { epoch: from.epoch, stage: from.stage.next().unwrap_or(CredentialRotationStage::Done) });
                prop_assert_eq!(after.is_rotating, from.stage != CredentialRotationStage::Done);
            }
            if to.stage == CredentialRotationStage::Done && from.stage == CredentialRotationStage::Accepted {
                let rotation = before.rotation.unwrap();
                prop_assert_eq!((&after.route, &after.sys), (&rotation.route, &rotation.sys));
            } else {
                prop_assert_eq!((&after.route, &after.sys), (&before.route, &before.sys));
            }
            before = after;
        }
    }
}

#[test]
fn prepared_ca_is_given_only_to_clients_and_survives_a_plain_rotation_but_no_revocation() {
    let [old, prepared, other] = [(); 3]
        .map(|()| CertificateAuthority::generate(&"grove".parse().unwrap(), jiff::Timestamp::now()).unwrap());
    let mut credentials = ForestCredentials::generate(Some(old.clone()));
    credentials.prepared_ca = Some(prepared.clone());
    let both = format!("{}{}", old.certificate, prepared.certificate);

    assert_eq!(
        ForestCredentials::from_json(credentials.to_json().as_object().unwrap()).unwrap(),
        credentials
    );
    assert_eq!(credentials.trusted_cas().unwrap().certificates(), old.certificate);
    assert_eq!(credentials.begin_rotation(None).unwrap().client_ca_bundle(), both);
    assert_eq!(credentials.begin_rotation(Some(&prepared)).unwrap().client_ca_bundle(), both);
    assert_eq!(credentials.replaced(other.clone()).client_ca_bundle(), other.certificate);
}
