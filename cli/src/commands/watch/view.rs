//! Draws the dashboard. Text that comes from nodes is sanitized first.

use std::cmp::Reverse;

use forest_core::health::{HealthCheckName, ReportedHealthCheckResult};
use forest_core::streams::StreamHealthReport;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize as _};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, RenderDirection, Sparkline, Wrap};

use super::state::{
    NodeLoadSample, TerminalDashboardNodeState, TerminalDashboardScreen, TerminalDashboardState,
};
use crate::commands::events::format_event;
use crate::commands::status::node_health_summary;
use crate::observe::report;
use crate::sanitize;
use crate::ui::suggestions;
use crate::ui::table::{or_dash, render_table};

/// The header and width of each column of the dashboard's node table. On a narrow terminal, columns are dropped from
/// the right.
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
const SPARKLINE_COLUMN: usize = 2;
const COLUMN_GAP: u16 = 2;

pub(super) fn draw(dashboard: &TerminalDashboardState, frame: &mut Frame<'_>) {
    let headline = headline_text(dashboard);
    // Wrapping at spaces leaves the ends of rows unused, so a headline that wraps gets a spare row.
    let headline_height = match headline.len().div_ceil(usize::from(frame.area().width).max(1)) {
        0 | 1 => 1,
        2 => 3,
        _ => 4,
    };
    let rows = [
        Constraint::Length(1),
        Constraint::Length(headline_height),
        Constraint::Fill(1),
        Constraint::Length(1),
    ];
    let [header, headline_area, body, footer] = Layout::vertical(rows).areas(frame.area());
    frame.render_widget(Paragraph::new(headline).wrap(Wrap { trim: true }), headline_area);
    frame.render_widget(header_line(dashboard), header);
    let keys = match dashboard.page {
        TerminalDashboardScreen::Forest => {
            "up/down: select node   enter: details   l: log   s: sort   q: quit"
        }
        TerminalDashboardScreen::Node => "up/down: select node   l: log   esc: back   q: quit",
        TerminalDashboardScreen::Log => "up/down: select node   esc: back   q: quit",
    };
    frame.render_widget(Line::from(keys).dim(), footer);
    match dashboard.page {
        TerminalDashboardScreen::Forest => draw_forest_page(dashboard, frame, body),
        TerminalDashboardScreen::Node => {
            if let Some(node) = dashboard.nodes().get(dashboard.selected()) {
                draw_node_page(dashboard, node, frame, body);
            }
        }
        TerminalDashboardScreen::Log => {
            frame.render_widget(Paragraph::new(visible_log_lines(dashboard, body)), body);
        }
    }
}

/// Returns the end of a node's log, wrapped at the terminal width so that whole lines are readable.
fn visible_log_lines(dashboard: &TerminalDashboardState, area: Rect) -> Vec<Line<'static>> {
    let width = usize::from(area.width).max(1);
    let height = usize::from(area.height);
    let mut rows = Vec::new();
    for line in dashboard.log.iter().skip(dashboard.log.len().saturating_sub(height)) {
        let line: Vec<char> = sanitize_line(line).chars().collect();
        rows.extend(line.chunks(width).map(|part| Line::from(part.iter().collect::<String>())));
    }
    rows.split_off(rows.len().saturating_sub(height))
}

/// Sanitizes untrusted text and joins it into one line.
fn sanitize_line(text: &str) -> String {
    sanitize::text(&sanitize::line(text)).into_owned()
}

/// Sanitizes a message from `node`, and adapts the commands that it suggests.
fn node_message(dashboard: &TerminalDashboardState, node: &TerminalDashboardNodeState, text: &str) -> String {
    sanitize_line(&dashboard.suggestions.adapt(&suggestions::for_node(text, node.probe.target.node.as_str())))
}

fn colored_status(status: &str) -> Span<'static> {
    let colour = match status {
        "pass" => Color::Green,
        "warn" => Color::Yellow,
        _ => Color::Red,
    };
    Span::styled(status.to_owned(), colour)
}

fn headline_text(dashboard: &TerminalDashboardState) -> String {
    let nodes = dashboard.nodes();
    if !dashboard.has_probed && dashboard.absent.is_empty() {
        return "querying the nodes".to_owned();
    }
    sanitize_line(&report::headline(nodes.iter().map(|node| &node.probe), &dashboard.absent).to_string())
}

