//! Draws the dashboard. Text that comes from nodes is sanitized first.

use forest_core::health::{Check, CheckName, Status};
use forest_core::reason::ReasonCode;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize as _};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, RenderDirection, Sparkline, Wrap};

use super::board::{Board, Page, Sample, Watched};
use crate::commands::events::line;
use crate::commands::status::{word, words};
use crate::plain;

/// The header and width of each column. On a narrow terminal, columns are dropped from the right.
const COLUMNS: [(&str, u16); 8] = [
    ("health", 11),
    ("cpu %", 6),
    ("", 16),
    ("msg/s", 8),
    ("clients", 7),
    ("MB", 7),
    ("ms", 6),
    ("version", 10),
];
/// Index of the column with the CPU sparkline.
const CURVE: usize = 2;
const GAP: u16 = 2;

pub(super) fn draw(board: &Board, frame: &mut Frame<'_>) {
    let rows = [Constraint::Length(1), Constraint::Fill(1), Constraint::Length(1)];
    let [head, body, foot] = Layout::vertical(rows).areas(frame.area());
    frame.render_widget(headline(board), head);
    let keys = match board.page {
        Page::Forest => "up/down: select node   enter: details   l: log   s: sort   q: quit",
        Page::Node => "up/down: select node   l: log   esc: back   q: quit",
        Page::Log => "up/down: select node   esc: back   q: quit",
    };
    frame.render_widget(Line::from(keys).dim(), foot);
    match board.page {
        Page::Forest => forest(board, frame, body),
        Page::Node => {
            if let Some(node) = board.nodes().get(board.chosen()) {
                one(node, frame, body);
            }
        }
        Page::Log => {
            frame.render_widget(Paragraph::new(written(board, body)), body);
        }
    }
}

/// Returns the end of the log, wrapped at the terminal width so that whole lines are readable.
fn written(board: &Board, area: Rect) -> Vec<Line<'static>> {
    let (width, height) = (usize::from(area.width).max(1), usize::from(area.height));
    let mut rows = Vec::new();
    for line in board.log.iter().skip(board.log.len().saturating_sub(height)) {
        let line: Vec<char> = shown(line).chars().collect();
        rows.extend(line.chunks(width).map(|part| Line::from(part.iter().collect::<String>())));
    }
    rows.split_off(rows.len().saturating_sub(height))
}

/// Sanitizes untrusted text and joins it into one line.
fn shown(text: &str) -> String {
    plain::text(&plain::line(text)).into_owned()
}

fn tinted(word: &str) -> Span<'static> {
    let colour = match word {
        "pass" => Color::Green,
        "warn" => Color::Yellow,
        _ => Color::Red,
    };
    Span::styled(word.to_owned(), colour)
}

fn headline(board: &Board) -> Line<'static> {
    let nodes = board.nodes();
    let verdicts = nodes.iter().map(|node| node.report().map_or(Status::Fail, |report| report.status));
    let well = verdicts.filter(|status| *status == Status::Pass).count();
    let leader = nodes.iter().filter_map(|node| node.report()?.leader.clone()).next();
    let leader = leader.map(|leader| format!("   meta leader: {}", shown(&leader))).unwrap_or_default();
    let of = match board.page {
        Page::Forest => String::new(),
        Page::Node | Page::Log => {
            nodes.get(board.chosen()).map(|node| format!(" > {}", node.look.target.node)).unwrap_or_default()
        }
    };
    Line::from(vec![
        Span::from(format!("{}{of}", board.forest)).bold(),
        Span::from(format!("   {well} of {} healthy{leader}", nodes.len() + board.absent.len())),
    ])
}

