//! The text of a notification, in a form that every chat service accepts and only displays. It does no I/O.
//!
//! Clients choose the names of streams, and a quoted log line can hold any text. The services share no way to escape
//! these, so an invisible character splits whatever one of them would turn into a mention or a link.

use url::Url;

/// The part of a text that the remedy may take from a long description.
const MAX_REMEDY_LEN: usize = 800;
const ZERO_WIDTH_SPACE: char = '\u{200b}';
/// The placeholder for a machine in a suggested command. It is no mention.
const MACHINE_PLACEHOLDER: &str = "USER@HOST";

/// The kind of service behind `notify.url`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChatService {
    /// Slack, or a service that imitates its webhooks.
    Slack,
    /// The method `sendMessage` of Telegram's Bot API, which shows the text as it is.
    Telegram,
}

impl ChatService {
    /// Recognizes Telegram by the path, because its Bot API can also be hosted elsewhere.
    pub(super) fn of(url: &str) -> Self {
        let path = Url::parse(url).map(|url| url.path().to_ascii_lowercase()).unwrap_or_default();
        if path.starts_with("/bot") && path.ends_with("/sendmessage") { Self::Telegram } else { Self::Slack }
    }

    /// Returns the longest text in UTF-16 code units. Of the services that imitate Slack, Discord accepts the least.
    fn max_len(self) -> usize {
        match self {
            Self::Slack => 2000,
            Self::Telegram => 4096,
        }
    }
}

/// Returns `description`, and `remedy` as the next step. Either is shortened if the text would be too long.
pub(super) fn render(service: ChatService, description: &str, remedy: Option<&str>) -> String {
    // Its paths and URLs must stay usable. Its only outside text is names, in which NATS allows no dot or slash.
    let parts: Vec<_> = remedy.unwrap_or_default().split(MACHINE_PLACEHOLDER).map(split_markup).collect();
    let next_step = match remedy {
        Some(_) => escape(service, &format!("\nNext: {}", parts.join(MACHINE_PLACEHOLDER)), MAX_REMEDY_LEN),
        None => String::new(),
    };

    escape(service, &split_urls(&split_markup(description)), service.max_len() - len(&next_step)) + &next_step
}

/// Splits mentions, links to channels, and Markdown's links and images.
fn split_markup(text: &str) -> String {
    split_where(text, |first, second| {
        matches!((first, second), ('@', _) | (']', '('))
            || (matches!(first, '#' | '~') && second.is_alphanumeric())
    })
}

/// Splits URLs and bare host names.
fn split_urls(text: &str) -> String {
    split_where(text, |first, second| {
        (first, second) == (':', '/') || (first == '.' && second.is_alphabetic())
    })
}

fn split_where(text: &str, is_unsafe_pair: impl Fn(char, char) -> bool) -> String {
    let mut result = String::new();
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        result.push(character);
        if characters.peek().is_some_and(|next| is_unsafe_pair(character, *next)) {
            result.push(ZERO_WIDTH_SPACE);
        }
    }
    result
}

/// Escapes the brackets of Slack's links and mentions, and cuts the result off at `max_len`.
fn escape(service: ChatService, text: &str, max_len: usize) -> String {
    let mut result = String::new();
    let mut buffer = [0; 4];
    let mut room = max_len - len("…");
    for character in text.chars() {
        let piece = match (service, character) {
            (ChatService::Slack, '&') => "&amp;",
            (ChatService::Slack, '<') => "&lt;",
            (ChatService::Slack, '>') => "&gt;",
            _ => character.encode_utf8(&mut buffer),
        };
        let Some(rest) = room.checked_sub(len(piece)) else { return result + "…" };
        room = rest;
        result.push_str(piece);
    }
    result
}

fn len(text: &str) -> usize {
    text.encode_utf16().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remedy_stays_usable_after_a_long_description() {
        let remedy = "run `morpheus grow grove --machine USER@HOST`; see https://example.org/docs/guides/maintenance.md";

        let text = render(ChatService::Slack, &"<😀".repeat(2000), Some(remedy));

        assert!(len(&text) <= 2000 && text.ends_with(&format!("…\nNext: {remedy}")), "{text}");
    }
}
