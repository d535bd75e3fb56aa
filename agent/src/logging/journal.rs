//! Adapts tracing-journald to what `journalctl` shows by default, which is only an entry's identifier and message.
//!
//! The agent's messages include their fields. A line from a child's log is unchanged, and has that child's identifier,
//! such as `forest-engine`. Every field also remains a journal field, such as `F_CHILD`, for filtering.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::io;

use forest_host::supervisor::CHILD_OUTPUT_TARGET;
use parking_lot::Mutex;
use tracing::field::{Field, Value, Visit};
use tracing::{Event, Subscriber};
use tracing_journald::{Priority, PriorityMappings};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

/// A tracing layer that writes each event to the journal.
pub(super) struct JournalLayer {
    agent: tracing_journald::Layer,
    /// A layer has one identifier, so each child gets its own when it first logs.
    children: Mutex<BTreeMap<String, tracing_journald::Layer>>,
}

impl JournalLayer {
    /// Connects to journald.
    ///
    /// # Errors
    /// Fails if journald does not listen on its socket.
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { agent: connect_as("agent")?, children: Mutex::default() })
    }
}

fn connect_as(source: &str) -> io::Result<tracing_journald::Layer> {
    // By default, INFO becomes a notice, which `journalctl` highlights, and DEBUG becomes informational.
    let priorities =
        PriorityMappings { info: Priority::Informational, debug: Priority::Debug, ..PriorityMappings::new() };
    Ok(tracing_journald::layer()?
        .with_syslog_identifier(format!("forest-{source}"))
        .with_priority_mappings(priorities))
}

impl<S: Subscriber + for<'span> LookupSpan<'span>> Layer<S> for JournalLayer {
    fn on_new_span(
        &self,
        attributes: &tracing::span::Attributes<'_>,
        id: &tracing::Id,
        context: Context<'_, S>,
    ) {
        // All the layers read what this stores in the span, and panic if it is missing.
        self.agent.on_new_span(attributes, id, context);
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut text = EventText::default();
        event.record(&mut text);
        let metadata = event.metadata();

        if metadata.target() == CHILD_OUTPUT_TARGET
            && let Some(child) = text.field("child")
        {
            let mut children = self.children.lock();
            if !children.contains_key(child)
                && let Ok(layer) = connect_as(child)
            {
                children.insert(child.clone(), layer);
            }
            children.get(child).unwrap_or(&self.agent).on_event(event, context);
            return;
        }

        // `journalctl` hides the fields of spans, as it does all others.
        let mut message = text.message_with_fields();
        if let Some(task) = super::tasks::current_name() {
            let _ = write!(message, " task={task}");
        }
        let value_of = |field: Field| {
            let value = if field.name() == "message" { &message } else { text.field(field.name())? };
            Some(value as &dyn Value)
        };
        let values: Vec<_> = metadata.fields().iter().map(value_of).collect();
        self.agent.on_event(&Event::new(metadata, &metadata.fields().value_set_all(&values)), context);
    }
}

/// The message and the other fields of an event, as text.
#[derive(Default)]
struct EventText {
    message: String,
    fields: Vec<(&'static str, String)>,
}

impl Visit for EventText {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => value.clone_into(&mut self.message),
            name => self.fields.push((name, value.to_owned())),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

impl EventText {
    fn field(&self, wanted: &str) -> Option<&String> {
        self.fields.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value)
    }

    fn message_with_fields(&self) -> String {
        let mut message = self.message.clone();
        for (name, value) in &self.fields {
            let is_word = !value.is_empty() && value.chars().all(|c| c.is_ascii_graphic());
            let _ = if is_word {
                write!(message, " {name}={value}")
            } else {
                write!(message, " {name}={value:?}")
            };
        }
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn journal_message_includes_the_fields_on_one_line() {
        let fields = vec![("child", "engine".into()), ("err", "a\nb".into())];
        let text = EventText { message: "exited".into(), fields };
        assert_eq!(text.message_with_fields(), r#"exited child=engine err="a\nb""#);
    }
}
