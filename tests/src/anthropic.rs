//! The behaviour of Anthropic's Messages API that decides whether a chat gets its answer.

use serde_json::{Value, json};

/// The only model that the fake has.
pub const CURRENT_MODEL: &str = "claude-haiku-4-5-20251001";
/// The model that NimsForest requests without `ANTHROPIC_MODEL`. Anthropic has retired it.
pub const RETIRED_MODEL: &str = "claude-3-haiku-20240307";

/// A model that is asked for JSON. Like a real one, it often adds a Markdown fence.
#[derive(Debug, Default)]
pub struct FakeAnthropic {
    answers: usize,
}

impl FakeAnthropic {
    /// Returns `reply` as the text of an answer. Every second one is fenced.
    ///
    /// # Errors
    /// Fails with the body of a response with status 404, unless `model` is [`CURRENT_MODEL`].
    pub fn answer(&mut self, model: &str, reply: &Value) -> Result<String, Value> {
        if model != CURRENT_MODEL {
            let error = json!({"type": "not_found_error", "message": format!("model: {model}")});
            return Err(json!({"type": "error", "error": error}));
        }

        self.answers += 1;
        if self.answers.is_multiple_of(2) {
            return Ok(format!("```json\n{reply:#}\n```"));
        }
        Ok(reply.to_string())
    }
}
