//! Plain text tables without borders.
//!
//! One rule fits every table to the terminal. It drops the optional columns, the least important first. It then wraps the
//! last column, and finally prints a block for each row. No word is ever cut. A pipe and `-v` get the whole table.

use comfy_table::{ContentArrangement, presets};
use forest_core::streams::max_list_len;
pub(crate) use forest_core::streams::or_dash;

use super::colour::Colour;
use super::pluralize;
use super::terminal::Layout;
use super::wrap::{wrap, wrap_after};
use crate::sanitize;

/// Number of spaces between two columns.
const COLUMN_GAP: u16 = 2;
/// The narrowest last column in which wrapped text is easier to read than a block.
const MIN_WRAPPED_WIDTH: usize = 28;

/// A table that has not been rendered yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Table {
    headings: Vec<&'static str>,
    rows: Vec<Vec<String>>,
    /// The headings of the columns that may be dropped, the least important first.
    optional: &'static [&'static str],
    /// Number of leading columns that identify a row, and form the title of its block.
    key_columns: usize,
    /// The heading of the column whose cells have the colour of their status.
    status: Option<&'static str>,
}

impl Table {
    /// Creates a table whose first column names each row. Each cell is sanitized and joined into one line.
    pub(crate) fn new(headings: &[&'static str], rows: impl IntoIterator<Item = Vec<String>>) -> Self {
        let rows = rows.into_iter().collect();
        let mut table =
            Self { headings: headings.to_vec(), rows, optional: &[], key_columns: 1, status: None };
        table.map_cells(sanitize::line);
        table
    }

    /// Replaces each cell with the sanitized result of `map`.
    pub(super) fn map_cells(&mut self, map: impl Fn(&str) -> String) {
        for cell in self.rows.iter_mut().flatten() {
            *cell = sanitize::text(&map(cell)).into_owned();
        }
    }

    /// Lets a narrow terminal omit the columns with these `headings`, in this order.
    pub(crate) fn with_optional(self, headings: &'static [&'static str]) -> Self {
        Self { optional: headings, ..self }
    }

    /// Declares that only the first `count` columns together identify a row.
    pub(crate) fn with_key_columns(self, count: usize) -> Self {
        Self { key_columns: count, ..self }
    }

    /// Drops the rows that would make the table too long, and returns their number.
    pub(super) fn truncate(&mut self) -> usize {
        let omitted = self.rows.len().saturating_sub(max_list_len());
        self.rows.truncate(max_list_len());
        omitted
    }

    /// Declares that the column with this `heading` has statuses, such as `pass`.
    pub(crate) fn with_status(self, heading: &'static str) -> Self {
        Self { status: Some(heading), ..self }
    }

    /// Renders the table for the terminal, or in full if there is none.
    pub(super) fn render(mut self, layout: Layout) -> String {
        let width = layout.width.filter(|_| !layout.shows_whole_tables).unwrap_or(usize::MAX);

        let mut dropped = 0;
        for heading in self.optional {
            if fits(&self.render_grid(), width) {
                break;
            }
            dropped += usize::from(self.remove_column(heading));
        }

        let text = match self.render_wrapped_grid(width) {
            Some(grid) => self.paint_statuses(grid, layout).join("\n"),
            None => self.render_blocks(width, layout),
        };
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

    /// Returns the heading and each row.
    fn render_grid(&self) -> Vec<String> {
        self.align(self.headings.len()).iter().map(|line| line.trim_end().to_owned()).collect()
    }

    /// Colours the statuses in the heading and the rows of a `grid`.
    fn paint_statuses(&self, mut grid: Vec<String>, layout: Layout) -> Vec<String> {
        let Some(column) = self.headings.iter().position(|heading| Some(*heading) == self.status) else {
            return grid;
        };
        for ((line, start), row) in grid.iter_mut().zip(self.align(column)).skip(1).zip(&self.rows) {
            let cell = start.len()..start.len() + row[column].len();
            *line = layout.paint(std::mem::take(line), cell, Colour::of_status(&row[column]));
        }
        grid
    }

    /// Returns the heading and each row with their first `count` cells, each of which is padded to the start of the next.
    fn align(&self, count: usize) -> Vec<String> {
        let mut table = comfy_table::Table::new();
        table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
        table.set_header(self.headings.iter().take(count).map(|name| name.to_uppercase()));
        table.add_rows(self.rows.iter().map(|row| row.iter().take(count)));
        for column in table.column_iter_mut() {
            column.set_padding((0, COLUMN_GAP));
        }
        table.lines().collect()
    }

    /// Returns the grid if it fits into `width`, if necessary with its last column wrapped.
    fn render_wrapped_grid(&self, width: usize) -> Option<Vec<String>> {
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

        fits(&lines, width).then_some(lines)
    }

    fn render_blocks(&self, width: usize, layout: Layout) -> String {
        let labels = &self.headings[self.key_columns..];
        let label_width = labels.iter().map(|label| label.len()).max().unwrap_or_default();

        let mut lines = Vec::new();
        for row in &self.rows {
            let (keys, values) = row.split_at(self.key_columns);
            lines.push(wrap("", &keys.join(" "), width));
            for (label, value) in labels.iter().zip(values).filter(|(_, value)| !value.is_empty()) {
                let has_label = labels.len() > 1 && !label.is_empty();
                let start = if has_label { format!("  {label:label_width$}  ") } else { "  ".to_owned() };
                let line = wrap_after(&start, value, start.len(), width);
                let colour = Colour::of_status(value).filter(|_| Some(*label) == self.status);
                let cell = line.len().saturating_sub(value.len())..line.len();
                lines.push(layout.paint(line, cell, colour));
            }
        }
        lines.join("\n")
    }
}

fn fits(rows: &[String], width: usize) -> bool {
    rows.iter().flat_map(|row| row.lines()).all(|line| line.chars().count() <= width)
}

/// Replaces the `lines` that would make a list too long with one that counts them.
pub(crate) fn shorten<T: From<String>>(mut lines: impl Iterator<Item = T>) -> Vec<T> {
    let mut shown: Vec<_> = lines.by_ref().take(max_list_len()).collect();
    if let rest @ 1.. = lines.count() {
        shown.push(format!("and {rest} more, which -v shows").into());
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_nodes(width: usize, address: &str, remark: &str) -> String {
        let row = ["node-1", "2.15.1", address, remark].map(str::to_owned).to_vec();
        let table = Table::new(&["node", "version", "address", "remark"], [row]).with_optional(&["version"]);
        table.render(Layout::of_width(width))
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
    fn only_the_status_column_is_coloured() {
        let row =
            ["failed", "pass", "a remark that is longer than a narrow terminal"].map(str::to_owned).to_vec();
        let table = Table::new(&["node", "health", "remark"], [row]).with_status("health");
        // These widths give a block, a wrapped last column and the whole grid.
        for width in [30, 45, 80] {
            let text = table.clone().render(Layout { has_colour: true, ..Layout::of_width(width) });
            assert!(text.contains("  \u{1b}[32mpass\u{1b}[0m"), "{text:?}");
            assert_eq!(text.matches('\u{1b}').count(), 2, "{text:?}");
            assert_eq!(sanitize::text(&text), table.clone().render(Layout::of_width(width)));
        }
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
