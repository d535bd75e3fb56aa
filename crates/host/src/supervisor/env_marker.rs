//! The token that every child carries in its environment, so that a later agent can find it in `/proc` without a state
//! file: `FOREST_AGENT_CHILD=<prefix>.<nonce>`. The prefix depends only on the installation and the child's name. The
//! nonce distinguishes one start from the next. The child's descendants inherit the token.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};

pub(super) const ENV_VAR: &str = "FOREST_AGENT_CHILD";

/// Returns the prefix of the environment marker token, shared by all starts of child `name` in the installation
/// `instance`. It is not derived from a path, because containers that see each other's processes may use the same
/// paths.
pub(super) fn prefix(instance: &str, name: &str) -> String {
    format!("{instance}-{name}")
}

/// Returns a new unique token, which marks a child process through its environment.
pub(super) fn generate(prefix: &str) -> String {
    format!("{prefix}.{:016x}", rand::random::<u64>())
}

/// Returns the marker token in the environment of a process, if it has `prefix`.
pub(super) fn find(environ: &HashMap<OsString, OsString>, prefix: &str) -> Option<String> {
    let token = environ.get(OsStr::new(ENV_VAR))?.to_str()?;
    let (token_prefix, _) = token.split_once('.')?;
    if token_prefix == prefix { Some(token.to_owned()) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_process_id_token_in_environ_matches_only_its_own_installation_and_child_name() {
        let prefix = prefix("0123456789abcdef", "engine");
        let token = generate(&prefix);
        let environ = HashMap::from([(ENV_VAR.into(), token.clone().into())]);
        assert_eq!(find(&environ, &prefix), Some(token));
        for (instance, name) in [("0123456789abcdef", "witness"), ("0123456789abcdee", "engine")] {
            assert_eq!(find(&environ, &super::prefix(instance, name)), None);
        }
        assert_eq!(find(&HashMap::new(), &prefix), None);
    }
}
