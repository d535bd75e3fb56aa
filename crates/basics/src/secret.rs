//! A string type for passwords, tokens and user data. Only [`Secret::expose`] and the serializer in `exposed` reveal
//! the value, and its memory is zeroed on drop.

use std::fmt;
use std::io::{self, Read};

use zeroize::Zeroizing;

/// Length of a generated secret. Each character has 6 bits of entropy.
pub(crate) const GENERATED_SECRET_LEN: usize = 43;
/// Characters that need no escaping in a URL, so that a password can be part of a route URL.
pub const URL_SAFE_CHARS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
/// Extra buffer capacity, because a reader needs room beyond the data to detect the end of the input.
const SPARE_CAPACITY: usize = 64;

/// What Windows programs put at the start of a text file.
pub const BYTE_ORDER_MARK: char = '\u{feff}';

/// Describes a character at either end of a `value` that has probably come with a file or from the clipboard, as a phrase
/// that follows the value's name. A value of several lines, such as a PEM key, may end with a line break.
#[must_use]
pub fn find_stray_character(value: &str) -> Option<&'static str> {
    let is_invisible = |c| matches!(c, BYTE_ORDER_MARK | '\u{200b}'..='\u{200f}' | '\u{2060}');
    if value.starts_with(is_invisible) || value.ends_with(is_invisible) {
        Some("starts or ends with an invisible character, such as a byte order mark")
    } else if value.trim().contains('\n') {
        None
    } else if value.ends_with('\r') {
        Some("ends with a carriage return, as from a file with Windows line endings")
    } else if value.trim() != value {
        Some("starts or ends with a space or a line break")
    } else {
        None
    }
}

/// A secret string. `Debug` prints `***`.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Zeroizing<String>);

impl Secret {
    /// Generates a secret of at least 256 bits, using only URL-safe characters.
    #[must_use]
    pub fn generate() -> Self {
        let random_char = |_| char::from(URL_SAFE_CHARS[usize::from(rand::random::<u8>() % 64)]);
        (0..GENERATED_SECRET_LEN).map(random_char).collect::<String>().into()
    }

    /// Reads a text file of at most `max_bytes` bytes, without its byte order mark. The buffer is allocated once, because
    /// growing it would leave copies in memory.
    ///
    /// # Errors
    /// Returns the error of the reader, `FileTooLarge` beyond the limit, or `InvalidData` if the bytes are not UTF-8.
    pub fn read(reader: impl Read, max_bytes: usize) -> io::Result<Self> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(max_bytes + SPARE_CAPACITY));
        reader.take(max_bytes as u64 + 1).read_to_end(&mut bytes)?;
        if bytes.len() > max_bytes {
            let message = format!("it exceeds the limit of {max_bytes} bytes");
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
        }

        let text = str::from_utf8(&bytes).map_err(|_| {
            io::Error::new(io::ErrorKind::InvalidData, "it is not text in the encoding UTF-8")
        })?;
        Ok(text.trim_start_matches(BYTE_ORDER_MARK).into())
    }

    /// Returns the secret value.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for Secret {
    /// Takes ownership of the string's buffer without copying it, and zeroes it on drop.
    fn from(text: String) -> Self {
        Self(Zeroizing::new(text))
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Functions for `#[serde(with)]` that store a secret in plain text, in a file that is itself kept secret.
pub mod exposed {
    use super::Secret;
    use serde::{Deserialize, Deserializer, Serializer};

    /// Writes the secret as a string.
    ///
    /// # Errors
    /// Returns the error of the serializer.
    pub fn serialize<S: Serializer>(secret: &Secret, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(secret.expose())
    }

    /// Reads a secret from a string.
    ///
    /// # Errors
    /// Fails if the value is not a string.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Secret, D::Error> {
        String::deserialize(deserializer).map(Secret::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_read_up_to_a_byte_limit_and_hidden_in_debug_output() {
        let too_long = Secret::read(&b"s3cret and more"[..], 6).unwrap_err();
        assert_eq!(too_long.to_string(), "it exceeds the limit of 6 bytes");
        let secret = Secret::read("\u{feff}s3cret".as_bytes(), 9).unwrap();
        assert_eq!((secret.expose(), format!("{secret:?}").as_str()), ("s3cret", "***"));
        assert_eq!(Secret::read(&b"\xff"[..], 6).unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_ne!(Secret::generate(), Secret::generate());
    }
}
