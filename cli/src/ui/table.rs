//! Plain text tables without borders.

use comfy_table::{ContentArrangement, Table, presets};
use forest_core::streams::max_list_len;

use crate::sanitize;

/// Renders rows under a header, with the same column widths for a pipe as for a terminal. Each cell is sanitized and
/// joined into one line.
pub(crate) fn render_table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header.iter().map(|name| name.to_uppercase()));
    let cell = |text: &String| sanitize::text(&sanitize::line(text)).into_owned();
    table.add_rows(rows.into_iter().map(|row| row.iter().map(cell).collect::<Vec<_>>()));
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    let text = table.to_string();
    text.lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}

/// Like [`render_table`], but counts the rows that would make the table too long.
pub(crate) fn render_short_table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let table = render_table(header, rows);
    let (header, rows) = table.split_once('\n').unwrap_or((&table, ""));
    format!("{header}\n{}", shorten(rows.lines().map(str::to_owned)).join("\n"))
}

/// Replaces the `lines` that would make a list too long with one that counts them.
pub(crate) fn shorten(mut lines: impl Iterator<Item = String>) -> Vec<String> {
    let mut shown: Vec<_> = lines.by_ref().take(max_list_len()).collect();
    if let rest @ 1.. = lines.count() {
        shown.push(format!("and {rest} more, which -v shows"));
    }
    shown
}

pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}
