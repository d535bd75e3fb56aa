//! Builds the status page with the sections that only `morpheus open` shows: streams, clients and backups.

use forest_basics::size::format_bytes;
use forest_basics::time::format_duration;
use forest_core::backup::BackupSummary;
use forest_core::diagnosis::node_hosts::NodeHosts;
use forest_core::diagnosis::suggested_command::for_node;
use forest_core::diagnosis::{ForestState, diagnose};
use forest_core::output::{ClientListOutput, ConnectedClient};
use forest_core::status_page::widgets::{
    MISSING_VALUE, MessageRenderer, StatusTone, format_number, render_age, render_panel, seconds_since,
};
use forest_core::status_page::{ForestHalt, StatusPage, StatusPageServer};
use forest_core::streams::{
    DataAvailability, InventoryReplica, InventoryStream, ReplicaState, StreamHealthReport, StreamInventory,
    StreamProblem, format_name_list,
};
use jiff::Timestamp;
use maud::{Markup, html};

use super::collector::{PAGE_DATA_TTL, PageData, RecentBackups, SectionReading};
use crate::commands::examination::node_states;
use crate::commands::user::required_login_command;
use crate::transport::probe::reports;
use crate::ui::{Ui, pluralize};

const STYLE: &str = include_str!("style.css");
/// Number of rows of a table that are visible before it is expanded.
const VISIBLE_ROWS: usize = 50;
/// Number of subjects that are shown for a stream.
const MAX_SUBJECTS: usize = 3;
/// Age in seconds from which a section says when its data was read.
const NOTABLE_AGE_SECONDS: u64 = 10;

/// The heading of a table column, and the CSS class that lays it out.
type TableColumn = (&'static str, &'static str);

const STREAM_COLUMNS: [TableColumn; 7] = [
    ("Stream", "text"),
    ("State", "state"),
    ("Replicas", "wide"),
    ("Consumers", "number"),
    ("Consumer lag", "number"),
    ("Messages", "number"),
    ("Size", "number"),
];
const CLIENT_COLUMNS: [TableColumn; 7] = [
    ("Client", "text"),
    ("User", "text"),
    ("Node", "text"),
    ("Connected", "text"),
    ("Subscriptions", "number"),
    ("Published", "number"),
    ("Received", "number"),
];
const BACKUP_COLUMNS: [TableColumn; 6] = [
    ("Backup", "wide"),
    ("Contents", "text"),
    ("Started", "text"),
    ("Streams", "number"),
    ("Messages", "number"),
    ("Size", "number"),
];

/// What a section needs besides its own data.
#[derive(Clone, Copy)]
struct SectionContext<'a> {
    page_data: &'a PageData,
    now: Timestamp,
    messages: MessageRenderer<'a>,
}

/// The contents of a section whose data could be read.
struct SectionContents {
    /// The text next to the title.
    summary: String,
    body: Markup,
}

/// Adapts the commands in a message to the operator. `node` is the node that wrote the message, if one did.
pub(super) fn adapt_message(ui: &Ui, message: &str, node: Option<&str>) -> String {
    match node {
        Some(node) => ui.prepare_text(&for_node(message, node)),
        None => ui.prepare_text(message),
    }
}

/// Returns the input of the diagnosis.
pub(super) fn forest_state(page_data: &PageData) -> ForestState<'_> {
    ForestState {
        document: page_data.document.as_ref(),
        hosts: page_data.document.as_ref().map(NodeHosts::of).unwrap_or_default(),
        is_command_running: page_data.is_command_running,
        other_problems: page_data.backup_problems.clone(),
        now: page_data.probed_at,
        ..ForestState::new(
            &page_data.forest,
            page_data.provider,
            node_states(&page_data.probes, &page_data.absent),
        )
    }
}