fn header_line(dashboard: &TerminalDashboardState) -> Line<'static> {
    let nodes = dashboard.nodes();
    let leader = nodes.iter().filter_map(|node| node.report()?.leader.clone()).next();
    let leader =
        leader.map(|leader| format!("   meta leader: {}", sanitize_line(&leader))).unwrap_or_default();
    let breadcrumb = match dashboard.page {
        TerminalDashboardScreen::Forest => String::new(),
        TerminalDashboardScreen::Node | TerminalDashboardScreen::Log => nodes
            .get(dashboard.selected())
            .map(|node| format!(" > {}", node.probe.target.node))
            .unwrap_or_default(),
    };
    Line::from(vec![Span::from(format!("{}{breadcrumb}", dashboard.forest)).bold(), Span::from(leader)])
}

fn draw_forest_page(dashboard: &TerminalDashboardState, frame: &mut Frame<'_>, area: Rect) {
    let nodes = dashboard.nodes();
    let height = u16::try_from(nodes.len()).unwrap_or(u16::MAX).saturating_add(2).min(area.height * 2 / 3);
    let absent = dashboard.absent.iter().map(|absent| {
        let detail = format!("{}  {}", absent.node_id, absent.error);
        Line::from(vec![colored_status("missing"), Span::from(format!("  {}", sanitize_line(&detail)))])
    });
    let stream_health = StreamHealthReport::select(nodes.iter().filter_map(|node| node.report()));
    let stream_problems = stream_health.iter().flat_map(|(_, health)| &health.problems);
    let stream_problems = stream_problems.filter(|problem| !problem.is_notice()).map(|problem| {
        let description = sanitize_line(&problem.describe_with_nodes());
        Line::from(vec![colored_status(problem.status.as_str()), Span::from(format!("  {description}"))])
    });
    let problems: Vec<_> = absent.chain(stream_problems).collect();
    let problems_height = u16::try_from(problems.len()).unwrap_or(u16::MAX).min(area.height / 4);
    let streams = stream_lines(
        dashboard,
        usize::from(area.height.saturating_sub(height + problems_height + 2)) * 2 / 3,
    );
    let rows = [
        Constraint::Length(height),
        Constraint::Length(problems_height),
        Constraint::Length(2),
        Constraint::Length(u16::try_from(streams.len()).unwrap_or(u16::MAX)),
        Constraint::Fill(1),
    ];
    let [table, problems_area, detail, streams_area, events] = Layout::vertical(rows).areas(area);
    frame.render_widget(Paragraph::new(streams), streams_area);
    frame.render_widget(Paragraph::new(problems), problems_area);
    draw_node_table(dashboard, &nodes, frame, table);
    if let Some(node) = nodes.get(dashboard.selected()) {
        let summary = node_message(dashboard, node, &node_health_summary(&node.probe).1);
        frame.render_widget(Paragraph::new(summary).wrap(Wrap { trim: true }), detail);
    }
    let event_lines = dashboard.events(usize::from(events.height)).into_iter().map(|(node, event)| {
        Line::from(sanitize_line(&dashboard.suggestions.adapt(&format_event(node, &event)))).dim()
    });
    frame.render_widget(Paragraph::new(event_lines.collect::<Vec<_>>()), events);
}

/// Returns a table of the streams in at most `height` lines: the least available first, and then those that lag most.
fn stream_lines(dashboard: &TerminalDashboardState, height: usize) -> Vec<Line<'static>> {
    let mut streams = match &dashboard.streams {
        Some(Ok(inventory)) if height > 2 && !inventory.streams.is_empty() => inventory.streams_by_urgency(),
        Some(Err(err)) => return vec![Line::from(sanitize_line(&format!("the streams are unknown: {err}")))],
        _ => return Vec::new(),
    };
    streams.sort_by_key(|stream| {
        (stream.replication.availability, Reverse(stream.largest_consumer_lag().map(|(_, lag)| lag)))
    });
    let rows = streams.iter().take(height - 2).map(|stream| {
        let [name, state, replicas, _, _, _, messages, size, consumers] = stream.table_row();
        let lag = stream.largest_consumer_lag().map(|(consumer, lag)| format!("{lag} ({consumer})"));
        [name, state, replicas, messages, size, consumers, or_dash(lag)]
            .map(|cell| sanitize_line(&cell))
            .to_vec()
    });
    let table =
        render_table(&["stream", "state", "replicas", "messages", "size", "consumers", "largest lag"], rows);
    let rest = match streams.len().saturating_sub(height - 2) {
        0 => String::new(),
        omitted => format!("and {omitted} more"),
    };
    table.lines().map(str::to_owned).chain([rest]).map(Line::from).collect()
}

