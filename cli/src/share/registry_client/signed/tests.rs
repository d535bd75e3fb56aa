use std::fs;
use std::path::{Path, PathBuf};

use forest_basics::id::NodeId;
use forest_basics::testing::read_sample;
use forest_core::keys::{NodeKey, OperatorKey};
use forest_core::spec::ForestSpec;
use forest_core::spec::server_config::ServerConfig;
use forest_shared_file::SharedFile as _;
use serde_json::Value;
use tempfile::TempDir;

use super::*;
use crate::config::RegistryConfig;
use crate::host::environment::OPERATOR_KEY_VARIABLE;
use crate::share::registry_client::RegistryClient;

/// A share in a directory, with the first document of the forest `grove`.
struct SignedShare {
    dir: TempDir,
    key: OperatorKey,
    first: ForestDocument,
}

fn grove() -> ForestId {
    "grove".parse().unwrap()
}

/// Returns the client of the machine `name`, which has `key` and its own state directory.
fn machine(dir: &Path, name: &str, key: &OperatorKey) -> RegistryClient {
    let home = dir.join(name);
    let env = [("HOME", home.to_str().unwrap()), (OPERATOR_KEY_VARIABLE, key.seed().expose())];
    let client =
        RegistryClient::open_configured(RegistryConfig::Directory(dir.join("registry.json"))).unwrap();
    client.with_operator(None, &env.into())
}

fn set_variable(client: &RegistryClient, name: &str) -> Result<ForestDocument, CliError> {
    client.documents().update_signed(&grove(), |document| {
        document.env.insert(name.to_owned(), "1".into());
        Ok(())
    })
}

impl SignedShare {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let key = OperatorKey::generate().unwrap();
        let first = machine(dir.path(), "laptop", &key)
            .documents()
            .ensure_signed(&grove(), Some("first"), |_| true)
            .unwrap();
        Self { dir, key, first }
    }

    fn machine(&self, name: &str) -> RegistryClient {
        machine(self.dir.path(), name, &self.key)
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("secrets/grove.signed.json")
    }
}

#[test]
fn discovered_forest_replaces_the_known_one_only_with_its_signer_and_without_objection_from_the_nodes() {
    let share = SignedShare::new();
    let laptop = share.machine("laptop");
    let colleague = OperatorKey::generate().unwrap();
    let restored = first_document(&grove(), "restored".to_owned(), &colleague).unwrap();
    let restored = restored.sign(&colleague).unwrap();
    let trust = |key: &OperatorKey, confirmed: Option<String>| {
        laptop.documents().trust_signed(&grove(), key.public_key(), confirmed, Some(restored.file().clone()))
    };

    assert_eq!(trust(&share.key, None).unwrap_err().reason, Reason::UnsignedChange);
    assert_eq!(trust(&colleague, Some("first".to_owned())).unwrap_err().reason, Reason::DocumentForeign);
    assert_eq!(laptop.documents().read_signed(&grove()).unwrap().instance, "first");

    trust(&colleague, None).unwrap();
    assert_eq!(laptop.documents().read_signed(&grove()).unwrap().instance, "restored");
}