fn forest(board: &Board, frame: &mut Frame<'_>, area: Rect) {
    let nodes = board.nodes();
    let height = u16::try_from(nodes.len()).unwrap_or(u16::MAX).saturating_add(2).min(area.height * 2 / 3);
    let absent = board.absent.iter().map(|absent| {
        let why = format!("{}  {}", absent.node_id, absent.error);
        Line::from(vec![tinted("missing"), Span::from(format!("  {}", shown(&why)))])
    });
    let absent: Vec<_> = absent.collect();
    let missing = u16::try_from(absent.len()).unwrap_or(u16::MAX).min(area.height / 4);
    let rows =
        [Constraint::Length(height), Constraint::Length(missing), Constraint::Length(2), Constraint::Fill(1)];
    let [table, gone, why, events] = Layout::vertical(rows).areas(area);
    frame.render_widget(Paragraph::new(absent), gone);
    table_of(board, &nodes, frame, table);
    if let Some((_, said)) = nodes.get(board.chosen()).map(|node| words(&node.look)) {
        frame.render_widget(Paragraph::new(shown(&said)).wrap(Wrap { trim: true }), why);
    }
    let changes = board
        .events(usize::from(events.height))
        .into_iter()
        .map(|(node, event)| Line::from(shown(&line(node, &event))).dim());
    frame.render_widget(Paragraph::new(changes.collect::<Vec<_>>()), events);
}

fn table_of(board: &Board, nodes: &[&Watched], frame: &mut Frame<'_>, area: Rect) {
    let widest = nodes.iter().map(|node| node.look.target.node.as_str().len()).max().unwrap_or(4);
    let name = u16::try_from(widest).unwrap_or(u16::MAX).min(area.width / 2);
    let mut left = area.width.saturating_sub(name);
    let fits = |(_, width): &&(&str, u16)| {
        let room = left.checked_sub(width + GAP);
        left = room.unwrap_or(0);
        room.is_some()
    };
    let columns: Vec<_> = COLUMNS.iter().take_while(fits).collect();
    let widths = [name].into_iter().chain(columns.iter().map(|(_, width)| *width)).map(Constraint::Length);
    let layout = Layout::horizontal(widths.collect::<Vec<_>>()).spacing(GAP);
    let mut rows = area.rows();
    let Some(head) = rows.next() else { return };
    let heads = ["node"].into_iter().chain(columns.iter().map(|(head, _)| *head));
    for (head, cell) in heads.zip(layout.split(head).iter()) {
        let name = Line::from(head.to_uppercase());
        let is_sorted = head == board.sort.column();
        frame.render_widget(if is_sorted { name.bold().underlined() } else { name.dim() }, *cell);
    }
    // Scroll so that the selected node is always visible.
    let room = usize::from(area.height.saturating_sub(1)).max(1);
    let first = (board.chosen() + 1).saturating_sub(room);
    for ((n, node), row) in nodes.iter().enumerate().skip(first).zip(rows) {
        for (column, cell) in layout.split(row).iter().enumerate() {
            match column.checked_sub(1) {
                Some(CURVE) => frame.render_widget(curve(node, *cell, |sample| sample.cpu, 10.0), *cell),
                column => frame.render_widget(text_of(node, column), *cell),
            }
        }
        if n == board.chosen() {
            frame.buffer_mut().set_style(row, Style::new().reversed());
        }
    }
}

/// Returns the text of a cell. The column `None` is the node name.
fn text_of(node: &Watched, column: Option<usize>) -> Span<'static> {
    let (last, load) = (node.last(), node.look.load());
    let number = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |value| format!("{value:.1}"));
    match column.map(|column| COLUMNS[column].0) {
        None => node.look.target.node.to_string().into(),
        Some("health") => tinted(words(&node.look).0),
        Some("cpu %") => number(last.cpu).into(),
        Some("msg/s") => number(last.messages).into(),
        Some("clients") => load.connections.map_or_else(|| "-".to_owned(), |count| count.to_string()).into(),
        Some("MB") => number(last.memory).into(),
        Some("ms") => number(last.round_trip).into(),
        Some(_) => {
            let version = node.report().and_then(|report| report.engine.version.as_deref());
            shown(version.unwrap_or("-")).into()
        }
    }
}

/// Builds a sparkline with the newest sample on the right and a dot for each missing one. It is scaled to the largest
/// visible value, but at least to `min_scale`.
fn curve(node: &Watched, area: Rect, of: impl Fn(&Sample) -> Option<f64>, least: f64) -> Sparkline<'static> {
    let seen = node.past.iter().rev().take(usize::from(area.width));
    let seen: Vec<_> = seen.map(|sample| of(sample).map(whole)).collect();
    let most = seen.iter().flatten().copied().max().unwrap_or_default().max(whole(least));
    Sparkline::default().data(seen).max(most).direction(RenderDirection::RightToLeft).absent_value_symbol("·")
}

