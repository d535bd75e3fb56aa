use jiff::Timestamp;

use super::*;
use crate::keys::{InvalidOperatorKey, NodeKey};

fn grove() -> ForestId {
    "grove".parse().unwrap()
}

/// Returns an operator's key, and version 5 of a document that lists it.
fn key_and_document() -> (OperatorKey, ForestDocument) {
    let key = OperatorKey::generate().unwrap();
    let root = RootCa::generate(&grove(), Timestamp::now()).unwrap();
    let mut document = ForestDocument::new(grove(), "first".to_owned(), key.public_key().clone(), root);
    document.counter = 5;
    document.env.insert("TOKEN".to_owned(), "s3cret".into());
    (key, document)
}

fn key_only(key: &OperatorKey) -> OperatorPins {
    OperatorPins { keys: vec![key.public_key().clone()], ..OperatorPins::default() }
}

#[test]
fn signed_document_survives_the_share_with_its_unknown_keys_and_debug_hides_its_secrets() {
    let (key, mut document) = key_and_document();
    document.unknown_keys.insert("future".to_owned(), json!({"nodes": 3}));
    let text = document.sign(&key).unwrap().file().render();
    let file = SignedForestDocument::parse(text.as_bytes()).unwrap();
    let verified = file.verify(&grove(), &document.pins(), None).unwrap().unseal(&key);
    assert_eq!(*verified.content(), document);
    let secrets = document.secret_values();
    assert!(secrets.contains(&"s3cret".into()));
    let debug_output = format!("{verified:?} {key:?}");
    assert!(secrets.iter().chain([key.seed()]).all(|secret| !debug_output.contains(secret.expose())));
}

#[test]
fn copies_of_a_document_share_its_declarations_until_one_is_changed() {
    let (_, mut document) = key_and_document();
    document.spec = ForestSpec::parse("name: grove\nstreams: { ORDERS: {} }").unwrap();
    let address =
        |document: &ForestDocument| std::ptr::from_ref(&document.spec.default_account.streams["ORDERS"]);
    let mut copy = document.clone();
    assert_eq!(address(&copy), address(&document));

    copy.spec.default_account.streams.clear();
    assert_eq!(document.spec.declared_streams().count(), 1);
}