#[test]
fn operator_publishes_the_next_version_whatever_an_attacker_did_to_the_file_and_signs_none_of_it() {
    let share = SignedShare::new();
    let replayed = fs::read_to_string(share.file()).unwrap();
    let laptop = share.machine("laptop");
    let mut expected = set_variable(&laptop, "FIRST").unwrap();
    let mut forged = expected.clone();
    forged.env.insert("CANARY".to_owned(), "1".into());
    forged.counter = u64::MAX;
    let mut edited: Value = serde_json::from_str(&replayed).unwrap();
    edited["document"]["public"]["counter"] = u64::MAX.into();
    let signed = |document: &ForestDocument, key| document.sign(key).unwrap().file().render();
    let attacker = OperatorKey::generate().unwrap();
    let by_attacker = signed(&forged, &attacker);
    forged.instance = "earlier".to_owned();
    let of_earlier_forest = signed(&forged, &share.key);
    let last_good = share.dir.path().join("secrets/.grove.signed.last-good.json");
    let write =
        |text: &str| [&share.file(), &last_good].into_iter().for_each(|path| fs::write(path, text).unwrap());
    let attacks: [&dyn Fn(); 8] = [
        &|| write(&replayed),
        &|| write(&edited.to_string()),
        &|| write(&by_attacker),
        &|| write(&of_earlier_forest),
        &|| write("{"),
        &|| write(r#"{"format_version": 99}"#),
        &|| fs::remove_file(share.file()).unwrap(),
        &|| fs::remove_file(&last_good).and_then(|()| fs::create_dir(&last_good)).unwrap(),
    ];
    for (index, attack) in attacks.iter().enumerate() {
        attack();
        let name = format!("AFTER_{index}");
        expected.env.insert(name.clone(), "1".into());
        expected.counter += 1;
        assert_eq!(set_variable(&laptop, &name).unwrap(), expected, "attack {index}");
        assert_eq!(
            share.machine(&name).documents().read_signed(&grove()).unwrap(),
            expected,
            "attack {index}"
        );
    }
}

#[test]
fn machine_without_a_copy_neither_uses_nor_replaces_a_document_of_an_unknown_signer() {
    let share = SignedShare::new();
    let colleague = machine(share.dir.path(), "colleague", &OperatorKey::generate().unwrap());
    assert_eq!(set_variable(&colleague, "A").unwrap_err().reason, Reason::UnsignedChange);
    assert_eq!(
        colleague.documents().trust_signed(&grove(), share.key.public_key(), None, None).unwrap().version(),
        share.first.version()
    );
    assert_eq!(colleague.documents().read_unsealed(&grove()).unwrap_err().reason, Reason::OperatorKey);
    assert_eq!(set_variable(&colleague, "A").unwrap_err().reason, Reason::OperatorKey);
    assert_eq!(share.machine("phone").documents().read_signed(&grove()).unwrap(), share.first);
}

#[test]
fn signer_that_a_spec_lists_is_accepted_only_with_all_that_the_machine_knows() {
    let share = SignedShare::new();
    let laptop = share.machine("laptop");
    let [new, former, unlisted] = [(); 3].map(|()| OperatorKey::generate().unwrap());
    let stolen: NodeId = "grove-node-1".parse().unwrap();
    let lock_out = |document: &mut ForestDocument| {
        document.former_operators.push(former.public_key().clone());
        document.admit(&stolen, NodeKey::generate().unwrap().public_key()).unwrap();
        document.revoke(&stolen);
        Ok(())
    };
    let known = laptop.documents().update_signed(&grove(), lock_out).unwrap();
    let is_accepted = |key: &OperatorKey, edit: &dyn Fn(&mut ForestDocument)| {
        let mut next = known.clone();
        next.counter += 1;
        edit(&mut next);
        let file = next.sign(key).unwrap().file().clone();
        laptop
            .documents()
            .accept_signers(&grove(), &file, &[new.public_key().clone(), former.public_key().clone()])
            .unwrap();
        *laptop.own_copies.read_sealed_copy(&grove()).unwrap().file() == file
    };
    let drop_revocation = |next: &mut ForestDocument| {
        next.clone_from(&share.first);
        next.counter = known.counter + 1;
        next.former_operators.clone_from(&known.former_operators);
    };

    assert!(!is_accepted(&unlisted, &|_| ()));
    assert!(!is_accepted(&former, &|_| ()));
    assert!(!is_accepted(&new, &|next| next.former_operators.clear()));
    assert!(!is_accepted(&new, &|next| next.operators.push(former.public_key().clone())));
    assert!(!is_accepted(&new, &drop_revocation));
    assert!(!is_accepted(&new, &|next| next.counter -= 1));
    assert!(!is_accepted(&new, &|next| next.counter -= 2));
    assert!(!is_accepted(&new, &|next| next.instance = "other".to_owned()));
    assert!(is_accepted(&new, &|_| ()));
}

#[test]
fn copy_from_a_node_corrects_a_replay_to_a_machine_that_had_no_copy() {
    let share = SignedShare::new();
    let replayed = fs::read(share.file()).unwrap();
    let newest = set_variable(&share.machine("laptop"), "A").unwrap();
    let on_node = SignedForestDocument::parse(&fs::read(share.file()).unwrap()).unwrap();
    fs::write(share.file(), replayed).unwrap();
    let phone = share.machine("phone");
    assert_eq!(phone.documents().read_signed(&grove()).unwrap(), share.first);
    assert_eq!(phone.documents().import_signed(&grove(), &on_node).unwrap(), DocumentImport::Accepted);
    assert_eq!(phone.documents().read_signed(&grove()).unwrap(), newest);
}

#[test]
fn new_forest_does_not_inherit_the_document_of_an_earlier_one_with_the_same_name() {
    let share = SignedShare::new();
    let laptop = share.machine("laptop");
    assert_eq!(laptop.documents().ensure_signed(&grove(), Some("first"), |_| true).unwrap(), share.first);
    let second = laptop.documents().ensure_signed(&grove(), Some("second"), |_| true).unwrap();
    assert_ne!(second.root, share.first.root);
    laptop.delete_secrets(&grove()).unwrap();
    assert_eq!(laptop.documents().read_signed(&grove()).unwrap_err().reason, Reason::DocumentMissing);
}

#[test]
fn recovery_from_scratch_keeps_the_store_key_and_no_other_option_or_secret() {
    let config = |server: &str| {
        let text = format!("name: grove\njetstream: {{ sync: always }}\nserver: {server}\n");
        let spec = ForestSpec::parse(&text).unwrap();
        let secrets =
            spec.server.secret_names().into_iter().map(|name| (name.to_owned(), "s".into())).collect();
        ServerConfig { jetstream: spec.jetstream, options: spec.server, secrets }
    };
    let share = SignedShare::new();
    let laptop = share.machine("laptop");
    let before = config("{ jetstream: { key: '${KEY}' }, server_metadata: { rack: '${RACK}' } }");
    let configure = |document: &mut ForestDocument| {
        document.commit_server_config(&before);
        Ok(())
    };
    laptop.documents().update_signed(&grove(), configure).unwrap();

    let previous = laptop.documents().read_signed(&grove()).unwrap();
    let recovered =
        takeover::fresh_instance(&grove(), None, Some(&previous), [], &OperatorKey::generate().unwrap())
            .unwrap();
    assert_eq!(recovered.committed_server_config(), config("{ jetstream: { key: '${KEY}' } }"));
    assert_eq!(recovered.variables().into_keys().collect::<Vec<_>>(), ["KEY"]);
    assert_ne!(recovered.root, share.first.root);
}

#[test]
fn open_document_is_only_read_and_never_for_a_forest_that_is_planted_or_known_as_closed() {
    let share = SignedShare::new();
    let open_key = OperatorKey::generate().unwrap();
    let mut open = first_document(&grove(), "first".to_owned(), &open_key).unwrap();
    open.open_key = Some(open_key.clone());
    open.counter = 9;
    let offer = |document: &ForestDocument| {
        fs::write(share.file(), document.sign(&open_key).unwrap().file().render()).unwrap();
    };
    offer(&open);

    let phone = share.machine("phone").accepting_open_forests();
    assert_eq!(phone.documents().read_signed(&grove()).unwrap(), open);
    assert_eq!(set_variable(&phone, "CANARY").unwrap_err().reason, Reason::NotSupported);

    let client_of_a_provider = share.machine("phone");
    assert_eq!(
        client_of_a_provider.documents().read_signed(&grove()).unwrap_err().reason,
        Reason::UnsignedChange
    );
    let laptop = share.machine("laptop").accepting_open_forests();
    assert_eq!(
        laptop.documents().trust_signed(&grove(), open_key.public_key(), None, None).unwrap_err().reason,
        Reason::NotSupported
    );
    assert_eq!(laptop.documents().read_signed(&grove()).unwrap(), share.first);

    open.deployment.insert(BINARIES_SECTION.to_owned(), "canary".into());
    offer(&open);
    assert_eq!(phone.documents().read_signed(&grove()).unwrap_err().reason, Reason::UnsignedChange);
}

#[test]
fn document_that_an_operator_signed_in_a_later_format_is_replaced_only_by_a_recovery() {
    let dir = tempfile::tempdir().unwrap();
    let key = read_sample("0.1/operator/throwaway-operator.key").trim().parse().unwrap();
    let laptop = machine(dir.path(), "laptop", &key);
    let first = laptop.documents().ensure_signed(&grove(), None, |_| true).unwrap();
    let file = dir.path().join("secrets/grove.signed.json");
    let later = read_sample("future/grove.signed.json");
    fs::write(&file, &later).unwrap();

    assert_eq!(set_variable(&laptop, "A").unwrap_err().reason, Reason::ShareFormat);
    assert_eq!(
        laptop.documents().ensure_signed(&grove(), None, |_| true).unwrap_err().reason,
        Reason::ShareFormat
    );
    assert_eq!(fs::read_to_string(&file).unwrap(), later);
    assert_eq!(laptop.documents().read_signed(&grove()).unwrap().version(), first.version());

    laptop.documents().publish_new_instance(&takeover::recovered_instance(&first, &key).unwrap()).unwrap();
    assert!(set_variable(&laptop, "A").is_ok());
}
