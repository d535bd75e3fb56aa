//! `forest-agent webhooks`: lists, delivers or discards the stored webhooks of the whole forest. morpheus makes the same
//! requests.

use std::process::ExitCode;

use forest_basics::reason::Reason;
use forest_core::output::{
    StoredWebhookGroup, WebhookDeliveryOutput, WebhookDiscardOutput, WebhookListOutput,
};
use forest_core::rpc::{DeliverWebhooks, DiscardWebhooks};

use super::output::{print_output, render_table};
use super::{CommandResult, connect, try_block_on};
use crate::cli::{CommonArgs, WebhooksSubcommand};
use crate::config::AgentSettings;
use crate::host::node_key;
use crate::nimsforest::webhooks::operator;

pub(super) fn run(
    settings: &AgentSettings,
    common: &CommonArgs,
    command: &WebhooksSubcommand,
) -> CommandResult {
    match command {
        WebhooksSubcommand::List => {
            let output = list(settings)?;
            let rows = output.stored.iter().map(StoredWebhookGroup::table_row);
            print_output(common, &output, || render_table(StoredWebhookGroup::TABLE_HEADERS, rows));
        }
        WebhooksSubcommand::Deliver { source } => {
            let output = deliver(settings, &DeliverWebhooks { source: source.clone() })?;
            print_output(common, &output, || output.to_string());
            if !output.is_complete() {
                return Ok(ExitCode::FAILURE);
            }
        }
        WebhooksSubcommand::Discard { source, waiting } => {
            let request = DiscardWebhooks { source: source.clone(), includes_waiting: *waiting };
            let output = discard(settings, &request)?;
            print_output(common, &output, || output.to_string());
        }
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) fn list(settings: &AgentSettings) -> CommandResult<WebhookListOutput> {
    try_block_on(async { operator::list(&connect(settings, Reason::NatsUnreachable).await?).await })
}

pub(super) fn deliver(
    settings: &AgentSettings,
    request: &DeliverWebhooks,
) -> CommandResult<WebhookDeliveryOutput> {
    let key = node_key::load(settings)?;
    try_block_on(async {
        let nats = connect(settings, Reason::NatsUnreachable).await?;
        operator::deliver(nats, settings.listen.client, &key, request).await
    })
}

pub(super) fn discard(
    settings: &AgentSettings,
    request: &DiscardWebhooks,
) -> CommandResult<WebhookDiscardOutput> {
    try_block_on(async {
        operator::discard(connect(settings, Reason::NatsUnreachable).await?, request).await
    })
}
