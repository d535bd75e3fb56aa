//! A minimal terminal emulator that computes the final screen contents from a command's output.

/// The width of the test terminal, in columns.
pub const WIDTH: u16 = 100;

/// Returns the lines that remain on screen after `output`, without trailing spaces or colours.
#[must_use]
pub fn render_screen(output: &str) -> Vec<String> {
    let mut rows = vec![Vec::new()];
    let mut row = 0_usize;
    let mut column = 0_usize;
    let mut chars = output.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\r' => column = 0,
            '\n' => {
                row += 1;
                if row == rows.len() {
                    rows.push(Vec::new());
                }
            }
            '\u{1b}' if chars.next_if_eq(&'[').is_some() => {
                let mut number = String::new();
                while let Some(digit) = chars.next_if(|c| c.is_ascii_digit() || ";?".contains(*c)) {
                    number.push(digit);
                }
                let count = number.parse().unwrap_or(1);
                match chars.next() {
                    Some('A') => row = row.saturating_sub(count),
                    Some('B') => row = (row + count).min(rows.len() - 1),
                    Some('K') if number == "2" => rows[row].clear(),
                    Some('K') => rows[row].truncate(column),
                    Some('J') => {
                        rows[row].truncate(column);
                        rows.truncate(row + 1);
                    }
                    // Ignore colours and cursor visibility.
                    _ => {}
                }
            }
            c => {
                if column == usize::from(WIDTH) {
                    (row, column) = (row + 1, 0);
                    rows.resize(rows.len().max(row + 1), Vec::new());
                }
                let line = &mut rows[row];
                line.resize(line.len().max(column + 1), ' ');
                line[column] = c;
                column += 1;
            }
        }
    }
    rows.into_iter().map(|line| line.into_iter().collect::<String>().trim_end().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::{WIDTH, render_screen};

    #[test]
    fn terminal_emulator_omits_erased_and_overwritten_text_from_the_final_screen() {
        assert_eq!(render_screen("a\r\nb\r\n\u{1b}[1A\r\u{1b}[2Kc\r\n"), ["a", "c", ""]);
        assert_eq!(render_screen("\u{1b}[32mpass\u{1b}[0m  x\rP"), ["Pass  x"]);
        let full = "-".repeat(usize::from(WIDTH));
        assert_eq!(render_screen(&format!("{full}a\u{1b}[1A\r\u{1b}[2Kb")), ["b", "a"]);
    }
}
