//! Keeps the copies of a variable's value in step with it, such as a bot's token in the URL of its alerts.

use forest_basics::redact::is_hard_to_guess;
use forest_basics::secret::Secret;
use forest_core::signed_document::{EngineVariable, ForestDocument};

use crate::error::CliError;
use crate::plan::Target;
use crate::plan::summary::{ChangeAction, PlannedChange};

/// The words that mark a variable as a secret, and the length below which its value can be part of another by chance.
const SECRET_WORDS: [&str; 4] = ["TOKEN", "KEY", "SECRET", "PASSWORD"];
const MIN_SECRET_LEN: usize = 8;

/// Returns the engines' variables that hold a secret, as opposed to an address or the name of a model.
fn secret_variables(document: &ForestDocument) -> impl Iterator<Item = (&String, &Secret)> {
    document.engine_variables().filter(|(name, value)| {
        let is_named_secret = SECRET_WORDS.iter().any(|word| name.contains(word));
        is_named_secret && value.expose().len() >= MIN_SECRET_LEN || is_hard_to_guess(value.expose())
    })
}

impl Target {
    /// Follows up on the variables that the target has replaced since `before`. A URL of `notify` that comes from a
    /// variable gets the new value, because no file has it.
    ///
    /// # Errors
    /// Fails with `usage` if an old value would stay in a place that only the operator can change.
    pub(crate) fn replace_secret_copies(&mut self, before: &ForestDocument) -> Result<(), CliError> {
        for (name, old) in secret_variables(before) {
            let new = self.document.env.get(name).and_then(EngineVariable::value).cloned();
            let Some(new) = new.filter(|new| new != old) else { continue };

            for (variable, url) in &mut self.document.notify_variables {
                if url.expose().contains(old.expose()) {
                    *url = url.expose().replace(old.expose(), new.expose()).into();
                    let detail = format!("this URL of notify gets the new value of {name} too");
                    self.summary.changes.push(PlannedChange::of_variable(
                        ChangeAction::Change,
                        variable,
                        &detail,
                    ));
                    self.summary.notes.push(format!("update {variable} wherever you keep it for `apply`"));
                }
            }
            require_no_copy(&self.document, name, old)?;
        }
        Ok(())
    }
}

fn require_no_copy(document: &ForestDocument, name: &str, old: &Secret) -> Result<(), CliError> {
    let has_copy = |text: &str| text.contains(old.expose());
    let refuse = |place: String, next: String| {
        let message = format!("{place} would keep the old value of {name}; nothing was changed");
        Err(CliError::usage(message).with_next(next))
    };

    let notify = &document.spec.notify;
    for (key, url) in [("notify.url", &notify.url), ("notify.heartbeat_url", &notify.heartbeat_url)] {
        if url.as_deref().is_some_and(has_copy) {
            let next = format!(
                "move the URL to a variable, set {key} to \"${{NAME}}\", and run `morpheus apply -f FILE` first"
            );
            return refuse(key.to_owned(), next);
        }
    }
    if let Some((path, _)) = document.engine_files.iter().find(|(_, text)| has_copy(text)) {
        let next = "let the file use the variable, and run `morpheus apply -f FILE` first";
        return refuse(format!("the file {path}"), next.to_owned());
    }
    // Two variables with the same value may be about to part, as when two senders stop sharing a secret.
    let embeds_copy =
        |(other, value): &(&str, &Secret)| *other != name && *value != old && has_copy(value.expose());
    if let Some((other, _)) = document.variables().into_iter().find(embeds_copy) {
        let next = format!("export both, and run `morpheus env {} {name} {other}`", document.forest);
        return refuse(format!("the variable {other}"), next);
    }
    Ok(())
}

/// Refuses a `url` for the `variable` of `notify` that differs from the current one only in the value of an engine's
/// variable. One of the two is then outdated.
///
/// # Errors
/// Fails with `usage`, and names both variables.
pub(crate) fn require_same_token(
    document: &ForestDocument,
    variable: &str,
    url: &Secret,
) -> Result<(), CliError> {
    let Some(current) = document.notify_variables.get(variable) else { return Ok(()) };
    let url = url.expose();
    for (name, token) in secret_variables(document) {
        let Some((start, end)) = current.expose().split_once(token.expose()) else { continue };
        if url.starts_with(start) && url.ends_with(end) && !url.contains(token.expose()) {
            let message =
                format!("{variable} has another token than the forest's {name}; nothing was changed");
            let next = format!(
                "if {variable} is outdated, update or unset it; to replace the token in both, run `morpheus env {} {name}`; \
                 to give notify a token of its own, use another variable in the spec",
                document.forest
            );
            return Err(CliError::usage(message).with_next(next));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::plan::tests::model::ModelForest;

    const OLD: &str = "123456:canary-token";
    const NEW: &str = "123456:renewed-token";

    fn url(token: &str) -> Secret {
        format!("https://api.telegram.org/bot{token}/sendMessage?chat_id=7").into()
    }

    /// Replaces `TOKEN` in a forest whose `ALERTS` has its value, after `prepare` has edited that forest.
    fn rotate(prepare: impl Fn(&mut ForestDocument)) -> Result<ForestDocument, CliError> {
        let mut observed = ModelForest::of(1).observe();
        observed.document.env.insert("TOKEN".to_owned(), OLD.into());
        observed.document.notify_variables.insert("ALERTS".to_owned(), url(OLD));
        prepare(&mut observed.document);
        let mut target = Target::new(&observed);
        target.document.env.insert("TOKEN".to_owned(), NEW.into());
        target.replace_secret_copies(&observed.document).map(|()| target.document)
    }

    #[test]
    fn url_of_the_alerts_gets_the_new_token_and_cannot_return_to_the_old_one() {
        let document = rotate(|_| {}).unwrap();

        assert_eq!(document.notify_variables["ALERTS"], url(NEW));
        assert!(require_same_token(&document, "ALERTS", &url(OLD)).is_err());
        assert_eq!(require_same_token(&document, "ALERTS", &url(NEW)), Ok(()));
        assert_eq!(require_same_token(&document, "ALERTS", &"https://chat.example.org/a".into()), Ok(()));
    }

    #[test]
    fn copy_that_only_the_operator_can_change_is_named_without_its_value() {
        type Edit = fn(&mut ForestDocument);
        let edits: [(&str, Edit); 3] = [
            ("notify.url", |document| document.spec.notify.url = Some(url(OLD).expose().to_owned())),
            ("the variable HOOK", |document| _ = document.env.insert("HOOK".to_owned(), url(OLD).into())),
            ("the file forest.yaml", |document| {
                let files = BTreeMap::from([("forest.yaml".to_owned(), format!("# {OLD}"))]);
                document.engine_files = files.try_into().unwrap();
            }),
        ];
        for (place, edit) in edits {
            let error = rotate(edit).unwrap_err();

            assert!(
                error.message.starts_with(place) && !format!("{error:?}").contains("canary"),
                "{error:?}"
            );
        }
    }

    #[test]
    fn names_and_addresses_are_no_secrets() {
        let mut document = ModelForest::of(1).document;
        for (name, value) in [
            ("ANTHROPIC_MODEL", "claude-haiku-4-5-20251001"),
            ("BOT", "3f9a1c0be47d52a8b6c1d09e"),
            ("HOST", "api.telegram.org"),
            ("KEYS", "1"),
            ("SHOP_SECRET", "plain-words"),
        ] {
            document.env.insert(name.to_owned(), value.into());
        }

        assert_eq!(Vec::from_iter(secret_variables(&document).map(|(name, _)| name)), ["BOT", "SHOP_SECRET"]);
    }
}