/// Builds the page for `page_data`, with ages as of `now`.
pub(super) fn build_page<'a>(
    page_data: &'a PageData,
    now: Timestamp,
    messages: MessageRenderer<'a>,
) -> StatusPage<'a> {
    let state = forest_state(page_data);
    let events = page_data
        .events
        .iter()
        .flat_map(|(node, events)| events.iter().map(move |event| (node.as_str(), event)));

    let context = SectionContext { page_data, now, messages };
    let sections = html! {
        (render_section("Streams", page_data.streams.as_ref(), context, render_streams))
        (render_section("Clients", page_data.clients.as_ref(), context, render_clients))
        (render_section("Backups", page_data.backups.as_ref(), context, render_backups))
    };

    let is_stopped = page_data.is_stopped && !page_data.is_command_running;
    let clients = page_data.clients.as_ref().and_then(|reading| reading.result.as_ref().ok());

    StatusPage {
        diagnosis: diagnose(&state),
        state,
        server: StatusPageServer::Morpheus {
            probed_at: page_data.probed_at,
            halt: page_data.teardown.or(is_stopped.then_some(ForestHalt::Stopped)),
            client_count: clients.map(|list| list.total as u64),
            doubt: find_doubt(page_data, now),
            sections,
            style: STYLE,
        },
        events: events.collect(),
        now,
        messages,
    }
}

/// Returns what speaks against a healthy forest although the nodes' reports, as they were last read, do not show it.
fn find_doubt(page_data: &PageData, now: Timestamp) -> Option<String> {
    let age = seconds_since(page_data.probed_at, now);
    if age > PAGE_DATA_TTL.as_secs() {
        return Some(format!("the nodes were last read {} ago", format_duration(age)));
    }
    if let Some(teardown) = page_data.teardown {
        return Some(format!("the share says that the forest is {}", teardown.label().to_lowercase()));
    }

    if let Some(SectionReading { result: Ok(inventory), .. }) = &page_data.streams {
        let unavailable =
            inventory.streams.iter().filter(|stream| stream_tone(stream) == StatusTone::Fail).count();
        if unavailable > 0 {
            return Some(format!(
                "{} offline or without a leader when last read",
                pluralize(unavailable, "stream")
            ));
        }
    }
    if page_data.backups.is_none() && reports(&page_data.probes).any(|report| report.backup.is_some()) {
        return Some("the backups have not been read yet".to_owned());
    }
    None
}

