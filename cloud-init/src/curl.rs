//! Renders the curl config file that downloads the agent. Using a file keeps the password out of the argument list,
//! which every process on the machine can read.

use forest_basics::secret::Secret;

use crate::plan::CloudInitInputs;
use crate::script::curl_output;

/// The options that are the same for every machine. `write-out` prints the HTTP status to stdout, where the script reads
/// it. On failure it also prints the URL to stderr, because curl's own message omits it.
const FIXED_OPTIONS: &str = r#"proto = "=https"
connect-timeout = 10
max-time = 600
globoff
fail
silent
write-out = "%{http_code}%{onerror}%{stderr}failed to download forest-agent from %{url_effective}: %{errormsg}\n"
"#;

/// Returns the content of the curl config file that downloads the agent on a new machine.
pub(crate) fn render_config(inputs: &CloudInitInputs) -> Secret {
    let url = quote(&[inputs.agent.download.url.as_str()]);
    let share = &inputs.share;
    let login = quote(&[&share.username, ":", share.password.expose()]);
    let options = format!("output = {}\n{FIXED_OPTIONS}", curl_output(&inputs.agent.download));

    let mut parts = vec!["url = ", url.expose(), "\n"];
    if inputs.agent.uses_share_login {
        parts.extend(["user = ", login.expose(), "\n"]);
    }
    parts.push(&options);
    parts.concat().into()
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
