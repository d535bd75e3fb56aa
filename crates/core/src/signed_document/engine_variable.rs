//! An environment variable of the engines, as the signed document records it.

use forest_basics::secret::Secret;

/// The state of one environment variable of the engines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineVariable {
    /// The engines get this value, which must not be empty.
    Set(Secret),
    /// The operator has unset the variable. Its name stays in the document, so that a node whose agent.yaml still lists
    /// it starts its engine without it, instead of waiting for a value.
    Unset,
}

impl EngineVariable {
    /// Returns the value, unless the variable is unset.
    #[must_use]
    pub fn value(&self) -> Option<&Secret> {
        match self {
            Self::Set(value) => Some(value),
            Self::Unset => None,
        }
    }

    /// Reveals the text that the document stores, which is empty for an unset variable.
    #[must_use]
    pub fn expose(&self) -> &str {
        self.value().map_or("", Secret::expose)
    }
}

impl From<Secret> for EngineVariable {
    /// An empty value unsets the variable, both in the stored document and as `NAME=` in an env file.
    fn from(value: Secret) -> Self {
        if value.expose().is_empty() { Self::Unset } else { Self::Set(value) }
    }
}

impl From<&str> for EngineVariable {
    fn from(text: &str) -> Self {
        Secret::from(text).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_variable_is_stored_as_an_empty_value() {
        assert_eq!(EngineVariable::Unset.expose(), "");
        assert_eq!(EngineVariable::from(""), EngineVariable::Unset);
        assert_eq!(EngineVariable::from(" "), EngineVariable::Set(" ".into()));
    }
}
