//! Splits a document into the part that any client of the share can read, and two sealed parts.
//!
//! | Key of `document` | Sealed to | Content |
//! | --- | --- | --- |
//! | `public` | | The document without its secrets |
//! | `secrets` | Members, operators and `backup.recipients` | The true value of each key that has lost something in `public` |
//! | `root_keys` | Operators | The private keys of the root and of a prepared one |
//!
//! The members of an open forest read `secrets` with the operator's key, which `public` contains.

use std::sync::Arc;

use forest_basics::binary::Sha256;
use forest_basics::secret::Secret;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{FileHistory, ForestDocument, ServerConfigRollout, TrustedDocument, canonical_json};
use crate::keys::seal::{self, UnsealingKey};
use crate::keys::{NodePublicKey, OperatorKey, OperatorPublicKey};
use crate::spec::engine_files::EngineFiles;
use crate::spec::{NotifySpec, ServerOptions};

/// The text inside a sealed part.
#[derive(Serialize, Deserialize)]
struct Envelope {
    /// The digest of the public part. Without it, an attacker could copy the part into a document of their own, and an
    /// operator who changed that one would seal the content to the attacker.
    public_sha256: String,
    /// Keeps the published digest of this text from confirming a guess at a secret.
    salt: String,
    content: Value,
}

impl ForestDocument {
    /// Returns whether the secrets are missing, because no key has unsealed them. They are the variables, the server
    /// options, NimsForest's files and their history, the supplied certificate's key, the ACME account key, the hashes of passwords, the credentials of the
    /// backups' bucket, the URLs for notifications, and the operation records, which can quote any of those.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.is_sealed
    }

    fn published_operator_key(&self) -> Option<&OperatorKey> {
        self.open_key.as_ref().filter(|key| self.operators.contains(key.public_key()))
    }

    fn without_secrets(&self) -> Self {
        let mut public = self.clone();
        public.env.clear();
        public.dropped_secrets.clear();
        public.retired_passwords.clear();
        public.acme_account_key = None;
        public.bucket_credentials = None;
        public.notify_variables.clear();
        public.spec.notify = NotifySpec::default();
        public.operations.clear();
        public.unknown_keys.clear();
        public.spec.server = ServerOptions::default();
        public.server_rollout = ServerConfigRollout::default();
        public.engine_files = EngineFiles::default();
        public.file_history = FileHistory::default();

        if let Some(certificate) = &mut public.supplied_certificate {
            certificate.key = "".into();
        }
        for user in public.user_credentials.values_mut() {
            user.mqtt_password_hash = None;
            user.password_hash = None;
        }
        public
    }

    /// Returns the value of the file's `document` key, or `None` if a key is unusable.
    pub(super) fn seal(&self) -> Option<Value> {
        let public = Value::Object(self.without_secrets().to_json());
        let public_sha256 = digest(&canonical_json(&public));
        let seal_part = |content: Value, readers: &[[u8; 32]], age_keys: &[String]| {
            let salt = Secret::generate().expose().to_owned();
            let text = Secret::from(
                json!(Envelope { public_sha256: public_sha256.clone(), salt, content }).to_string(),
            );
            Some(json!({"sha256": digest(text.expose()), "age": seal::seal(&text, readers, age_keys)?}))
        };

        let mut readers: Vec<_> =
            self.operators.iter().map(OperatorPublicKey::to_bytes).collect::<Option<_>>()?;
        let root_keys = self.roots().map(|root| root.key.as_ref().map(Secret::expose));
        let root_keys = seal_part(root_keys.collect(), &readers, &[])?;

        // Each reader costs a key exchange here, and one for every later reader that looks for its own.
        if self.published_operator_key().is_none() {
            readers.extend(self.admitted_keys().map(NodePublicKey::identity_bytes));
        }
        let secrets = self.to_json().into_iter().filter(|(key, value)| public.get(key) != Some(value));
        // A recovery key must be able to recreate the forest from the copy of this document in a backup.
        let recovery_keys = self.spec.backup.as_ref().map_or(&[][..], |backup| &backup.recipients);
        let secrets = seal_part(secrets.collect(), &readers, recovery_keys)?;

        let mut document = json!({"public": public, "secrets": secrets, "root_keys": root_keys});
        if self.requires_tunnel {
            document[forest_basics::format_version::KEY] = super::TUNNEL_FORMAT.into();
        }
        Some(document)
    }
}

impl TrustedDocument {
    /// Returns the document with everything that `key` can read. It [stays sealed](ForestDocument::is_sealed) unless the
    /// key is a member's or an operator's, or the forest is open.
    #[must_use]
    pub fn unseal(mut self, key: &dyn UnsealingKey) -> Self {
        if self.content.is_sealed
            && let Some(secrets) = self.decrypt_secrets(key)
        {
            self = self.with_exported_secrets(&secrets);
        }
        let root_keys =
            self.decrypt("root_keys", key).and_then(|text| self.open_envelope("root_keys", &text));
        if let Some(Value::Array(root_keys)) = root_keys {
            for (root, key) in Arc::make_mut(&mut self.content).roots_mut().zip(root_keys) {
                root.key = key.as_str().map(Secret::from);
            }
        }
        self
    }

    /// Returns the members' secrets in plain text, for an operator who has lost their key.
    #[must_use]
    pub fn export_secrets(&self, key: &dyn UnsealingKey) -> Option<Secret> {
        self.decrypt_secrets(key).filter(|text| self.open_envelope("secrets", text).is_some())
    }

    /// Unseals the document with the result of [`Self::export_secrets`]. The signature covers a digest of that text, so
    /// the document stays sealed if the node that sent it has changed anything.
    #[must_use]
    pub fn with_exported_secrets(self, text: &Secret) -> Self {
        if !self.content.is_sealed {
            return self;
        }
        match self.content_with_secrets(text) {
            Some(content) => Self { content: Arc::new(content), ..self },
            None => self,
        }
    }

    /// Returns the unsealed content, or `None` if `text` is not the secret part of this document.
    fn content_with_secrets(&self, text: &Secret) -> Option<ForestDocument> {
        let Value::Object(secrets) = self.open_envelope("secrets", text)? else { return None };
        let public = ForestDocument { is_sealed: false, ..self.content().clone() };
        if secrets.is_empty() {
            return Some(public);
        }

        let mut json = self.file.part("public")?.as_object()?.clone();
        json.extend(secrets);
        let content = ForestDocument::from_json(json)?;

        // Verification has seen only the public part, so the secrets must not contradict it.
        if content.without_secrets() != public.without_secrets() {
            return None;
        }
        Some(content)
    }

    fn decrypt_secrets(&self, key: &dyn UnsealingKey) -> Option<Secret> {
        match self.content.published_operator_key() {
            Some(open_key) => self.decrypt("secrets", open_key),
            None => self.decrypt("secrets", key),
        }
    }

    fn decrypt(&self, part: &str, key: &dyn UnsealingKey) -> Option<Secret> {
        seal::unseal(self.file.part(part)?.get("age")?.as_str()?, key)
    }

    fn open_envelope(&self, part: &str, text: &Secret) -> Option<Value> {
        let envelope: Envelope = serde_json::from_str(text.expose()).ok()?;
        let is_signed = *self.file.part(part)?.get("sha256")? == digest(text.expose());
        let belongs_here = envelope.public_sha256 == digest(&canonical_json(self.file.part("public")?));
        if !is_signed || !belongs_here {
            return None;
        }
        Some(envelope.content)
    }
}

fn digest(text: &str) -> String {
    Sha256::digest(text).to_string()
}