fn draw_node_table(
    dashboard: &TerminalDashboardState,
    nodes: &[&TerminalDashboardNodeState],
    frame: &mut Frame<'_>,
    area: Rect,
) {
    let widest = nodes.iter().map(|node| node.probe.target.node.as_str().len()).max().unwrap_or(4);
    let name = u16::try_from(widest).unwrap_or(u16::MAX).min(area.width / 2);
    let mut remaining_width = area.width.saturating_sub(name);
    let fits = |(_, width): &&(&str, u16)| {
        let available = remaining_width.checked_sub(width + COLUMN_GAP);
        remaining_width = available.unwrap_or(0);
        available.is_some()
    };
    let columns: Vec<_> = COLUMNS.iter().take_while(fits).collect();
    let widths = [name].into_iter().chain(columns.iter().map(|(_, width)| *width)).map(Constraint::Length);
    let layout = Layout::horizontal(widths.collect::<Vec<_>>()).spacing(COLUMN_GAP);
    let mut rows = area.rows();
    let Some(header) = rows.next() else { return };
    let headers = ["node"].into_iter().chain(columns.iter().map(|(header, _)| *header));
    for (header, cell) in headers.zip(layout.split(header).iter()) {
        let name = Line::from(header.to_uppercase());
        let is_sorted = header == dashboard.sort.column();
        frame.render_widget(if is_sorted { name.bold().underlined() } else { name.dim() }, *cell);
    }
    // Scroll so that the selected node is always visible.
    let available = usize::from(area.height.saturating_sub(1)).max(1);
    let first = (dashboard.selected() + 1).saturating_sub(available);
    for ((index, node), row) in nodes.iter().enumerate().skip(first).zip(rows) {
        for (column, cell) in layout.split(row).iter().enumerate() {
            match column.checked_sub(1) {
                Some(SPARKLINE_COLUMN) => {
                    frame.render_widget(sparkline(node, *cell, |sample| sample.cpu_percent, 10.0), *cell);
                }
                column => frame.render_widget(cell_text(node, column), *cell),
            }
        }
        if index == dashboard.selected() {
            frame.buffer_mut().set_style(row, Style::new().reversed());
        }
    }
}

/// Returns the text of a cell in the dashboard's node table. The column `None` is the node name.
fn cell_text(node: &TerminalDashboardNodeState, column: Option<usize>) -> Span<'static> {
    let latest = node.latest_sample();
    let load = node.probe.load();
    let number = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |value| format!("{value:.1}"));
    match column.map(|column| COLUMNS[column].0) {
        None => node.probe.target.node.to_string().into(),
        Some("health") => colored_status(node_health_summary(&node.probe).0),
        Some("cpu %") => number(latest.cpu_percent).into(),
        Some("msg/s") => number(latest.messages_per_sec).into(),
        Some("clients") => load.connections.map_or_else(|| "-".to_owned(), |count| count.to_string()).into(),
        Some("MB") => number(latest.memory_mb).into(),
        Some("ms") => number(latest.round_trip_ms).into(),
        Some(_) => {
            let version = node.report().and_then(|report| report.engine.version.as_deref());
            sanitize_line(version.unwrap_or("-")).into()
        }
    }
}

/// Builds a sparkline with the newest sample on the right and a dot for each missing one. It is scaled to the largest
/// visible value, but at least to `min_scale`.
fn sparkline(
    node: &TerminalDashboardNodeState,
    area: Rect,
    metric: impl Fn(&NodeLoadSample) -> Option<f64>,
    min_scale: f64,
) -> Sparkline<'static> {
    let values = node.samples.iter().rev().take(usize::from(area.width));
    let values: Vec<_> = values.map(|sample| metric(sample).map(to_thousandths)).collect();
    let max = values.iter().flatten().copied().max().unwrap_or_default().max(to_thousandths(min_scale));
    Sparkline::default()
        .data(values)
        .max(max)
        .direction(RenderDirection::RightToLeft)
        .absent_value_symbol("·")
}

