//! Values of secret environment variables for the forest's engines. Each node's agent.yaml, which other nodes cannot
//! write, selects the variables that its engine receives.

use serde_json::{Map, Value};

use super::Secrets;
use crate::secret::Secret;
use crate::variable;

pub(super) const KEY: &str = "env";

impl Secrets {
    /// Returns the value of a variable.
    #[must_use]
    pub fn variable(&self, name: &str) -> Option<Secret> {
        self.text.get(KEY)?.get(name)?.as_str().map(Secret::from)
    }

    /// Returns the valid names of all variables.
    pub fn variables(&self) -> impl Iterator<Item = &str> {
        let all = self.text.get(KEY).and_then(Value::as_object);
        all.into_iter().flatten().map(|(name, _)| name.as_str()).filter(|name| variable::is_name(name))
    }

    /// Sets these variables and removes those whose value is `None`. Returns `None` if nothing changes. This also works
    /// before the forest is bootstrapped.
    #[must_use]
    pub fn with_variables(&self, changes: &[(String, Option<Secret>)]) -> Option<Self> {
        let mut text = self.text.clone();
        let env = text.entry(KEY).or_insert_with(|| Value::Object(Map::new()));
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
            text.shift_remove(KEY);
        }
        (text != self.text).then(|| Self::of(text).ok()).flatten()
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::registry::Document as _;

    fn set(name: &str, value: &str) -> (String, Option<Secret>) {
        (name.to_owned(), Some(value.into()))
    }

    #[test]
    fn variables_can_be_set_before_bootstrap_and_survive_it() {
        let planned = Secrets::empty().with_variables(&[set("A", "s3cret"), set("B", "b")]).unwrap();
        assert_eq!(planned.record(), None);
        let founded = planned.found(&"n1".parse().unwrap(), "boot-1", Timestamp::UNIX_EPOCH).unwrap();
        let turned = founded.take_turn(&"n2".parse().unwrap(), None, &[]).unwrap();
        assert_eq!(turned.variable("A"), Some("s3cret".into()));
        assert_eq!(turned.with_variables(&[set("A", "s3cret")]), None);
        let less = turned.with_variables(&[("A".to_owned(), None)]).unwrap();
        assert_eq!(less.variables().collect::<Vec<_>>(), ["B"]);
        assert!(!format!("{turned:?}").contains("s3cret"));
        let none = less.with_variables(&[("B".to_owned(), None)]).unwrap();
        assert!(!none.render().contains("env"));
    }

    #[test]
    fn malformed_variables_are_ignored_and_can_be_overwritten() {
        for text in [r#"{"env": 7}"#, r#"{"env": {"A": [1], "": "x", "b c": "y"}}"#] {
            let secrets = Secrets::parse(text.as_bytes()).unwrap();
            assert_eq!(secrets.variable("A"), None);
            assert_eq!(secrets.variables().filter(|name| *name != "A").count(), 0);
            assert_eq!(secrets.with_variables(&[set("A", "1")]).unwrap().variable("A"), Some("1".into()));
        }
    }
}
