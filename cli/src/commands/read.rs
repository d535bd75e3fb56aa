//! `morpheus stream read`: prints the last messages of a stream, or the keys and values of a bucket.

use clap::{Args, value_parser};
use forest_core::rpc::ReadStream;

use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::ui::{CliCommandResult, CommandResult, Text};

/// Arguments of `morpheus stream read`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus stream read grove ORDERS
  morpheus stream read grove ORDERS --from 4712 --count 1 --full
  morpheus stream read grove production/CONFIG --key 'limits.>'")]
pub struct ReadStreamArgs {
    /// Name of the forest
    pub forest: String,
    /// Name of the stream or the bucket; ACCOUNT/NAME in a named account
    pub stream: String,
    /// Print only the messages with this subject, or this key; it may have wildcards
    #[arg(long, visible_alias = "key")]
    pub subject: Option<String>,
    /// Print the messages from this sequence on, including a bucket's earlier values and deletions
    #[arg(long, value_name = "SEQUENCE")]
    pub from: Option<u64>,
    /// Print at most this many messages or keys, up to 1000
    #[arg(long, short = 'n', default_value_t = 10, value_parser = value_parser!(u16).range(1..=1000))]
    pub count: u16,
    /// Print whole payloads, up to 4 MiB in all, instead of the first 1000 bytes of each
    #[arg(long)]
    pub full: bool,
}

impl ReadStreamArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let forest = opened.locate().await;
        let node = forest.select_working_node("read the stream").await?;
        let request = ReadStream {
            stream: self.stream.clone(),
            subject: self.subject.clone(),
            from: self.from,
            count: self.count,
            full: self.full,
        };
        let output = forest.call(&node, request, &mut cx.ui.progress()).await?;
        Ok(CliCommandResult::new(&output, Text::verbatim(output.describe())).verbatim())
    }
}
