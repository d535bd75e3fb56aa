//! Expands `${NAME}` in configuration values from the environment, without ever displaying the result. Only variables
//! intended for morpheus are allowed, so a configuration from an untrusted source cannot exfiltrate the operator's
//! other secrets.

use forest_basics::env_var::is_valid_name;
use forest_basics::secret::find_stray_character;
use forest_basics::yaml::{ConfigField, ConfigProblem};
use serde::de::DeserializeOwned;

use super::keys::is_secret;
use crate::host::environment::{
    CREDENTIAL_VARIABLES, EnvironmentVariables, OPERATOR_KEY_VARIABLE, is_reserved,
};

/// Why a `${NAME}` cannot be expanded, and what to do about it.
#[derive(Debug, PartialEq, Eq)]
pub struct ExpansionError {
    /// What is wrong. It never contains the variable's value.
    pub problem: String,
    /// The next step for the operator.
    pub remedy: String,
}

/// Decodes a value or a section, with every `${NAME}` in it expanded.
pub(super) fn decode<T: DeserializeOwned>(
    field: &ConfigField<'_>,
    env: &EnvironmentVariables,
) -> Result<T, ConfigProblem> {
    field.decode_with(&|field| {
        let text = field.text()?;
        // Plans and errors display the other settings, such as a server type that does not exist.
        if !is_secret(&field.path)
            && let Some(name) = referenced_variables(text).find(|name| is_credential(name))
        {
            let remedy = "use it only in `registry.password` or under `secrets`";
            return Err(field.problem(format!("the variable {name} holds a secret"), remedy));
        }
        // A token and a key cannot contain a space, so their readers trim or refuse it.
        if field.path == "registry.password" {
            for name in referenced_variables(text) {
                if let Some(problem) = env.get(name).and_then(find_stray_character) {
                    return Err(field
                        .problem(format!("the value of {name} {problem}"), "export it again without that"));
                }
            }
        }
        expand(text, env).map_err(|error| field.problem(error.problem, error.remedy))
    })
}

/// Expands every `${NAME}` in `text`.
pub(super) fn expand(text: &str, env: &EnvironmentVariables) -> Result<String, ExpansionError> {
    let mut rest = text;
    let mut out = String::new();
    while let Some((before, remainder)) = rest.split_once("${") {
        let name = remainder.split_once('}').filter(|(name, _)| is_valid_name(name));
        let Some((name, after)) = name else {
            return Err(ExpansionError {
                problem: "`${` is not followed by a valid variable name and `}`".to_owned(),
                remedy: "use the form ${NAME}".to_owned(),
            });
        };
        if !is_reserved(name) {
            return Err(disallowed_variable_problem(name));
        }
        let Some(value) = env.get(name) else {
            return Err(ExpansionError {
                problem: format!("the variable {name} is not set"),
                remedy: format!("export {name}=…, or put the value in the file"),
            });
        };

        out.push_str(before);
        out.push_str(value);
        rest = after;
    }
    out.push_str(rest);
    Ok(out)
}

/// Returns the problem and the remedy for the first disallowed `${NAME}` variable in a configuration value, if there is
/// one.
pub fn find_disallowed_variable(text: &str) -> Option<ExpansionError> {
    referenced_variables(text).find(|name| !is_reserved(name)).map(disallowed_variable_problem)
}

/// Returns the name in each `${NAME}` of a configuration value.
pub(super) fn referenced_variables(text: &str) -> impl Iterator<Item = &str> {
    let names = text.split("${").skip(1).filter_map(|rest| rest.split_once('}').map(|(name, _)| name));
    names.filter(|name| is_valid_name(name))
}

fn disallowed_variable_problem(name: &str) -> ExpansionError {
    let problem = format!(
        "the variable {name} is not allowed: only STORAGEBOX_PASSWORD, HETZNER_API_TOKEN, HCLOUD_TOKEN and \
         names that start with MORPHEUS_ are expanded"
    );
    let remedy = format!("export the variable as MORPHEUS_{name}, and use ${{MORPHEUS_{name}}}");
    ExpansionError { problem, remedy }
}

fn is_credential(name: &str) -> bool {
    CREDENTIAL_VARIABLES.contains(&name) || name == OPERATOR_KEY_VARIABLE
}

/// Returns whether the whole configuration value is a single `${NAME}` reference. A variable's name is safe to display.
pub(super) fn is_reference(text: &str) -> bool {
    text.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')).is_some_and(is_valid_name)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn config_expands_allowed_env_variables_without_recursion_and_rejects_others() {
        let env = EnvironmentVariables::from([
            ("MORPHEUS_A", "1"),
            ("HCLOUD_TOKEN", "${MORPHEUS_A}"),
            ("AWS_SECRET", "s3cret"),
        ]);
        assert_eq!(expand("x${MORPHEUS_A}y${MORPHEUS_A}", &env), Ok("x1y1".to_owned()));
        assert_eq!(
            expand("${HCLOUD_TOKEN}", &env),
            Ok("${MORPHEUS_A}".to_owned()),
            "expansion must not be recursive"
        );
        assert_eq!(expand("$A $ {A}", &env), Ok("$A $ {A}".to_owned()));
        assert!(expand("${MORPHEUS_C}", &env).unwrap_err().problem.contains("MORPHEUS_C is not set"));
        assert!(expand("${A", &env).is_err() && expand("${}", &env).is_err());
        let error = expand("${AWS_SECRET}", &env).unwrap_err();
        assert!(error.problem.contains("AWS_SECRET is not allowed"));
        assert!(error.remedy.contains("${MORPHEUS_AWS_SECRET}"));
        assert_eq!(find_disallowed_variable("${MORPHEUS_A}${AWS_SECRET}"), Some(error));
        assert_eq!(find_disallowed_variable("${STORAGEBOX_PASSWORD}${HETZNER_API_TOKEN}$"), None);
        assert!(is_reference("${A_1}") && !is_reference("a${A}") && !is_reference("${A}${B}"));
    }

    proptest! {
        #[test]
        fn config_value_without_env_variables_is_unchanged_by_expansion(text in "[^$]{0,40}") {
            prop_assert_eq!(expand(&text, &EnvironmentVariables::default()), Ok(text));
        }
    }

    #[test]
    fn password_from_a_variable_with_a_windows_line_ending_is_refused() {
        let env = EnvironmentVariables::from([("STORAGEBOX_PASSWORD", "s3cret\r")]);
        let result = crate::config::with_root("registry: { password: '${STORAGEBOX_PASSWORD}' }", |root| {
            decode::<String>(&root.at("registry.password"), &env)
        });
        assert!(result.unwrap_err().message.contains("STORAGEBOX_PASSWORD ends with a carriage return"));
    }
}
