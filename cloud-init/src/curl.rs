//! Renders the curl config file that downloads the agent. Using a file keeps the password out of the argument list,
//! which every process on the machine can read.

use forest_core::secret::Secret;

use crate::plan::CloudInitInputs;

/// Returns the content of the curl config file that downloads the agent on a new machine.
pub(crate) fn render_config(inputs: &CloudInitInputs) -> Secret {
    let url = quote(&[inputs.agent.download.url.as_str()]);
    let share = &inputs.share;
    let login = quote(&[&share.username, ":", share.password.expose()]);
    let user = if inputs.agent.uses_share_login { ["user = ", login.expose(), "\n"] } else { [""; 3] };
    [["url = ", url.expose(), "\n"], user].concat().concat().into()
}

/// Concatenates and quotes `parts` for curl, escaping backslashes, quotes, tabs and line breaks.
fn quote(parts: &[&str]) -> Secret {
    // Reserve room to escape every character, because growing the string would leave copies of the secret in memory.
    let mut text = String::with_capacity(2 * parts.iter().map(|part| part.len()).sum::<usize>() + 2);
    text.push('"');
    for c in parts.iter().flat_map(|part| part.chars()) {
        match c {
            '\\' => text.push_str(r"\\"),
            '"' => text.push_str("\\\""),
            '\n' => text.push_str(r"\n"),
            '\r' => text.push_str(r"\r"),
            '\t' => text.push_str(r"\t"),
            '\u{b}' => text.push_str(r"\v"),
            c => text.push(c),
        }
    }
    text.push('"');
    text.into()
}
