//! View tokens, with which an operator gets unredacted responses from an agent's HTTP port. The module is pure.
//!
//! A token is `PUBLIC_KEY.UNIX_SECONDS.HEX_SIGNATURE`. It only permits reading, and only at one node of one instance of a
//! forest, so the node that receives it can use it nowhere else. It is a bearer token, and must be sent only over TLS.

use forest_basics::id::{ForestId, NodeId};
use forest_basics::secret::Secret;
use jiff::Timestamp;

use crate::keys::{OperatorKey, OperatorPublicKey};

/// Precedes the signed bytes, so that the signature is valid for no other purpose.
const SIGNATURE_CONTEXT: &str = "forest view token 1";
/// Maximum difference between a token's time and the node's clock. Certificates are backdated by as much, so a wrong
/// clock hides nothing from the operator until it also endangers TLS.
const MAX_CLOCK_DIFFERENCE_SECS: u64 = 24 * 3600;

/// The node at which a view token is valid.
#[derive(Debug, Clone, Copy)]
pub struct ViewTokenAudience<'a> {
    /// The node's forest.
    pub forest: &'a ForestId,
    /// The instance of the signed document, which distinguishes forests of the same name.
    pub instance: &'a str,
    /// The node.
    pub node: &'a NodeId,
}

impl ViewTokenAudience<'_> {
    /// Returns a token of `key` for this node, or `None` if the key cannot sign.
    #[must_use]
    pub fn issue(&self, key: &OperatorKey, now: Timestamp) -> Option<Secret> {
        let issued_at = now.as_second();
        let signature = const_hex::encode(key.sign(self.signed_text(issued_at).as_bytes())?);
        Some(format!("{}.{issued_at}.{signature}", key.public_key()).into())
    }

    /// Returns whether one of `keys` has issued `token` for this node within a day of `now`. At most one signature is
    /// verified, and none unless the token names one of the keys.
    #[must_use]
    pub fn accepts(&self, token: &str, keys: &[OperatorPublicKey], now: Timestamp) -> bool {
        let verify = || {
            let (signer, rest) = token.split_once('.')?;
            let (issued_at, signature) = rest.split_once('.')?;
            let key = keys.iter().find(|key| key.to_string() == signer)?;
            let issued_at: i64 = issued_at.parse().ok()?;
            let signature = const_hex::decode(signature).ok()?;
            let is_current = issued_at.abs_diff(now.as_second()) <= MAX_CLOCK_DIFFERENCE_SECS;
            Some(is_current && key.has_signed(self.signed_text(issued_at).as_bytes(), &signature))
        };
        verify() == Some(true)
    }

    fn signed_text(&self, issued_at: i64) -> String {
        let Self { forest, instance, node } = self;
        format!("{SIGNATURE_CONTEXT}\n{forest}\n{node}\n{issued_at}\n{instance}")
    }
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;

    #[test]
    fn view_token_is_accepted_only_unaltered_from_a_pinned_key_at_its_node_and_within_a_day() {
        let [key, other_key] = [(); 2].map(|()| OperatorKey::generate().unwrap());
        let pins = [other_key.public_key().clone(), key.public_key().clone()];
        let audience = ViewTokenAudience {
            forest: &"grove".parse().unwrap(),
            instance: "1",
            node: &"a".parse().unwrap(),
        };
        let now = Timestamp::from_second(1_800_000_000).unwrap();
        let token = audience.issue(&key, now).unwrap();
        let token = token.expose();

        for (hours, is_accepted) in [(-25, false), (-23, true), (0, true), (23, true), (25, false)] {
            let node_clock = now + SignedDuration::from_hours(hours);
            assert_eq!(audience.accepts(token, &pins, node_clock), is_accepted, "{hours} h");
        }
        assert!(!audience.accepts(token, &pins[..1], now));
        for other in [
            ViewTokenAudience { forest: &"copse".parse().unwrap(), ..audience },
            ViewTokenAudience { instance: "2", ..audience },
            ViewTokenAudience { node: &"b".parse().unwrap(), ..audience },
        ] {
            assert!(!other.accepts(token, &pins, now), "{other:?}");
        }
        for altered in [
            token.replace(".1800000000.", ".1800000001."),
            token.replace(".1800000000.", &format!(".{}.", i64::MIN)),
            token.replace(&pins[1].to_string(), &pins[0].to_string()),
            token[..token.len() - 2].to_owned(),
            String::new(),
        ] {
            assert!(!audience.accepts(&altered, &pins, now), "{altered}");
        }
    }
}
