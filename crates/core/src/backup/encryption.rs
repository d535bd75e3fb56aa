//! The encryption of backups with [age](https://age-encryption.org/v1).
//!
//! Every operator key [doubles as an age key](crate::keys::seal), so the signed document already says who may read a backup.
//!
//! Each snapshot, and each of its ranges, is also encrypted to a random key of its own, which the manifest holds in
//! encrypted form. For a restore, morpheus decrypts those keys and gives them to a node, which can then read this snapshot
//! and no other.

#![expect(
    deprecated,
    reason = "age prefers post-quantum keys, which cannot be derived from an operator's public key"
)]

use std::fmt;
use std::io::{self, BufReader, Read, Write};
use std::str::FromStr;

use age::secrecy::ExposeSecret as _;
use age::x25519;
use forest_basics::fault::Fault;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{BackedUpStream, MessageRange, StoredRange};
use crate::backup_location::BackupId;
use crate::keys::seal::UnsealingKey;
use crate::keys::{BackupRecipient, OperatorKey};

/// Maximum size of a snapshot's key together with the text that binds it to the snapshot.
const MAX_BOUND_KEY_BYTES: usize = 4096;

/// A writer that encrypts. Its `finish` method must be called, or the file is unreadable.
pub type EncryptingWriter<W> = age::stream::StreamWriter<W>;

/// A private key that decrypts backups, written as `AGE-SECRET-KEY-1…`. `Debug` shows only the public key.
#[derive(Clone)]
pub struct BackupIdentity(x25519::Identity);

impl BackupIdentity {
    /// Generates a random key for one snapshot or range.
    #[must_use]
    pub fn generate() -> Self {
        Self(x25519::Identity::generate())
    }

    /// Converts an operator key. The result is as sensitive as that key, and must not leave the operator's machine.
    ///
    /// # Errors
    /// Fails with `backup_key` if the key cannot be converted.
    pub fn of_operator(key: &OperatorKey) -> Result<Self, Fault> {
        key.age_identity().ok_or_else(|| key_error("failed to convert the operator key"))?.expose().parse()
    }

    /// Returns the public key.
    #[must_use]
    pub fn recipient(&self) -> BackupRecipient {
        BackupRecipient(self.0.to_public())
    }

    /// Returns the key as a line of an age identity file.
    #[must_use]
    pub fn to_secret(&self) -> Secret {
        self.0.to_string().expose_secret().into()
    }

    /// Encrypts this key, that of the snapshot of `stream` in `backup` or of a `range` of it, for the manifest.
    ///
    /// # Errors
    /// Fails if there is no recipient.
    pub fn wrap(
        &self,
        forest: &ForestId,
        backup: &BackupId,
        stream: &str,
        range: Option<&MessageRange>,
        recipients: &[BackupRecipient],
    ) -> io::Result<String> {
        let mut writer = encrypt_writer(recipients, Vec::new())?;
        writer.write_all(key_binding(forest, backup, stream, range).as_bytes())?;
        writer.write_all(self.to_secret().expose().as_bytes())?;
        writer.finish().map(const_hex::encode)
    }

    /// Decrypts the key of a snapshot of `forest` with one of `identities`.
    ///
    /// # Errors
    /// Fails with `backup_key` if none of them fits, and with `backup_corrupt` if the key is another snapshot's.
    pub fn of_snapshot(
        forest: &ForestId,
        stream: &BackedUpStream,
        identities: &[Self],
    ) -> Result<Self, Fault> {
        let binding = key_binding(forest, &stream.copied_by, &stream.name, None);
        Self::unwrap_key(&stream.wrapped_key, &binding, &stream.name, identities)
    }

