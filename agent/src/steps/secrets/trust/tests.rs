use forest_core::cluster_record::{ExternalNatsUser, ForestCredentials, UserPermissions};
use forest_core::registry::SharedDocument as _;
use forest_core::signed_document::{ForestDocument, OperatorKey};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::*;
use crate::steps::secrets::{delete_cache, read_cache, write_cache};

const USER_KEY: &str = "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4";

/// A node that reads the share repeatedly and caches what it accepts.
struct SimulatedNode {
    settings: AgentSettings,
    cached: CachedSecrets,
}

impl SimulatedNode {
    fn new(operator: OperatorPins) -> Self {
        let settings =
            AgentSettings::parse("{forest_id: grove, node_id: n1}", "agent.yaml".as_ref()).unwrap();
        Self { settings: AgentSettings { operator, ..settings }, cached: CachedSecrets::default() }
    }

    fn read(
        &mut self,
        record: &ClusterRecordDocument,
        signed: Option<(&ForestDocument, &OperatorKey)>,
    ) -> Result<SecretsSnapshot, Reason> {
        let file = signed.map(|(document, key)| document.sign(key).unwrap().file().clone());
        let decision =
            decide(&self.settings, &self.cached, record.clone(), file.ok_or(DocumentRejection::Missing));
        let TrustDecision { snapshot, accepted, .. } = decision.map_err(|fault| fault.reason)?;
        let record = ClusterRecordDocument::parse(snapshot.secrets.render().as_bytes()).ok();
        self.cached = CachedSecrets { record, accepted, deleted_version: None };
        Ok(snapshot)
    }
}

/// Returns a new key, and a document with a user and a variable that lists it as the operator.
fn operator() -> (OperatorKey, ForestDocument) {
    let key = OperatorKey::generate().unwrap();
    let credentials = ForestCredentials::generate(None);
    let mut document = ForestDocument::new(
        "grove".parse().unwrap(),
        "first".to_owned(),
        key.public_key().clone(),
        credentials,
    );
    document.env.insert("TOKEN".to_owned(), "signed".into());
    document.set_user(ExternalNatsUser {
        name: "shop".parse().unwrap(),
        key: USER_KEY.parse().unwrap(),
        permissions: UserPermissions::Unrestricted,
    });
    (key, document)
}

fn unsigned_record() -> ClusterRecordDocument {
    ClusterRecordDocument::empty().bootstrap(&"n1".parse().unwrap(), "f", Timestamp::UNIX_EPOCH).unwrap()
}

fn signed_record() -> ClusterRecordDocument {
    unsigned_record().for_signed_forest()
}

fn with_key(record: &ClusterRecordDocument, key: &str, value: Value) -> ClusterRecordDocument {
    let mut json: Value = serde_json::from_str(&record.render()).unwrap();
    json[key] = value;
    ClusterRecordDocument::parse(json.to_string().as_bytes()).unwrap()
}

fn credentials(snapshot: &SecretsSnapshot) -> &ForestCredentials {
    &snapshot.secrets.record().unwrap().credentials
}

fn warning(snapshot: &SecretsSnapshot) -> Option<Reason> {
    snapshot.ignored_change.as_ref().map(|fault| fault.reason)
}

#[test]
fn credentials_users_rotations_and_variables_in_the_cluster_record_are_ignored_and_reported() {
    let (key, document) = operator();
    let password = json!({"user": "route", "password": "canary"});
    let records = [
        with_key(&signed_record(), "route", password.clone()),
        with_key(
            &signed_record(),
            "ca",
            json!({"certificate": "-----BEGIN canary", "key": "-----BEGIN canary"}),
        ),
        with_key(&signed_record(), "rotation", json!({"epoch": 1, "stage": "accepted", "route": password})),
        with_key(&signed_record(), "clients", json!({"users": {"canary": {"nkey": USER_KEY}}})),
        with_key(&signed_record(), "env", json!({"TOKEN": "canary"})),
        unsigned_record(),
    ];
    for record in records {
        let snapshot = SimulatedNode::new(document.pins()).read(&record, Some((&document, &key))).unwrap();
        assert_eq!(*credentials(&snapshot), document.credentials);
        assert_eq!((&snapshot.clients, &snapshot.env), (&document.clients(), &document.env));
        assert_eq!(warning(&snapshot), Some(Reason::UnsignedChange));
    }
}

#[test]
fn node_keeps_its_document_when_the_share_offers_a_forged_or_older_one_and_then_accepts_the_next() {
    let (key, first) = operator();
    let version = |counter| {
        let mut document = first.clone();
        document.counter = counter;
        document
    };
    let (attacker, mut forged) = operator();
    forged.counter = u64::MAX;
    let mut node = SimulatedNode::new(first.pins());
    node.read(&signed_record(), Some((&version(2), &key))).unwrap();
    for (offered, reason) in
        [((&forged, &attacker), Reason::UnsignedChange), ((&first, &key), Reason::DocumentOutdated)]
    {
        let snapshot = node.read(&signed_record(), Some(offered)).unwrap();
        assert_eq!((warning(&snapshot), snapshot.version), (Some(reason), Some(version(2).version())));
    }
    let snapshot = node.read(&signed_record(), Some((&version(3), &key))).unwrap();
    assert_eq!((warning(&snapshot), snapshot.version), (None, Some(version(3).version())));
}

