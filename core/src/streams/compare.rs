//! Checks of the stream inventory before and after a change of the servers.

use super::{InventoryConsumer, InventoryStream, StreamInventory, format_count};

impl StreamInventory {
    /// Returns the streams that, or whose consumers, require a higher JetStream API level than `level`.
    #[must_use]
    pub fn streams_above_api_level(&self, level: u32) -> Vec<&str> {
        let is_above = |stream: &&InventoryStream| {
            let mut consumers = stream.consumers.iter().filter_map(|consumer| consumer.settings);
            stream.settings.as_ref().is_some_and(|settings| settings.required_api_level > level)
                || consumers.any(|settings| settings.required_api_level > level)
        };
        self.streams.iter().filter(is_above).map(|stream| stream.name.as_str()).collect()
    }

    /// Returns one description for each stream that has lost messages or durable consumers in `after`. A stream that
    /// was already offline cannot be compared and is skipped.
    #[must_use]
    pub fn losses_in(&self, after: &Self) -> Vec<String> {
        self.streams.iter().filter_map(|stream| describe_loss(stream, after.stream(&stream.name))).collect()
    }
}

fn describe_loss(stream: &InventoryStream, after: Option<&InventoryStream>) -> Option<String> {
    let name = &stream.name;
    let before = stream.contents?;
    let Some((after, current)) = after.and_then(|after| Some((after, after.contents?))) else {
        return Some(format!(
            "stream {name} is missing (it had {})",
            format_count(before.messages, "message")
        ));
    };
    // Ephemeral consumers disappear with their clients, so they are not compared.
    let is_lost = |consumer: &&InventoryConsumer| {
        consumer.settings.is_some_and(|settings| settings.durable)
            && !after.consumers.iter().any(|other| other.name == consumer.name && other.settings.is_some())
    };
    let lost_consumers: Vec<_> =
        stream.consumers.iter().filter(is_lost).map(|consumer| consumer.name.as_str()).collect();
    // Messages that retention or limits removed from the start of the stream are not losses.
    let removes_messages = stream.settings.as_ref().is_some_and(|settings| settings.removes_messages);
    let expired = if removes_messages { current.first_seq.saturating_sub(before.first_seq) } else { 0 };
    let mut parts = Vec::new();
    if current.last_seq < before.last_seq || current.messages.saturating_add(expired) < before.messages {
        parts.push(format!("{} instead of {}", format_count(current.messages, "message"), before.messages));
    }
    if !lost_consumers.is_empty() {
        parts.push(format!("lost these consumers: {}", lost_consumers.join(", ")));
    }
    (!parts.is_empty()).then(|| format!("stream {name} has {}", parts.join(" and ")))
}