    /// Decrypts the keys of a snapshot's ranges, in their order.
    ///
    /// # Errors
    /// Fails like [`Self::of_snapshot`].
    pub fn of_ranges(
        forest: &ForestId,
        stream: &BackedUpStream,
        identities: &[Self],
    ) -> Result<Vec<Self>, Fault> {
        let key_of = |range: &StoredRange| {
            let binding = key_binding(forest, &range.copied_by, &stream.name, Some(&range.contents));
            Self::unwrap_key(&range.wrapped_key, &binding, &stream.name, identities)
        };
        stream.ranges().iter().map(key_of).collect()
    }

    fn unwrap_key(wrapped: &str, binding: &str, stream: &str, identities: &[Self]) -> Result<Self, Fault> {
        let name = format!("the key of stream {stream}");
        let wrapped = const_hex::decode(wrapped).map_err(|err| Fault::backup_corrupt(&name, err))?;
        let text = Secret::read(decrypt_reader(identities, wrapped.as_slice(), &name)?, MAX_BOUND_KEY_BYTES)
            .map_err(|err| Fault::backup_io("decrypt", &name, &err))?;
        let key = text.expose().strip_prefix(binding);
        key.ok_or_else(|| Fault::backup_corrupt(&name, "it belongs to another snapshot"))?.parse()
    }
}

/// Returns the text that precedes a wrapped key. Without it, a node could put the key of another forest's snapshot into a
/// manifest, and would receive it decrypted at the next restore.
fn key_binding(forest: &ForestId, backup: &BackupId, stream: &str, range: Option<&MessageRange>) -> String {
    match range {
        None => format!("# snapshot key of {forest} {backup} {stream}\n"),
        Some(range) => {
            format!("# key of range {}-{} of {forest} {backup} {stream}\n", range.first_seq, range.last_seq)
        }
    }
}

impl UnsealingKey for BackupIdentity {
    fn age_identity(&self) -> Option<Secret> {
        Some(self.to_secret())
    }
}

impl FromStr for BackupIdentity {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        let problem = "not a private X25519 key of age, which starts with AGE-SECRET-KEY-1";
        text.parse().map(Self).map_err(|_| key_error(problem))
    }
}

impl fmt::Debug for BackupIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BackupIdentity").field(&self.recipient()).finish()
    }
}

impl Serialize for BackupIdentity {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.to_secret().expose())
    }
}

impl<'de> Deserialize<'de> for BackupIdentity {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Secret::from(String::deserialize(deserializer)?).expose().parse().map_err(serde::de::Error::custom)
    }
}

/// Starts an age file that each of `recipients` can read.
///
/// # Errors
/// Fails if there is no recipient, or with the error of `output`.
pub fn encrypt_writer<W: Write>(
    recipients: &[BackupRecipient],
    output: W,
) -> io::Result<EncryptingWriter<W>> {
    let recipients = recipients.iter().map(|recipient| &recipient.0 as &dyn age::Recipient);
    age::Encryptor::with_recipients(recipients).map_err(|err| key_error(err.to_string()))?.wrap_output(output)
}

/// Opens the age file `input`, which messages call `name`. The reader returns only authenticated bytes, and fails if the
/// file was changed or truncated.
///
/// # Errors
/// Fails with `backup_key` if none of `identities` fits, and with `backup_corrupt` if the file's header is damaged.
pub fn decrypt_reader<R: Read>(
    identities: &[BackupIdentity],
    input: R,
    name: &str,
) -> Result<impl Read + use<R>, Fault> {
    let keys = identities.iter().map(|identity| &identity.0 as &dyn age::Identity);
    let reader = age::Decryptor::new_buffered(BufReader::new(input)).and_then(|file| file.decrypt(keys));
    reader.map_err(|err| match err {
        age::DecryptError::NoMatchingKeys => key_error(format!("{name} is encrypted to other keys")),
        age::DecryptError::Io(err) => Fault::backup_io("read", name, &err),
        _ => Fault::backup_corrupt(name, "its encryption header is invalid"),
    })
}

fn key_error(message: impl Into<String>) -> Fault {
    Fault::new(Reason::BackupKey, message)
}
