//! Plain text tables without borders.
//!
//! One rule fits every table to the terminal. It drops the optional columns, the least important first. It then wraps the
//! last column, and finally prints a block for each row. No word is ever cut. A pipe and `-v` get the whole table.

use comfy_table::{ContentArrangement, presets};
use forest_core::streams::max_list_len;

use super::wrap::wrap_after;
use super::{pluralize, terminal};
use crate::sanitize;

/// Number of spaces between two columns.
const COLUMN_GAP: u16 = 2;
/// The narrowest last column in which wrapped text is easier to read than a block.
const MIN_WRAPPED_WIDTH: usize = 28;

/// A table that has not been rendered yet.
pub(crate) struct Table<'a> {
    headings: Vec<&'a str>,
    rows: Vec<Vec<String>>,
    /// The headings of the columns that may be dropped, the least important first.
    optional: &'a [&'a str],
    /// Number of leading columns that identify a row, and form the title of its block.
    key_columns: usize,
}

impl<'a> Table<'a> {
    /// Creates a table whose first column names each row. Each cell is sanitized and joined into one line.
    pub(crate) fn new(headings: &[&'a str], rows: impl IntoIterator<Item = Vec<String>>) -> Self {
        let cell = |text: &String| sanitize::text(&sanitize::line(text)).into_owned();
        let rows = rows.into_iter().map(|row| row.iter().map(cell).collect()).collect();
        Self { headings: headings.to_vec(), rows, optional: &[], key_columns: 1 }
    }

    /// Lets a narrow terminal omit the columns with these `headings`, in this order.
    pub(crate) fn with_optional(self, headings: &'a [&'a str]) -> Self {
        Self { optional: headings, ..self }
    }

    /// Declares that only the first `count` columns together identify a row.
    pub(crate) fn with_key_columns(self, count: usize) -> Self {
        Self { key_columns: count, ..self }
    }

    /// Like [`Self::render`], but counts the rows that would make the table too long.
    pub(crate) fn render_short(mut self) -> String {
        let omitted = self.rows.len().saturating_sub(max_list_len());
        self.rows.truncate(max_list_len());
        match omitted {
            0 => self.render(),
            _ => format!("{}\nand {omitted} more, which -v shows", self.render()),
        }
    }

    /// Renders the table for the terminal, or in full if there is none.
    pub(crate) fn render(mut self) -> String {
        let Some(width) = terminal::table_width() else { return self.render_grid() };

        let mut dropped = 0;
        for heading in self.optional {
            if fits(&self.render_grid(), width) {
                break;
            }
            dropped += usize::from(self.remove_column(heading));
        }

        let text = self.render_wrapped_grid(width).unwrap_or_else(|| self.render_blocks(width));
        match dropped {
            0 => text,
            _ => format!("{text}\n(-v shows {})", pluralize(dropped, "more column")),
        }
    }

    /// Returns whether the table had a column with this `heading`.
    fn remove_column(&mut self, heading: &str) -> bool {
        let Some(index) = self.headings.iter().position(|other| *other == heading) else { return false };
        self.headings.remove(index);
        for row in &mut self.rows {
            row.remove(index);
        }
        true
    }

    fn render_grid(&self) -> String {
        let lines = self.align(self.headings.len());
        lines.iter().map(|line| line.trim_end()).collect::<Vec<_>>().join("\n")
    }

    /// Returns the heading and each row with their first `count` cells, each of which is padded to the start of the next.
    fn align(&self, count: usize) -> Vec<String> {
        let mut table = comfy_table::Table::new();
        table.load_preset(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
        table.set_header(self.headings.iter().take(count).map(|name| name.to_uppercase()));
        table.add_rows(self.rows.iter().map(|row| row.iter().take(count)));
        for column in table.column_iter_mut() {
            column.set_padding((0, COLUMN_GAP));
        }
        table.lines().collect()
    }

    /// Returns the grid if it fits into `width`, if necessary with its last column wrapped.
    fn render_wrapped_grid(&self, width: usize) -> Option<String> {
        let grid = self.render_grid();
        if fits(&grid, width) {
            return Some(grid);
        }

        let last = self.headings.len() - 1;
        let starts = self.align(last);
        let indent = starts.first()?.chars().count();
        if indent + MIN_WRAPPED_WIDTH > width {
            return None;
        }

        let heading = self.headings[last].to_uppercase();
        let cells = std::iter::once(&heading).chain(self.rows.iter().map(|row| &row[last]));
        let mut lines = Vec::new();
        for (start, cell) in starts.iter().zip(cells) {
            lines.push(wrap_after(start, cell, indent, width).trim_end().to_owned());
        }

        let text = lines.join("\n");
        fits(&text, width).then_some(text)
    }

    fn render_blocks(&self, width: usize) -> String {
        let labels = &self.headings[self.key_columns..];
        let label_width = labels.iter().map(|label| label.len()).max().unwrap_or_default();

        let mut lines = Vec::new();
        for row in &self.rows {
            let (keys, values) = row.split_at(self.key_columns);
            lines.push(keys.join(" "));
            for (label, value) in labels.iter().zip(values).filter(|(_, value)| !value.is_empty()) {
                let has_label = labels.len() > 1 && !label.is_empty();
                let start = if has_label { format!("  {label:label_width$}  ") } else { "  ".to_owned() };
                lines.push(wrap_after(&start, value, start.len(), width));
            }
        }
        lines.join("\n")
    }
}

fn fits(text: &str, width: usize) -> bool {
    text.lines().all(|line| line.chars().count() <= width)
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

#[cfg(test)]
mod tests {
    use super::*;

    fn render_nodes(width: usize, address: &str, remark: &str) -> String {
        let row = ["node-1", "2.15.1", address, remark].map(str::to_owned).to_vec();
        let table = Table::new(&["node", "version", "address", "remark"], [row]).with_optional(&["version"]);
        terminal::simulate(width, || table.render())
    }

    #[test]
    fn optional_column_is_dropped_only_if_the_table_does_not_fit() {
        assert_eq!(
            render_nodes(33, "10.0.0.1", "up"),
            "NODE    VERSION  ADDRESS   REMARK\nnode-1  2.15.1   10.0.0.1  up"
        );
        assert_eq!(
            render_nodes(32, "10.0.0.1", "up"),
            "NODE    ADDRESS   REMARK\nnode-1  10.0.0.1  up\n(-v shows 1 more column)"
        );
    }

    #[test]
    fn last_column_is_wrapped_if_it_has_room() {
        let text = render_nodes(50, "10.0.0.1", "its store is new, and the old one is renamed");
        let rows: Vec<_> = text.lines().skip(1).take(2).collect();
        assert_eq!(
            rows,
            ["node-1  10.0.0.1  its store is new, and the old", "                  one is renamed"]
        );
    }

    #[test]
    fn row_becomes_a_block_rather_than_losing_a_part_of_its_address() {
        assert_eq!(
            render_nodes(36, "2001:db8:aaaa:bbbb::1234", "up"),
            "node-1\n  address  2001:db8:aaaa:bbbb::1234\n  remark   up\n(-v shows 1 more column)"
        );
    }
}