#[test]
fn canonical_form_sorts_nested_keys_and_keeps_the_digits_of_numbers() {
    let json = serde_json::from_str(r#"{"b": [{"z": 1.10, "Z": null}, 2], "a": "\n"}"#).unwrap();
    assert_eq!(canonical_json(&json), r#"{"a":"\n","b":[{"Z":null,"z":1.10},2]}"#);
}

#[test]
fn change_to_any_part_of_a_signed_document_is_rejected() {
    let (key, document) = key_and_document();
    let signed = document.sign(&key).unwrap();
    for pointer in [
        "/signature",
        "/document/public/counter",
        "/document/public/operators",
        "/document/public/membership",
        "/document/public/root",
        "/document/public/spec/name",
        "/document/secrets/age",
        "/document/root_keys/age",
    ] {
        let mut json = json!(signed.file());
        *json.pointer_mut(pointer).unwrap() = "canary".into();
        let file: SignedForestDocument = serde_json::from_value(json).unwrap();
        let result = file.verify(&grove(), &document.pins(), Some(&signed));
        assert_eq!(result, Err(DocumentRejection::NotSigned), "{pointer}");
    }
}

#[test]
fn unsigned_key_next_to_a_valid_signature_is_rejected() {
    let (key, document) = key_and_document();
    let signed = document.sign(&key).unwrap();
    let mut file = signed.file().clone();
    Arc::make_mut(&mut file.0).insert("canary".to_owned(), true.into());
    for accepted in [None, Some(&signed)] {
        assert_eq!(file.verify(&grove(), &document.pins(), accepted), Err(DocumentRejection::NotSigned));
    }
}

#[test]
fn document_that_lists_its_own_signer_as_an_operator_is_rejected_unless_that_key_is_pinned() {
    let (_, genuine) = key_and_document();
    let (attacker, forged) = key_and_document();
    let result = forged.sign(&attacker).unwrap().file().verify(&grove(), &genuine.pins(), None);
    assert_eq!(result, Err(DocumentRejection::UnknownSigner(attacker.public_key().clone())));
}

#[test]
fn older_document_is_rejected_by_a_node_that_knows_a_newer_one_and_by_a_new_node() {
    let (key, current) = key_and_document();
    let accepted = current.sign(&key).unwrap();
    let version =
        |counter| ForestDocument { counter, env: BTreeMap::new(), ..current.clone() }.sign(&key).unwrap();
    let verify =
        |document: &TrustedDocument| document.file().verify(&grove(), &key_only(&key), Some(&accepted));
    assert_eq!(verify(&version(4)), Err(DocumentRejection::Outdated { found: 4, known: 5 }));
    assert_eq!(verify(&version(5)), Err(DocumentRejection::Outdated { found: 5, known: 5 }));
    assert!(verify(&accepted).is_ok() && verify(&version(6)).is_ok());
    let on_new_node = version(4).file().verify(&grove(), &current.pins(), None);
    assert_eq!(on_new_node, Err(DocumentRejection::Outdated { found: 4, known: 5 }));
}

#[test]
fn later_document_is_rejected_until_it_has_adopted_every_revocation() {
    let (key, mut revoking) = key_and_document();
    let node: NodeId = "n1".parse().unwrap();
    let without_node = ForestDocument { counter: 9, ..revoking.clone() };
    revoking.admit(&node, NodeKey::generate().unwrap().public_key()).unwrap();
    let with_node = ForestDocument { counter: 9, ..revoking.clone() };
    revoking.revoke(&node);
    let accepted = revoking.sign(&key).unwrap();
    let verify = |document: &ForestDocument| {
        let signed = document.sign(&key).unwrap();
        let result = signed.file().verify(&grove(), &key_only(&key), Some(&accepted)).map(drop);
        assert_eq!(result.is_ok(), accepted.summary().leads_to(&signed.summary()));
        result
    };
    for mut fork in [without_node, with_node] {
        assert_eq!(verify(&fork), Err(DocumentRejection::DropsRevocation(node.clone())));
        fork.adopt_revocation(&revoking.former_members()[0]);
        assert_eq!((verify(&fork), fork.key_of(&node)), (Ok(()), None));
    }
}

#[test]
fn document_of_another_forest_or_of_an_earlier_forest_with_the_same_name_is_rejected() {
    let (key, current) = key_and_document();
    let accepted = current.sign(&key).unwrap();
    let elm = ForestDocument { forest: "elm".parse().unwrap(), counter: 9, ..current.clone() };
    let earlier = ForestDocument { instance: "earlier".to_owned(), counter: 9, ..current.clone() };
    for other in [elm, earlier] {
        let other = other.sign(&key).unwrap();
        for (pins, accepted) in [(current.pins(), None), (key_only(&key), Some(&accepted))] {
            assert_eq!(other.file().verify(&grove(), &pins, accepted), Err(DocumentRejection::OtherForest));
        }
    }
}

#[test]
fn pinning_a_new_instance_voids_the_highest_counter_that_a_stolen_key_signed() {
    let (stolen, document) = key_and_document();
    let accepted = ForestDocument { counter: u64::MAX, ..document }.sign(&stolen).unwrap();
    let (key, recovered) = key_and_document();
    let recovered = ForestDocument { instance: "second".to_owned(), ..recovered };
    assert!(
        recovered.sign(&key).unwrap().file().verify(&grove(), &recovered.pins(), Some(&accepted)).is_ok()
    );
}

#[test]
fn only_operator_nkeys_parse_as_operator_keys() {
    let key = OperatorKey::generate().unwrap();
    assert_eq!(key.seed().expose().parse::<OperatorKey>().unwrap().public_key(), key.public_key());
    let user = nkeys::KeyPair::new_user();
    assert_eq!(user.seed().unwrap().parse::<OperatorKey>().unwrap_err(), InvalidOperatorKey::Seed);
    for text in [user.public_key().as_str(), key.seed().expose(), "O"] {
        assert_eq!(text.parse::<OperatorPublicKey>(), Err(InvalidOperatorKey::Public));
    }
}

#[test]
fn document_is_signed_only_if_every_user_has_a_key_of_its_own() {
    let (key, mut document) = key_and_document();
    let credentials = || -> UserCredentials {
        serde_json::from_value(json!({"nkey": nkeys::KeyPair::new_user().public_key()})).unwrap()
    };
    let [app, shop]: [NatsUserName; 2] = ["app", "shop"].map(|name| name.parse().unwrap());
    document.spec = ForestSpec::parse("name: grove\nusers: { app: {}, shop: { publish: [a] } }").unwrap();
    document.user_credentials.insert(app.clone(), credentials());
    assert_eq!(document.sign(&key), Err(DocumentRejection::Unreadable), "shop has no key");

    document.user_credentials.insert(shop.clone(), document.user_credentials[&app].clone());
    assert_eq!(document.sign(&key), Err(DocumentRejection::Unreadable), "both have the same key");

    document.user_credentials.insert(shop, credentials());
    assert_eq!(*document.sign(&key).unwrap().content(), document);
    assert_eq!(document.clients().users.len(), 2);
}

fn admit(document: &mut ForestDocument, node: &str) -> (NodeId, NodeKey) {
    let node = node.parse().unwrap();
    let key = NodeKey::generate().unwrap();
    document.admit(&node, key.public_key()).unwrap();
    (node, key)
}

/// Returns `document` as a client of the share reads it.
fn published(document: &ForestDocument, key: &OperatorKey) -> TrustedDocument {
    document.sign(key).unwrap().file().verify(&grove(), &key_only(key), None).unwrap()
}

#[test]
fn members_unseal_the_secrets_and_only_operators_the_root_key() {
    let (operator, mut document) = key_and_document();
    let (_, member) = admit(&mut document, "a");
    let (node, revoked) = admit(&mut document, "b");
    document.revoke(&node);
    document.prepare_next_root(Timestamp::now()).unwrap();
    let sealed = published(&document, &operator);
    let text = sealed.file().render();
    assert!(document.secret_values().iter().all(|secret| !text.contains(secret.expose())));

    assert_eq!(*sealed.clone().unseal(&operator).content(), document);
    assert_eq!(sealed.clone().unseal(&member).content().secret_values(), ["s3cret".into()]);
    let for_revoked = sealed.unseal(&revoked);
    assert_eq!(for_revoked.content().secret_values(), []);
    assert_eq!(for_revoked.content().sign(&operator), Err(DocumentRejection::Sealed));
}

#[test]
fn last_retired_passwords_of_each_user_are_kept_and_sealed() {
    let (operator, mut document) = key_and_document();
    let mut set_only_user = |name: &str, hash: &str| {
        let previous = document.clone();
        let spec = "name: grove\nusers: { USER: { password: '${PASSWORD}' } }".replace("USER", name);
        document.set_spec(ForestSpec::parse(&spec).unwrap());
        document.user_credentials.values_mut().next().unwrap().password_hash = Some(hash.to_owned());
        document.record_retired_passwords(&previous);
    };

    set_only_user("removed", "canary-0");
    for number in [1, 2, 3, 4, 5, 6, 7, 7] {
        set_only_user("shop", &format!("canary-{number}"));
    }

    let hashes: Vec<_> = document.retired_passwords.iter().map(|retired| retired.hash.as_str()).collect();
    assert_eq!(hashes, ["canary-6", "canary-5", "canary-4", "canary-3", "canary-2", "canary-0"]);
    let sealed = published(&document, &operator);
    assert!(!sealed.file().render().contains("canary-"));
    assert_eq!(*sealed.unseal(&operator).content(), document);
}

#[test]
fn password_that_was_retired_after_a_backup_is_dropped_from_it_even_by_a_reader_without_the_key() {
    let (operator, mut backed_up) = key_and_document();
    let users = "users: { intern: { password: '${A}' }, shop: { password: '${B}' } }";
    backed_up.set_spec(ForestSpec::parse(&format!("name: grove\n{users}")).unwrap());
    for (name, credentials) in &mut backed_up.user_credentials {
        credentials.password_hash = Some(format!("hash of {name}"));
    }
    let mut later = backed_up.clone();
    later.drop_users(&["intern".parse().unwrap()]);
    let mut known = BTreeSet::new();
    published(&later, &operator).content().update_retired_fingerprints(&mut known);

    let mut restored = backed_up.clone();
    assert_eq!(restored.drop_logins(&known), ["intern".parse().unwrap()]);
    assert_eq!((restored.spec, restored.retired_passwords), (later.spec, later.retired_passwords));

    // The password has been reinstated.
    backed_up.update_retired_fingerprints(&mut known);
    assert!(known.is_empty(), "{known:?}");
}

#[test]
fn sealed_part_cannot_be_unsealed_in_another_document() {
    let (operator, document) = key_and_document();
    let mut file = document.sign(&operator).unwrap().file().clone();
    Arc::make_mut(&mut file.0)["document"]["public"]["operators"] =
        json!([OperatorKey::generate().unwrap().public_key()]);
    let copied = TrustedDocument::from_own_copy(file).unwrap();
    assert_eq!(copied.export_secrets(&operator), None);
    assert_eq!(copied.unseal(&operator).content().secret_values(), []);
}

#[test]
fn secrets_from_a_node_are_accepted_only_as_they_were_signed() {
    let (operator, mut document) = key_and_document();
    let (_, member) = admit(&mut document, "a");
    let sealed = published(&document, &operator);
    let exported = sealed.export_secrets(&member).unwrap();
    let altered = exported.expose().replace("s3cret", "canary").into();
    assert!(sealed.clone().with_exported_secrets(&altered).content().is_sealed());
    assert_eq!(sealed.with_exported_secrets(&exported).content().env, document.env);
}

#[test]
fn key_of_another_member_or_of_a_revoked_node_is_not_admitted() {
    let (_, mut document) = key_and_document();
    let (node, key) = admit(&mut document, "a");
    let other = "b".parse().unwrap();
    assert_eq!(document.admit(&other, key.public_key()), Err(AdmissionError::InUse(node.clone())));
    document.revoke(&node);
    assert_eq!(document.admit(&other, key.public_key()), Err(AdmissionError::Revoked(node)));
    assert_eq!(document.route_ca_bundle(), "");
}

#[test]
fn statement_is_valid_only_for_its_content_kind_counter_and_forest() {
    let (_, mut document) = key_and_document();
    let (node, key) = admit(&mut document, "a");
    let kind = StatementKind::RegistryEntry;
    let content = json!({"ip": "192.0.2.1"});
    let signature = document.sign_statement(StatementKey::Node(&key), kind, 7, &content);
    let author = |document: &ForestDocument| document.statement_author(kind, &content, &signature);
    assert_eq!(author(&document), Some(StatementAuthor::Member(node.clone())));

    let mut later: StatementSignature = signature.to_string().parse().unwrap();
    later.counter += 1;
    assert_eq!(document.statement_author(kind, &content, &later), None);
    assert_eq!(document.statement_author(kind, &json!("canary"), &signature), None);
    assert_eq!(document.statement_author(StatementKind::Tombstone, &content, &signature), None);
    assert_eq!(author(&ForestDocument { first_instance: "other".to_owned(), ..document.clone() }), None);

    let (_, other) = admit(&mut document, "b");
    let of_other = document.sign_statement(StatementKey::Node(&other), kind, 7, &content);
    for (genuine, claimed) in [(&signature, &of_other), (&of_other, &signature)] {
        let forged = genuine.to_string().replace(genuine.signer(), claimed.signer()).parse().unwrap();
        assert_eq!(document.statement_author(kind, &content, &forged), None);
    }

    document.retire(&node);
    assert_eq!(author(&document), Some(StatementAuthor::FormerMember(node.clone())));
    document.revoke(&node);
    assert_eq!(author(&document), Some(StatementAuthor::Revoked(node)));
}

#[test]
fn acme_account_key_is_sealed_and_changes_when_a_node_is_removed() {
    let (key, mut document) = key_and_document();
    let ports = "ports: { hooks: { port: 8081, tls_port: 443, from: [any], certificate: auto } }";
    document.set_spec(ForestSpec::parse(&format!("name: grove\n{ports}")).unwrap());
    let first_key = document.acme_account_key().unwrap().clone();
    let node = "n1".parse().unwrap();

    document.admit(&node, NodeKey::generate().unwrap().public_key()).unwrap();
    let signed = document.sign(&key).unwrap();
    assert_eq!(signed.content().acme_account_key(), Some(&first_key));
    assert!(!signed.file().render().contains(first_key.expose().lines().nth(1).unwrap()));

    document.remove_member(&node);
    assert_ne!(document.acme_account_key().unwrap(), &first_key);

    document.set_spec(ForestSpec::new(grove()));
    assert_eq!(document.acme_account_key(), None);
}

#[test]
fn acme_account_key_changes_when_an_operator_is_removed() {
    let (key, mut document) = key_and_document();
    let ports = "ports: { hooks: { port: 8081, tls_port: 443, from: [any], certificate: auto } }";
    document.set_spec(ForestSpec::parse(&format!("name: grove\n{ports}")).unwrap());
    let first_key = document.acme_account_key().unwrap().clone();
    let other = OperatorKey::generate().unwrap().public_key().clone();

    document.set_operators(vec![key.public_key().clone(), other.clone()]);
    assert_eq!(document.acme_account_key(), Some(&first_key));

    document.set_operators(vec![other]);
    assert_ne!(document.acme_account_key().unwrap(), &first_key);
}