/// Converts a value to thousandths, because a sparkline takes only integers.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "measurements are small and never negative"
)]
fn whole(value: f64) -> u64 {
    (value * 1000.0) as u64
}

/// A chart: its label, the function that reads its value, and its minimum full-scale value.
type Measured = (&'static str, fn(&Sample) -> Option<f64>, f64);

const MEASURED: [Measured; 4] = [
    ("CPU, % of one core", |sample| sample.cpu, 100.0),
    ("messages/s", |sample| sample.messages, 10.0),
    ("memory, MB", |sample| sample.memory, 10.0),
    ("NATS RTT, ms", |sample| sample.round_trip, 5.0),
];

/// Draws the page of one node: its checks, and charts of the last few minutes.
fn one(node: &Watched, frame: &mut Frame<'_>, area: Rect) {
    let rows = [Constraint::Fill(1), Constraint::Length(8)];
    let [checks, curves] = Layout::vertical(rows).areas(area);
    let said = match node.report() {
        Some(report) => report.checks.iter().into_iter().map(|(name, check)| found(name, check)).collect(),
        None => vec![Line::from(shown(&words(&node.look).1))],
    };
    frame.render_widget(Paragraph::new(said).wrap(Wrap { trim: false }), checks);
    for ((name, of, least), place) in
        MEASURED.into_iter().zip(Layout::vertical([Constraint::Length(2); 4]).split(curves).iter())
    {
        let [label, line] = Layout::horizontal([Constraint::Length(28), Constraint::Fill(1)]).areas(*place);
        let now = of(&node.last()).map_or_else(|| "-".to_owned(), |value| format!("{value:.1}"));
        frame.render_widget(Line::from(format!("{name}: {now}")), label);
        frame.render_widget(curve(node, line, of, least), line);
    }
}

fn found(name: CheckName, check: &Check) -> Line<'static> {
    let remedy =
        check.reason.as_ref().and_then(ReasonCode::known).map(|reason| format!("; {}", reason.remedy()));
    Line::from(vec![
        tinted(word(check.status)),
        Span::from(format!("  {name}  ")),
        Span::from(shown(&format!("{}{}", check.output, remedy.unwrap_or_default()))),
    ])
}

#[cfg(test)]
mod tests {
    use crossterm::event::KeyCode;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::super::board::tests::board;
    use super::*;

    fn screen(board: &Board, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw(board, frame)).unwrap();
        terminal.backend().to_string()
    }

    #[test]
    fn forest_page_adapts_to_any_terminal_size() {
        let board = board();
        let wide = screen(&board, 100, 20);
        for part in
            ["grove   0 of 3 healthy", "grove-node-2  no agent", "40.0", "100.0", "··", "VERSION", "q: quit"]
        {
            assert!(wide.contains(part), "no {part:?} in\n{wide}");
        }
        let narrow = screen(&board, 60, 12);
        assert!(narrow.contains("CPU %") && !narrow.contains("VERSION"), "{narrow}");
        for (width, height) in [(1, 1), (3, 2), (20, 4), (300, 100)] {
            screen(&board, width, height);
        }
    }

    #[test]
    fn node_page_shows_rates_and_log_page_shows_the_newest_lines_sanitized() {
        let mut board = board();
        board.press(KeyCode::Enter);
        let node = screen(&board, 100, 20);
        assert!(node.contains("grove > grove-node-1") && node.contains("messages/s: 100.0"), "{node}");
        board.press(KeyCode::Char('l'));
        let node = "grove-node-1".parse().unwrap();
        (0..50).for_each(|n| board.write(&node, format!("line \u{1b}[2J {n}")));
        let log = screen(&board, 60, 12);
        assert!(log.contains("49") && !log.contains(" 39") && log.contains("\\u{1b}"), "{log}");
    }
}
