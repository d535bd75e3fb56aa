//! `morpheus logs`: prints the logs of a forest's agents and engines.

use std::ops::ControlFlow;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use jiff::Timestamp;

use crate::error::CliError;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::observe::logs::stream_redacted_logs;
use crate::sanitize;
use crate::transport::logs::{LogLine, LogQuery, parse_since};
use crate::ui::{CliCommandResult, CommandResult, StdoutState};

/// Arguments of `morpheus logs`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus logs grove --follow
  morpheus logs grove --errors --tail 20
  morpheus logs grove --grep cus_1
  morpheus logs grove grove-node-2 --since 10m")]
pub struct LogsArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Show only the logs of this node or host
    pub node: Option<String>,
    /// Keep printing new log lines
    #[arg(long, short)]
    pub follow: bool,
    /// Show only log lines since this time: a duration such as 10m or 2h, or a timestamp such as 2026-11-22T20:16:55Z
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Show only this many of the newest log lines of each node
    #[arg(long, short = 'n', value_name = "LINES")]
    pub tail: Option<usize>,
    /// Show only errors and warnings, from the whole log
    #[arg(long)]
    pub errors: bool,
    /// Show only log lines that contain this text in any case, from the whole log
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    pub grep: Option<String>,
}

impl LogsArgs {
    /// Streams the nodes' logs line by line. JSON output has one object per line.
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let from = self.since.as_deref().map(|text| parse_since(text, Timestamp::now())).transpose()?;

        let forest = opened.locate().await;
        let nodes = match &self.node {
            Some(name) => vec![forest.target(&forest.record.node_name(name)?)?.node],
            None => {
                for absent in &forest.nodes.absent {
                    cx.ui.print_info(format!("{}: {}", absent.node_id, absent.error));
                }
                forest.nodes.targets.iter().map(|target| target.node.clone()).collect()
            }
        };

        let mut is_empty = true;
        let mut on_line = |line: LogLine| -> Result<ControlFlow<()>, CliError> {
            is_empty = false;
            let LogLine { node, source, text, .. } = &line;
            let stdout =
                cx.ui.print_stream_item(&line, &format!("{node} {source} | {}", sanitize::line(text)))?;
            match stdout {
                StdoutState::Open => Ok(ControlFlow::Continue(())),
                StdoutState::Closed => Ok(ControlFlow::Break(())),
            }
        };
        let query = LogQuery {
            from,
            follow: self.follow,
            tail: self.tail,
            only_errors: self.errors,
            text: self.grep.clone(),
        };
        stream_redacted_logs(&forest, nodes, &query, &mut on_line).await?;
        if is_empty {
            cx.ui.print_info("no log line matches");
        }
        Ok(CliCommandResult::streamed())
    }
}
