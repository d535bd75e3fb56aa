//! Reads the logs of nodes. Commands get log lines only from [`stream_redacted_logs`], so that none shows a secret.

use std::ops::ControlFlow;
use std::time::Instant;

use forest_basics::id::NodeId;
use forest_basics::redact::Redactor;
use futures::future::join_all;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::transport::log_source::LogSource;
use crate::transport::logs::{LogLine, LogQuery, MAX_SECRETS_AGE};
use crate::transport::{journal, log_files};
use crate::ui::colour::Colour;
use crate::ui::{Text, print_stderr};

/// Passes the redacted log lines of `nodes` to `on_line`, until it returns `Break`. If the forest's secrets cannot
/// be read, it warns once and continues, because the logs are needed to repair that.
///
/// # Errors
/// Returns the provider's or the callback's error.
pub(crate) async fn stream_redacted_logs(
    forest: &LocatedForest<'_>,
    nodes: Vec<NodeId>,
    query: &LogQuery,
    on_line: &mut dyn FnMut(LogLine) -> Result<ControlFlow<()>, CliError>,
) -> Result<(), CliError> {
    let redactor = Redactor::default();
    let mut has_warned = false;
    let mut read_secrets = || {
        match forest.provider.registry_client().documents().read_unsealed(&forest.record.id) {
            Ok(document) => redactor.add_secrets(&document.secret_values()),
            Err(_) if has_warned => {}
            Err(err) => {
                has_warned = true;
                let warning =
                    format!("the logs may show the forest's secrets, which could not be read: {err}");
                print_stderr(Text::coloured("warning: ", Some(Colour::WARNING), warning), "\n");
            }
        }
        Instant::now()
    };

    let transports = join_all(nodes.iter().map(|node| forest.access(node))).await;
    let mut journals = Vec::new();
    let mut files = Vec::new();
    for (node, transport) in nodes.into_iter().zip(&transports) {
        match transport.as_ref().map(|transport| transport.log_source(query)) {
            Ok(LogSource::Files(logs)) => files.push((node, logs)),
            Ok(LogSource::Journal(destination, command)) => {
                journals.push((node, Ok((destination, *command))));
            }
            Err(error) => journals.push((node, Err(error.clone()))),
        }
    }

    let has_raw_logs = !files.is_empty();
    let mut read_at = if has_raw_logs { None } else { Some(read_secrets()) };
    let mut on_raw_line = |line: LogLine| {
        if has_raw_logs && read_at.is_none_or(|read_at| read_at.elapsed() >= MAX_SECRETS_AGE) {
            read_at = Some(read_secrets());
        }
        let text = redactor.redact(line.text.as_bytes()).unwrap_or(line.text);
        on_line(LogLine { text, ..line })
    };

    if has_raw_logs {
        return log_files::stream_files(files, query, &mut on_raw_line).await;
    }

    let result = journal::stream_journals(journals.into_iter(), query, &mut on_raw_line).await;
    // The advice is the same for every node of a forest.
    let Some(transport) = transports.iter().flatten().next() else { return result };
    result.map_err(|error| transport.advise_on_login(error))
}
