//! Values of secret environment variables for the forest's engines. Each node's agent.yaml, which other nodes cannot
//! write, selects the variables that its engine receives.

use serde_json::{Map, Value};

use super::ClusterRecordDocument;
use crate::env_var;
use crate::secret::Secret;

pub(super) const ENV_KEY: &str = "env";

impl ClusterRecordDocument {
    /// Returns the value of an engine environment variable that is stored in the cluster record.
    #[must_use]
    pub fn env_var(&self, name: &str) -> Option<Secret> {
        self.json.get(ENV_KEY)?.get(name)?.as_str().map(Secret::from)
    }

    /// Returns the valid names of all engine environment variables in the cluster record.
    pub fn env_var_names(&self) -> impl Iterator<Item = &str> {
        let env = self.json.get(ENV_KEY).and_then(Value::as_object);
        env.into_iter().flatten().map(|(name, _)| name.as_str()).filter(|name| env_var::is_valid_name(name))
    }

    /// Sets these engine environment variables in the cluster record, and removes those whose value is `None`. Returns
    /// `None` if nothing changes. This also works before the forest is bootstrapped.
    #[must_use]
    pub fn with_env_vars(&self, changes: &[(String, Option<Secret>)]) -> Option<Self> {
        let mut json = self.json.clone();
        let env = json.entry(ENV_KEY).or_insert_with(|| Value::Object(Map::new()));
        if !env.is_object() {
            *env = Value::Object(Map::new());
        }
        let env = env.as_object_mut()?;
        for (name, value) in changes {
            match value {
                Some(value) => _ = env.insert(name.clone(), value.expose().into()),
                None => _ = env.shift_remove(name),
            }
        }
        if env.is_empty() {
            json.shift_remove(ENV_KEY);
        }
        (json != self.json).then(|| Self::from_json(json).ok()).flatten()
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::registry::SharedDocument as _;

    fn set(name: &str, value: &str) -> (String, Option<Secret>) {
        (name.to_owned(), Some(value.into()))
    }

    #[test]
    fn env_vars_set_in_the_cluster_record_before_cluster_bootstrap_survive_it() {
        let initial =
            ClusterRecordDocument::empty().with_env_vars(&[set("A", "s3cret"), set("B", "b")]).unwrap();
        assert_eq!(initial.record(), None);
        let bootstrapped =
            initial.bootstrap(&"n1".parse().unwrap(), "boot-1", Timestamp::UNIX_EPOCH).unwrap();
        let joined = bootstrapped.acquire_join_slot(&"n2".parse().unwrap(), None, &[]).unwrap();
        assert_eq!(joined.env_var("A"), Some("s3cret".into()));
        assert_eq!(joined.with_env_vars(&[set("A", "s3cret")]), None);
        let without_a = joined.with_env_vars(&[("A".to_owned(), None)]).unwrap();
        assert_eq!(without_a.env_var_names().collect::<Vec<_>>(), ["B"]);
        assert!(!format!("{joined:?}").contains("s3cret"));
        let without_any = without_a.with_env_vars(&[("B".to_owned(), None)]).unwrap();
        assert!(!without_any.render().contains("env"));
    }

    #[test]
    fn malformed_env_vars_in_the_cluster_record_are_ignored_and_can_be_overwritten() {
        for text in [r#"{"env": 7}"#, r#"{"env": {"A": [1], "": "x", "b c": "y"}}"#] {
            let document = ClusterRecordDocument::parse(text.as_bytes()).unwrap();
            assert_eq!(document.env_var("A"), None);
            assert_eq!(document.env_var_names().filter(|name| *name != "A").count(), 0);
            assert_eq!(document.with_env_vars(&[set("A", "1")]).unwrap().env_var("A"), Some("1".into()));
        }
    }
}