/// Converts a value to thousandths, because a sparkline takes only integers.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "measurements are small and never negative"
)]
fn to_thousandths(value: f64) -> u64 {
    (value * 1000.0) as u64
}

/// A load chart in the dashboard: its label, the function that reads its value, and its minimum full-scale value.
type ChartSpec = (&'static str, fn(&NodeLoadSample) -> Option<f64>, f64);

const CHARTS: [ChartSpec; 4] = [
    ("CPU, % of one core", |sample| sample.cpu_percent, 100.0),
    ("messages/s", |sample| sample.messages_per_sec, 10.0),
    ("memory, MB", |sample| sample.memory_mb, 10.0),
    ("NATS RTT, ms", |sample| sample.round_trip_ms, 5.0),
];

/// Draws the dashboard page of one node: its health checks, and charts of the last few minutes.
fn draw_node_page(
    dashboard: &TerminalDashboardState,
    node: &TerminalDashboardNodeState,
    frame: &mut Frame<'_>,
    area: Rect,
) {
    let rows = [Constraint::Fill(1), Constraint::Length(8)];
    let [checks, charts] = Layout::vertical(rows).areas(area);
    let check_lines = match node.report() {
        Some(report) => report
            .checks
            .iter()
            .into_iter()
            .map(|(name, check)| check_line(name, check, node_message(dashboard, node, &check.output)))
            .collect(),
        None => vec![Line::from(sanitize_line(&node_health_summary(&node.probe).1))],
    };
    frame.render_widget(Paragraph::new(check_lines).wrap(Wrap { trim: false }), checks);
    for ((name, metric, min_scale), chart_area) in
        CHARTS.into_iter().zip(Layout::vertical([Constraint::Length(2); 4]).split(charts).iter())
    {
        let [label, line] =
            Layout::horizontal([Constraint::Length(28), Constraint::Fill(1)]).areas(*chart_area);
        let current =
            metric(&node.latest_sample()).map_or_else(|| "-".to_owned(), |value| format!("{value:.1}"));
        frame.render_widget(Line::from(format!("{name}: {current}")), label);
        frame.render_widget(sparkline(node, line, metric, min_scale), line);
    }
}

fn check_line(name: HealthCheckName, check: &ReportedHealthCheckResult, message: String) -> Line<'static> {
    Line::from(vec![
        colored_status(check.status.as_str()),
        Span::from(format!("  {name}  ")),
        Span::from(message),
    ])
}

#[cfg(test)]
mod tests {
    use crossterm::event::KeyCode;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::super::state::tests::sample_dashboard;
    use super::*;

    fn render_to_string(dashboard: &TerminalDashboardState, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw(dashboard, frame)).unwrap();
        terminal.backend().to_string()
    }

    #[test]
    fn dashboard_cluster_overview_adapts_to_any_terminal_size() {
        let dashboard = sample_dashboard();
        let wide = render_to_string(&dashboard, 100, 20);
        for part in [
            "2 of 3 nodes up; grove-node-3 unreachable",
            "grove-node-2  no agent",
            "40.0",
            "100.0",
            "··",
            "VERSION",
            "q: quit",
        ] {
            assert!(wide.contains(part), "no {part:?} in\n{wide}");
        }
        let narrow = render_to_string(&dashboard, 60, 12);
        assert!(narrow.contains("CPU %") && !narrow.contains("VERSION"), "{narrow}");
        for (width, height) in [(1, 1), (3, 2), (20, 4), (300, 100)] {
            render_to_string(&dashboard, width, height);
        }
    }

    #[test]
    fn dashboard_shows_a_nodes_message_rate_and_its_newest_log_lines_with_escapes_sanitized() {
        let mut dashboard = sample_dashboard();
        dashboard.handle_key(KeyCode::Enter);
        let node = render_to_string(&dashboard, 100, 20);
        assert!(node.contains("grove > grove-node-1") && node.contains("messages/s: 100.0"), "{node}");
        dashboard.handle_key(KeyCode::Char('l'));
        let node = "grove-node-1".parse().unwrap();
        (0..50).for_each(|index| dashboard.append_log_line(&node, format!("line \u{1b}[2J {index}")));
        let log = render_to_string(&dashboard, 60, 12);
        assert!(log.contains("49") && !log.contains(" 39") && log.contains("\\u{1b}"), "{log}");
    }
}
