//! Connects the dashboard to its background work.
//!
//! The screen runs in its own task, so that it always responds to keys. Slow operations, such as reading a remote
//! registry, run outside that task.

use std::future::{Future, pending};
use std::pin::{Pin, pin};
use std::time::Duration;

use forest_core::id::NodeId;
use forest_core::storage_box::login_retry_delay;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::feed::LiveDashboardFeed;
use super::state::{DashboardKeyPressAction, TerminalDashboardState};
use super::{DashboardDataSource, DashboardNodeList, view};
use crate::error::CliError;
use crate::transport::probe::NodeProbeHttpClient;
use crate::ui::screen::{FullScreenTerminal, KeyPressStream};
use crate::ui::suggestions::SuggestionContext;

/// Minimum interval between registry reads that look for added or removed nodes.
const MIN_LOCATE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of log lines that the dashboard takes in per redraw.
const MAX_LINES_PER_REDRAW: usize = 200;

/// A request from the dashboard's drawing task to locate nodes or follow a log in the background.
enum DashboardBackgroundRequest {
    LocateNodes,
    FollowLog(NodeId),
    StopFollowingLog,
}

/// A result of the dashboard's background work: the located nodes or a log line.
pub(super) enum DashboardBackgroundResult {
    Nodes(DashboardNodeList),
    /// A log line of a node.
    LogLine(NodeId, String),
}

pub(super) async fn run(
    source: &DashboardDataSource<'_>,
    forest: &str,
    suggestions: SuggestionContext,
    nodes: DashboardNodeList,
    terminal: (FullScreenTerminal, KeyPressStream),
    interrupted: impl Future<Output = ()> + Send + 'static,
) -> Result<(), CliError> {
    let (request_tx, mut request_rx) = mpsc::unbounded_channel();
    let (result_tx, result_rx) = mpsc::unbounded_channel();
    let http = source.http().clone();
    let mut dashboard = TerminalDashboardState::new(forest, nodes.absent.clone());
    dashboard.suggestions = suggestions;
    let screen_task = DashboardRenderTask {
        dashboard,
        feed: LiveDashboardFeed::spawn(&http, &nodes.targets, true),
        http,
        nodes,
        request_tx,
        result_rx,
    };
    let mut screen_task = tokio::spawn(screen_task.run(terminal, interrupted));
    // The future that forwards a node's log while the log page is open.
    let mut log_follower: Pin<Box<dyn Future<Output = DashboardBackgroundResult> + '_>> = Box::pin(pending());
    loop {
        tokio::select! {
            exit = &mut screen_task => return exit.unwrap_or_else(|_| Err(CliError::panicked())),
            Some(request) = request_rx.recv() => match request {
                DashboardBackgroundRequest::LocateNodes => {
                    if let Some(nodes) = source.nodes().await {
                        // The screen task may have exited.
                        let _ = result_tx.send(DashboardBackgroundResult::Nodes(nodes));
                    }
                }
                DashboardBackgroundRequest::FollowLog(node) => {
                    let lines = source.follow_logs(node.clone(), result_tx.clone());
                    log_follower = Box::pin(async move {
                        let last_line = lines.await.map_or_else(|error| error.message, |()| "end of log".to_owned());
                        DashboardBackgroundResult::LogLine(node, last_line)
                    });
                }
                DashboardBackgroundRequest::StopFollowingLog => log_follower = Box::pin(pending()),
            },
            last_line = &mut log_follower => {
                let _ = result_tx.send(last_line);
                log_follower = Box::pin(pending());
            }
        }
    }
}

struct DashboardRenderTask {
    dashboard: TerminalDashboardState,
    feed: LiveDashboardFeed,
    http: NodeProbeHttpClient,
    nodes: DashboardNodeList,
    request_tx: mpsc::UnboundedSender<DashboardBackgroundRequest>,
    result_rx: mpsc::UnboundedReceiver<DashboardBackgroundResult>,
}

impl DashboardRenderTask {
    /// Draws the dashboard and handles input until the operator quits.
    async fn run(
        mut self,
        (mut screen, mut keys): (FullScreenTerminal, KeyPressStream),
        interrupted: impl Future<Output = ()>,
    ) -> Result<(), CliError> {
        let mut interrupted = pin!(interrupted);
        let mut last_located = Instant::now();
        let mut unanswered_locates = 0;
        let mut results = Vec::new();
        loop {
            screen.draw(|frame| view::draw(&self.dashboard, frame))?;
            tokio::select! {
                () = &mut interrupted => return Ok(()),
                key = keys.next() => match key.map(|key| self.dashboard.handle_key(key)) {
                    // `None` means that the terminal was closed.
                    None | Some(Some(DashboardKeyPressAction::Quit)) => return Ok(()),
                    Some(Some(DashboardKeyPressAction::FollowLog(node))) => self.send_request(DashboardBackgroundRequest::FollowLog(node)),
                    Some(Some(DashboardKeyPressAction::StopFollowingLog)) => self.send_request(DashboardBackgroundRequest::StopFollowingLog),
                    Some(None) => {}
                },
                Some(update) = self.feed.next() => self.dashboard.apply_update(update),
                1.. = self.result_rx.recv_many(&mut results, MAX_LINES_PER_REDRAW) => {
                    if results.iter().any(|result| matches!(result, DashboardBackgroundResult::Nodes(_))) {
                        unanswered_locates = 0;
                    }
                    results.drain(..).for_each(|result| self.handle_result(result));
                }
            }
            // A read may fail because the share refuses the login, and repeating that quickly can cause a ban.
            let locate_interval = MIN_LOCATE_INTERVAL.max(login_retry_delay(unanswered_locates));
            if self.dashboard.has_membership_changed() && last_located.elapsed() >= locate_interval {
                unanswered_locates += 1;
                last_located = Instant::now();
                self.send_request(DashboardBackgroundRequest::LocateNodes);
            }
        }
    }

    fn send_request(&self, request: DashboardBackgroundRequest) {
        // The receiver outlives the screen task.
        let _ = self.request_tx.send(request);
    }

    fn handle_result(&mut self, result: DashboardBackgroundResult) {
        match result {
            DashboardBackgroundResult::LogLine(node, line) => self.dashboard.append_log_line(&node, line),
            DashboardBackgroundResult::Nodes(nodes) if nodes != self.nodes => {
                self.dashboard.retain_nodes(&nodes);
                self.feed = LiveDashboardFeed::spawn(&self.http, &nodes.targets, true);
                self.nodes = nodes;
            }
            DashboardBackgroundResult::Nodes(_) => {}
        }
    }
}