#[test]
fn node_rejects_an_older_document_after_a_forged_removal_and_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (key, first) = operator();
    let mut second = first.clone();
    second.counter = 2;
    let mut node = SimulatedNode::new(first.pins());
    node.settings.state_dir = dir.path().to_owned();
    node.settings.runtime_dir = dir.path().to_owned();
    node.read(&signed_record(), Some((&second, &key))).unwrap();
    write_cache(&node.settings, None, node.cached.accepted.clone()).unwrap();
    // The step deletes the cache at every check.
    delete_cache(&node.settings).unwrap();
    delete_cache(&node.settings).unwrap();

    node.cached = read_cache(&node.settings);
    assert_eq!(node.cached.accepted, None);
    assert_eq!(node.read(&signed_record(), Some((&first, &key))).unwrap_err(), Reason::DocumentOutdated);
    node.read(&signed_record(), Some((&second, &key))).unwrap();

    let mut recovered = first.clone();
    recovered.instance = "recovered".to_owned();
    node.settings.operator = recovered.pins();
    node.cached = read_cache(&node.settings);
    node.read(&signed_record(), Some((&recovered, &key))).unwrap();
}

#[test]
fn new_node_with_a_key_waits_for_a_signed_document_instead_of_using_unsigned_credentials() {
    let mut node = SimulatedNode::new(operator().1.pins());
    assert_eq!(node.read(&unsigned_record(), None).unwrap_err(), Reason::DocumentMissing);
    let (attacker, forged) = operator();
    assert_eq!(
        node.read(&unsigned_record(), Some((&forged, &attacker))).unwrap_err(),
        Reason::UnsignedChange
    );
}

#[test]
fn node_restores_a_deleted_document_and_keeps_following_it() {
    let (key, document) = operator();
    let mut node = SimulatedNode::new(document.pins());
    node.read(&signed_record(), Some((&document, &key))).unwrap();
    let decision =
        decide(&node.settings, &node.cached, signed_record(), Err(DocumentRejection::Missing)).unwrap();
    assert!(decision.restores_document);
    assert_eq!(decision.snapshot.clients, document.clients());
}

#[test]
fn node_without_a_key_joins_a_signed_forest_but_accepts_no_users_variables_or_other_signers() {
    let (key, document) = operator();
    let mut node = SimulatedNode::new(OperatorPins::default());
    let snapshot = node.read(&signed_record(), Some((&document, &key))).unwrap();
    assert_eq!((credentials(&snapshot), warning(&snapshot)), (&document.credentials, None));
    assert!(snapshot.clients.users.is_empty() && snapshot.env.is_empty());
    let (attacker, mut forged) = operator();
    forged.counter = 2;
    let snapshot = node.read(&signed_record(), Some((&forged, &attacker))).unwrap();
    assert_eq!(
        (credentials(&snapshot), warning(&snapshot)),
        (&document.credentials, Some(Reason::UnsignedChange))
    );
}

#[test]
fn pinning_a_key_does_not_authorize_a_document_that_was_accepted_without_one() {
    let (attacker, mut forged) = operator();
    forged.counter = u64::MAX;
    let mut node = SimulatedNode::new(OperatorPins::default());
    node.read(&signed_record(), Some((&forged, &attacker))).unwrap();
    let (key, document) = operator();
    node.settings.operator = document.pins();
    assert!(node.read(&signed_record(), Some((&forged, &attacker))).unwrap().clients.users.is_empty());
    assert_eq!(node.read(&signed_record(), Some((&document, &key))).unwrap().clients, document.clients());
}

#[test]
fn node_of_a_forest_without_a_key_keeps_its_first_credentials_until_it_pins_one() {
    let first = unsigned_record();
    let mut node = SimulatedNode::new(OperatorPins::default());
    assert_eq!(warning(&node.read(&first, None).unwrap()), None);
    let (key, document) = operator();
    for (record, signed) in [(unsigned_record(), None), (signed_record(), Some((&document, &key)))] {
        let snapshot = node.read(&record, signed).unwrap();
        assert_eq!(*credentials(&snapshot), first.record().unwrap().credentials);
        assert_eq!(warning(&snapshot), Some(Reason::UnsignedChange));
    }
    node.settings.operator = document.pins();
    let snapshot = node.read(&signed_record(), Some((&document, &key))).unwrap();
    assert_eq!((credentials(&snapshot), warning(&snapshot)), (&document.credentials, None));
}