/// Renders a section with its data, or with the reason why there is none.
fn render_section<T>(
    title: &str,
    reading: Option<&SectionReading<T>>,
    context: SectionContext<'_>,
    render: fn(&T, SectionContext<'_>) -> SectionContents,
) -> Markup {
    let id = title.to_lowercase();
    let Some(reading) = reading else {
        return render_panel(&id, title, "", &html! { p .empty { "Loading…" } });
    };
    let SectionContents { mut summary, body } = match &reading.result {
        Ok(data) => render(data, context),
        Err(error) => SectionContents {
            summary: "Unknown".to_owned(),
            body: context.messages.render_notice(StatusTone::Warn, &error.to_string()),
        },
    };
    let age = seconds_since(reading.time, context.now);
    if age >= NOTABLE_AGE_SECONDS {
        summary = format!("{summary}, as of {} ago", format_duration(age));
    }
    render_panel(&id, title, &summary, &body)
}

/// Renders all `rows`, of which the later ones are folded away. A browser's search still finds them. `id` must be unique.
fn render_long_table<const N: usize>(
    id: &str,
    columns: &[TableColumn; N],
    mut rows: impl ExactSizeIterator<Item = [Markup; N]>,
) -> Markup {
    html! {
        (render_table(columns, rows.by_ref().take(VISIBLE_ROWS)))
        @if rows.len() > 0 {
            details .more id=(id) { summary { (rows.len()) " more" } (render_table(columns, rows)) }
        }
    }
}

/// Renders a table whose first column names each row. A table without rows is omitted.
fn render_table<const N: usize>(
    columns: &[TableColumn; N],
    rows: impl ExactSizeIterator<Item = [Markup; N]>,
) -> Markup {
    if rows.len() == 0 {
        return html! {};
    }
    html! {
        table {
            thead { tr { @for (heading, class) in columns { th scope="col" class=(class) { (heading) } } } }
            tbody {
                @for row in rows {
                    tr {
                        @for (index, (cell, (heading, class))) in row.iter().zip(columns).enumerate() {
                            @if index == 0 {
                                th scope="row" class=(class) { (cell) }
                            } @else {
                                td class=(class) data-label=(heading) { (cell) }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn render_streams(inventory: &StreamInventory, context: SectionContext<'_>) -> SectionContents {
    let SectionContext { page_data, messages, .. } = context;
    let health = StreamHealthReport::select(reports(&page_data.probes));
    let problems = health.map_or(&[][..], |(_, health)| &health.problems);
    let mut streams = inventory.streams_by_urgency();
    // A diverged stream counts as available, but must not be hidden behind larger ones.
    streams.sort_by_key(|stream| std::cmp::Reverse(stream_state(stream, problems).0));

    let body = html! {
        (render_long_table("more-streams", &STREAM_COLUMNS, streams.iter().map(|stream| stream_cells(stream, problems))))
        @if let Some(gaps) = inventory.describe_gaps() {
            (messages.render_notice(StatusTone::Info, &gaps))
        } @else if streams.is_empty() {
            p .empty { "This forest has no streams." }
        }
    };
    SectionContents { summary: pluralize(streams.len(), "stream"), body }
}

fn stream_tone(stream: &InventoryStream) -> StatusTone {
    match stream.replication.availability {
        DataAvailability::Offline | DataAvailability::Leaderless => StatusTone::Fail,
        DataAvailability::Unknown | DataAvailability::UnderReplicated => StatusTone::Warn,
        DataAvailability::Available if !stream.suspect_replicas().is_empty() => StatusTone::Warn,
        DataAvailability::Available => StatusTone::Pass,
    }
}

/// Returns the tone and the label of a stream's state. If its replicas work, that names its problem, if any.
fn stream_state(stream: &InventoryStream, problems: &[StreamProblem]) -> (StatusTone, String) {
    let tone = stream_tone(stream);
    if tone == StatusTone::Pass
        && let Some(problem) = problems.iter().find(|problem| problem.afflicts(&stream.name))
    {
        let label = problem.reason.as_str().trim_start_matches("stream_").replace('_', " ");
        return (StatusTone::from(problem.status), label);
    }
    (tone, stream.replication.state_label().to_owned())
}

fn stream_cells(stream: &InventoryStream, problems: &[StreamProblem]) -> [Markup; 7] {
    let (tone, label) = stream_state(stream, problems);
    let replication = &stream.replication;
    let subjects = stream.settings.as_ref().map_or(&[][..], |settings| &settings.subjects);
    let (shown, hidden) = subjects.split_at(MAX_SUBJECTS.min(subjects.len()));
    let lacks_replicas = replication.scaled_down_from.is_some()
        || replication.desired_replicas != Some(replication.replicas.len());

    [
        html! { (stream.name) small { (shown.join(", ")) @if !hidden.is_empty() { " and " (hidden.len()) " more" } } },
        tone.render_badge(&label),
        html! {
            @if replication.replicas.is_empty() { "None is running" } @else {
                ul .replicas { @for replica in &replication.replicas { (render_replica(replica, replication.leader.as_deref())) } }
                @if lacks_replicas { small { (replication.format_replica_count()) } }
            }
        },
        html! { @if stream.settings.is_some() { (stream.consumers.len()) } @else { (MISSING_VALUE) } },
        match notable_consumer_lag(stream, problems) {
            Some((consumer, lag)) => html! { (format_number(lag)) @if lag > 0 { small { (consumer) } } },
            None => html! { (MISSING_VALUE) },
        },
        html! {
            @if let Some(contents) = stream.contents { (format_number(contents.messages)) } @else { (MISSING_VALUE) }
            @if let Some(failed @ 1..) = stream.failed_jobs { small { "at least " (format_number(failed)) " failed" } }
        },
        html! { @if let Some(contents) = stream.contents { (format_bytes(contents.bytes)) } @else { (MISSING_VALUE) } },
    ]
}

/// Returns the consumer that has a problem, or else the one that is furthest behind, with its backlog.
fn notable_consumer_lag<'a>(
    stream: &'a InventoryStream,
    problems: &[StreamProblem],
) -> Option<(&'a str, u64)> {
    for consumer in &stream.consumers {
        let name = format!("{} > {}", stream.name, consumer.name);
        if let Some(progress) = consumer.progress
            && problems.iter().any(|problem| problem.afflicts(&name))
        {
            return Some((&consumer.name, progress.backlog()));
        }
    }
    stream.largest_consumer_lag()
}

fn render_replica(replica: &InventoryReplica, leader: Option<&str>) -> Markup {
    let remark = replica.remark();
    let tone = match replica.state {
        ReplicaState::Stopped | ReplicaState::Unreachable => StatusTone::Fail,
        ReplicaState::Current if remark.is_none() => StatusTone::Pass,
        ReplicaState::Current | ReplicaState::Behind | ReplicaState::Leaderless => StatusTone::Warn,
    };
    html! {
        li .(tone.class()) {
            (tone.render_icon()) (replica.node_id)
            @if leader == Some(replica.node_id.as_str()) { " " b { "leader" } }
            @if let Some(remark) = remark { " " b { (remark) } }
        }
    }
}

fn render_clients(list: &ClientListOutput, context: SectionContext<'_>) -> SectionContents {
    let SectionContext { page_data, now, messages } = context;
    let login_command =
        page_data.document.as_ref().and_then(|document| required_login_command(&document.spec));
    let command = login_command.as_deref().unwrap_or("morpheus connect FOREST");

    let rows = list.clients.iter().map(|client| client_cells(client, page_data, now));
    let body = html! {
        (render_long_table("more-clients", &CLIENT_COLUMNS, rows))
        @if list.total > list.clients.len() {
            (messages.render_notice(StatusTone::Info, &format!("The nodes list only {} of them.", list.clients.len())))
        } @else if list.clients.is_empty() {
            p .empty { (messages.render(&format!("No client is connected. To connect one, run `{command}`"))) }
        }
    };
    SectionContents { summary: pluralize(list.total, "connection"), body }
}

fn client_cells(client: &ConnectedClient, page_data: &PageData, now: Timestamp) -> [Markup; 7] {
    let user = client.user.as_ref().map(|user| page_data.user_names.get(user).unwrap_or(user));
    [
        html! { @if client.name.is_empty() { span .muted { "unnamed" } } @else { (client.name) } small { (client.library) } },
        html! { @if let Some(user) = user { (user) } @else { span .muted { "no login" } } small { (client.ip) } },
        html! { (client.node_id) small { (client.protocol) } },
        render_age(client.connected_at, now),
        html! { (format_number(client.subscriptions)) },
        html! { (format_number(client.published_messages)) },
        html! { (format_number(client.received_messages)) },
    ]
}

fn render_backups(backups: &RecentBackups, context: SectionContext<'_>) -> SectionContents {
    let SectionContext { page_data, now, messages } = context;
    let forest = &page_data.forest;
    let reports: Vec<_> = reports(&page_data.probes).collect();
    let schedule = reports.iter().find_map(|report| report.backup.as_ref());
    let create = match &page_data.document {
        Some(document) => crate::commands::backup::create_command(document),
        None => format!("morpheus backup create {forest}"),
    };

    let body = html! {
        (render_table(&BACKUP_COLUMNS, backups.readable.iter().map(|backup| backup_cells(backup, now))))
        @for (id, error) in &backups.unreadable { (messages.render_notice(StatusTone::Warn, &format!("Backup {id} is not usable: {error}"))) }
        @if backups.total == 0 {
            p .empty { (messages.render(&format!("The forest has no backup. To create one, run `{create}`"))) }
        } @else if backups.total > backups.readable.len() + backups.unreadable.len() {
            (messages.render_notice(StatusTone::Info, &format!("To list the older ones, run `morpheus backup list {forest}`")))
        }
    };
    let count = pluralize(backups.total, "backup");
    let summary = match schedule {
        Some(schedule) => format!("{count}, scheduled every {}", format_duration(schedule.interval_seconds)),
        None if reports.is_empty() => count,
        None => format!("{count}, no schedule"),
    };
    SectionContents { summary, body }
}

fn backup_cells(backup: &BackupSummary, now: Timestamp) -> [Markup; 6] {
    let omitted: Vec<_> =
        backup.failed.iter().chain(&backup.skipped).map(|stream| stream.name.as_str()).collect();
    let contents = if !omitted.is_empty() {
        html! { (StatusTone::Warn.render_badge("incomplete")) small { "without " (format_name_list(&omitted)) } }
    } else if backup.is_good() {
        StatusTone::Pass.render_badge(backup.scope())
    } else {
        StatusTone::Info.render_badge(backup.scope())
    };
    [
        html! { (backup.id.to_string()) small { (backup.kind()) } },
        contents,
        render_age(backup.started_at, now),
        html! { (backup.streams) },
        html! { (format_number(backup.messages)) },
        html! { (format_bytes(backup.stored_bytes)) },
    ]
}
