//! Engine kinds, download sources and the SHA-256 digests that verify downloaded binaries.

use std::fmt;
use std::io::{self, Read};
use std::str::FromStr;

use aws_lc_rs::digest;
use memchr::memmem;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::EnumString;
use url::Url;

use crate::serde_as_text;

use crate::reason::Reason;

/// The variable from which NimsForest reads the path of node-info.json. The agent cannot start a NimsForest that lacks
/// it, and no nats-server contains it.
const NIMSFOREST_MARKER: &[u8] = b"NATS_CLUSTER_NODE_INFO";
/// A reason code that identifies forest-agent and morpheus, which contain [`NIMSFOREST_MARKER`] too.
const OWN_PROGRAM_MARKER: &[u8] = b"nimsforest_untested_version";
/// The line that NimsForest prints before it starts its server. The agent holds it there.
pub const NIMSFOREST_HOLD_LINE: &str = "Starting embedded NATS server";
/// The line that it prints next, once the server is ready. A held NimsForest is blocked in that write.
const NIMSFOREST_BLOCKED_LINE: &str = "Embedded NATS server started";
const ELF_MAGIC: &[u8] = b"\x7fELF";

/// The suffix of a binary that the share stores compressed with gzip. Digests are always those of the binary.
pub const COMPRESSED_SUFFIX: &str = ".gz";

/// The program that provides a node's NATS server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, EnumString)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum EngineKind {
    /// nats-server itself, with a configuration that the agent writes.
    NatsServer,
    /// NimsForest, which embeds a NATS server.
    Nimsforest,
}

impl EngineKind {
    /// Returns the engine kind's name used in configuration files, reports and records.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NatsServer => "nats-server",
            Self::Nimsforest => "nimsforest",
        }
    }

    /// Returns the engine's name for messages.
    #[must_use]
    pub const fn display_name(self) -> &'static str {
        match self {
            Self::NatsServer => "nats-server",
            Self::Nimsforest => "NimsForest",
        }
    }

    /// Checks that `contents` can be a binary of this engine, without executing it. A wrapper script passes, because
    /// the program that it runs is unknown. `binary` is the path or URL that the error names.
    ///
    /// # Errors
    /// Returns [`UnsuitableEngineError`] if the binary is another program, or a NimsForest that cannot be held.
    pub fn require_matching_binary(self, binary: &str, contents: &[u8]) -> Result<(), UnsuitableEngineError> {
        let contains = |text: &[u8]| memmem::find(contents, text).is_some();
        let is_match = match self {
            Self::NatsServer => !contains(NIMSFOREST_MARKER),
            Self::Nimsforest if !contents.starts_with(ELF_MAGIC) => return Ok(()),
            Self::Nimsforest => contains(NIMSFOREST_MARKER) && !contains(OWN_PROGRAM_MARKER),
        };
        if !is_match {
            return Err(UnsuitableEngineError::WrongKind { binary: binary.to_owned(), expected: self });
        }

        let mut lines = [NIMSFOREST_HOLD_LINE, NIMSFOREST_BLOCKED_LINE].into_iter();
        if self == Self::Nimsforest
            && let Some(line) = lines.find(|line| !contains(line.as_bytes()))
        {
            return Err(UnsuitableEngineError::CannotBeHeld { binary: binary.to_owned(), line });
        }
        Ok(())
    }
}

/// A binary cannot serve as the engine that it is meant to be. `binary` is its path or URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum UnsuitableEngineError {
    #[error("{binary} is not a {} binary", .expected.display_name())]
    WrongKind { binary: String, expected: EngineKind },
    #[error("{binary} cannot be held as a standby, because it lacks the log line \"{line}\"")]
    CannotBeHeld { binary: String, line: &'static str },
}

impl UnsuitableEngineError {
    /// Returns the reason code of the error.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::WrongKind { .. } => Reason::BinaryKind,
            Self::CannotBeHeld { .. } => Reason::NimsforestCannotBeHeld,
        }
    }
}

/// Download source of an uncompressed binary. The digest is mandatory, because the file will be executed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct BinaryDownloadUrlAndDigest {
    /// Location from which the binary (not an archive) is downloaded if it is missing.
    #[schemars(with = "String", example = &"https://…", extend("x-type" = "URL"))]
    pub url: Url,
    /// SHA-256 digest of the download.
    #[schemars(extend("x-type" = "digest", "x-remedy" = "use the digest printed by `sha256sum FILE`"))]
    pub sha256: Sha256,
}

/// Formats `url` for messages, without the user, password, query and fragment, which may all contain secrets.
#[must_use]
pub fn redact_url(url: &Url) -> String {
    let mut url = url.clone();
    // Both calls fail only for URLs that cannot have credentials.
    let _ = url.set_username("");
    let _ = url.set_password(None);
    let is_truncated = url.query().is_some() || url.fragment().is_some();
    url.set_query(None);
    url.set_fragment(None);
    if is_truncated { format!("{url}?…") } else { url.to_string() }
}

/// A file's digest, read and written as `sha256sum` prints it: 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, JsonSchema)]
#[schemars(with = "String")]
pub struct Sha256(pub [u8; 32]);

