//! Runs the Lua script of a tree. The fake has no interpreter. It knows these lines, of which the first five may stand in
//! `if input.FIELD then … end`, and passes the input on for any other `return`:
//!
//! ```text
//!   error("TEXT")    return    os.exit(1)    os.execute("kill -9 $PPID")    os.execute("sleep SECONDS")
//!   input.FIELD = NUMBER    input.FIELD = tonumber(input.FIELD)    return input.body
//! ```

use std::path::Path;
use std::time::Duration;

use anyhow::anyhow;
use rustix::process::Signal;
use serde_json::Value;

#[derive(Debug, Clone)]
pub(super) struct EmulatedScript(String);

impl EmulatedScript {
    /// Takes unbalanced parentheses as a syntax error.
    pub(super) fn load(path: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(path).map_err(|err| anyhow!("failed to read script: {err}"))?;
        anyhow::ensure!(text.matches('(').count() == text.matches(')').count(), "syntax error");
        if text.starts_with("os.exit(1)") {
            exit();
        }
        Ok(Self(text))
    }

    /// Returns the result of `process(input)`, or NimsForest's text for its error.
    #[expect(clippy::disallowed_methods, reason = "the delay is the script's")]
    pub(super) async fn process(&self, mut input: Value) -> anyhow::Result<Value> {
        for (line, number) in self.0.lines().zip(1..) {
            let Some(statement) = select_statement(line.trim(), &input) else { continue };
            if let Some(text) = argument_of("error", statement) {
                anyhow::bail!("process function error: <string>:{number}: {text}\nstack traceback:");
            }
            if let Some(seconds) =
                argument_of("os.execute", statement).and_then(|it| it.strip_prefix("sleep "))
            {
                tokio::time::sleep(Duration::from_secs_f64(seconds.parse().unwrap_or_default())).await;
            }

            match statement {
                "os.exit(1)" => exit(),
                r#"os.execute("kill -9 $PPID")"# => crate::process::signal(std::process::id(), Signal::KILL),
                "return" => break,
                _ if statement.contains("return input.body") => return Ok(input["body"].take()),
                _ if statement.contains("return ") => return Ok(input),
                _ => assign(statement, &mut input),
            }
        }
        Err(anyhow!("process function must return a table, got nil"))
    }
}

#[expect(clippy::disallowed_methods, reason = "NimsForest exits as abruptly")]
fn exit() -> ! {
    std::process::exit(1)
}

/// Returns the statement on `line`, unless its condition is false or unknown.
fn select_statement<'a>(line: &'a str, input: &Value) -> Option<&'a str> {
    let Some(rest) = line.strip_prefix("if ") else { return (!line.starts_with("--")).then_some(line) };
    let (condition, statement) = rest.strip_suffix(" end")?.split_once(" then ")?;
    input.pointer(&to_pointer(condition)?).filter(|value| **value != false).map(|_| statement)
}

fn to_pointer(field: &str) -> Option<String> {
    Some(format!("/{}", field.strip_prefix("input.")?.replace('.', "/")))
}

fn argument_of<'a>(function: &str, statement: &'a str) -> Option<&'a str> {
    statement.strip_prefix(function)?.strip_prefix("(\"")?.strip_suffix("\")")
}

fn assign(statement: &str, input: &mut Value) {
    let Some((field, expression)) = statement.split_once(" = ") else { return };
    let Some(path) = field.strip_prefix("input.") else { return };
    let target = path.split('.').fold(input, |table, key| &mut table[key]);

    let text =
        if expression.starts_with("tonumber(") { target.as_str().unwrap_or_default() } else { expression };
    if let Ok(number) = text.parse() {
        *target = number;
    }
}
