//! Validates the name of an account.

use std::str::FromStr;

use crate::nats::account::DEFAULT_ACCOUNT;
use crate::spec::InvalidSpecValue;

/// Maximum length of an account name, which becomes the name of a directory in the store.
const MAX_NAME_LEN: usize = 64;

/// The syntax of the name of an account other than the default one.
pub(crate) struct AccountName;

impl FromStr for AccountName {
    type Err = InvalidSpecValue;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        if text == DEFAULT_ACCOUNT {
            Err(InvalidSpecValue("write the keys of the default account at the top level of the spec"))
        } else if (1..=MAX_NAME_LEN).contains(&text.len()) && text.bytes().all(is_allowed) {
            Ok(Self)
        } else {
            Err(InvalidSpecValue("an account name must be 1 to 64 letters, digits, - and _"))
        }
    }
}