/// Error returned for a string that is not a SHA-256 digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseSha256Error {
    /// The SHA-256 string has this many characters instead of 64.
    #[error("has {0} characters, but a SHA-256 digest has 64")]
    WrongLength(usize),
    /// The SHA-256 string contains a character that is not a hexadecimal digit.
    #[error("contains a character other than 0-9 and a-f")]
    InvalidDigit,
}

impl Sha256 {
    /// Computes the digest of `bytes`.
    #[must_use]
    pub fn digest(bytes: impl AsRef<[u8]>) -> Self {
        let mut hasher = Sha256Hasher::default();
        hasher.update(bytes.as_ref());
        hasher.finish()
    }

    /// Computes the digest of everything that `source` yields.
    ///
    /// # Errors
    /// Returns the error of the reader.
    pub fn digest_reader(mut source: impl Read) -> io::Result<Self> {
        let mut hasher = Sha256Hasher::default();
        let mut buffer = [0; 16 << 10];
        loop {
            match source.read(&mut buffer) {
                Ok(0) => return Ok(hasher.finish()),
                Ok(length) => hasher.update(&buffer[..length]),
                Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
                Err(err) => return Err(err),
            }
        }
    }

    /// Returns the first `bytes` bytes of the digest in hexadecimal, for use as a short name.
    #[must_use]
    pub fn hex_prefix(&self, bytes: usize) -> String {
        const_hex::encode(&self.0[..bytes])
    }
}

/// Computes a [`Sha256`] of data that arrives in parts.
///
/// It uses AWS-LC, which is much faster than the crate `sha2` on a CPU without SHA instructions.
#[derive(Clone)]
pub struct Sha256Hasher(digest::Context);

impl Default for Sha256Hasher {
    fn default() -> Self {
        Self(digest::Context::new(&digest::SHA256))
    }
}

impl Sha256Hasher {
    /// Appends `bytes` to the data.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the digest of all data.
    #[must_use]
    pub fn finish(self) -> Sha256 {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(self.0.finish().as_ref());
        Sha256(bytes)
    }
}

impl FromStr for Sha256 {
    type Err = ParseSha256Error;

    fn from_str(text: &str) -> Result<Self, ParseSha256Error> {
        match text.chars().count() {
            64 => const_hex::decode_to_array(text).map(Self).map_err(|_| ParseSha256Error::InvalidDigit),
            length => Err(ParseSha256Error::WrongLength(length)),
        }
    }
}

serde_as_text! { Sha256 }

impl From<Sha256> for String {
    fn from(digest: Sha256) -> Self {
        digest.to_string()
    }
}

impl fmt::Display for Sha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&const_hex::encode(self.0))
    }
}

impl fmt::Debug for Sha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sha256_digest_is_parsed_and_displayed_as_hex_like_sha256sum() {
        let digest = "5891B5B522D5DF086D0FF0B110FBD9D21BB4FC7163AF34D08286A2E846F6BE03";
        let parsed: Sha256 = digest.parse().unwrap();
        assert_eq!((parsed, parsed.to_string()), (Sha256::digest("hello\n"), digest.to_lowercase()));
        assert_eq!(
            (Sha256::digest_reader(&b"hello\n"[..]).unwrap(), parsed.hex_prefix(3)),
            (parsed, "5891b5".to_owned())
        );
        let parse_error = |text: &str| text.parse::<Sha256>().unwrap_err();
        assert_eq!(parse_error(&digest[1..]), ParseSha256Error::WrongLength(63));
        // Non-ASCII digits and a `0x` prefix are rejected.
        assert_eq!(parse_error(&digest.replace('5', "٥")), ParseSha256Error::InvalidDigit);
        assert_eq!(parse_error(&format!("0x{}", &digest[2..])), ParseSha256Error::InvalidDigit);
    }

    #[test]
    fn names_of_the_server_engine_kinds_match_their_serde_form() {
        for name in ["nats-server", "nimsforest"] {
            let kind: EngineKind = name.parse().unwrap();
            assert_eq!(serde_json::to_value(kind).unwrap(), name);
        }
        assert!("nats".parse::<EngineKind>().is_err());
    }

    #[test]
    fn engine_binary_of_the_other_kind_is_refused_and_a_wrapper_script_passes() {
        let accepted = |contents: &[u8]| {
            [EngineKind::NatsServer, EngineKind::Nimsforest]
                .map(|kind| kind.require_matching_binary("/bin/engine", contents).is_ok())
        };
        assert_eq!(accepted(b"\x7fELF path\tgithub.com/nats-io/nats-server/v2"), [true, false]);
        let nimsforest =
            format!("\x7fELF NATS_CLUSTER_NODE_INFO{NIMSFOREST_HOLD_LINE}{NIMSFOREST_BLOCKED_LINE}");
        assert_eq!(accepted(nimsforest.as_bytes()), [false, true]);
        assert_eq!(accepted(b"#!/bin/sh\nexec engine\n"), [true, true]);
    }

    #[test]
    fn nimsforest_without_a_line_at_which_it_is_held_is_refused() {
        let contents = format!("\x7fELF NATS_CLUSTER_NODE_INFO{NIMSFOREST_HOLD_LINE}");

        let error =
            EngineKind::Nimsforest.require_matching_binary("forest", contents.as_bytes()).unwrap_err();

        assert_eq!(error.reason(), Reason::NimsforestCannotBeHeld);
        assert!(error.to_string().contains(NIMSFOREST_BLOCKED_LINE), "{error}");
    }
}
