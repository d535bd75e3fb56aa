//! Connects the dashboard to its background work.
//!
//! The screen runs in its own task, so that it always responds to keys. Slow operations, such as reading a remote
//! registry, run outside that task.

use std::future::{Future, pending};
use std::pin::{Pin, pin};
use std::time::Duration;

use forest_core::id::NodeId;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::board::{Board, Order};
use super::feed::Feed;
use super::{Ground, Nodes, view};
use crate::failure::Failure;
use crate::forest::probe::Http;
use crate::ui::screen::{Keys, Screen};

/// Minimum interval between registry reads that look for added or removed nodes.
const LOCATING: Duration = Duration::from_secs(10);
/// Maximum number of log lines taken in per redraw.
const LINES: usize = 200;

/// A request from the screen task for background work.
enum Errand {
    Locate,
    Follow(NodeId),
    Unfollow,
}

/// A result of background work.
pub(super) enum Found {
    Nodes(Nodes),
    /// A log line of a node.
    Line(NodeId, String),
}

pub(super) async fn run(
    ground: &impl Ground,
    forest: &str,
    nodes: Nodes,
    terminal: (Screen, Keys),
    interrupted: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Failure> {
    let (ask, mut asked) = mpsc::unbounded_channel();
    let (tell, told) = mpsc::unbounded_channel();
    let http = ground.http().clone();
    let board = Board::new(forest, nodes.absent.clone());
    let picture = Picture { board, feed: Feed::of(&http, &nodes.targets), http, nodes, ask, told };
    let mut picture = tokio::spawn(picture.show(terminal, interrupted));
    // The future that forwards a node's log while the log page is open.
    let mut writing: Pin<Box<dyn Future<Output = Found> + '_>> = Box::pin(pending());
    loop {
        tokio::select! {
            ended = &mut picture => return ended.unwrap_or_else(|_| Err(Failure::broken())),
            Some(errand) = asked.recv() => match errand {
                Errand::Locate => {
                    if let Some(nodes) = ground.nodes().await {
                        // The screen task may have exited.
                        let _ = tell.send(Found::Nodes(nodes));
                    }
                }
                Errand::Follow(node) => {
                    let lines = ground.write(node.clone(), tell.clone());
                    writing = Box::pin(async move {
                        let end = lines.await.map_or_else(|failure| failure.message, |()| "end of log".to_owned());
                        Found::Line(node, end)
                    });
                }
                Errand::Unfollow => writing = Box::pin(pending()),
            },
            end = &mut writing => {
                let _ = tell.send(end);
                writing = Box::pin(pending());
            }
        }
    }
}

struct Picture {
    board: Board,
    feed: Feed,
    http: Http,
    nodes: Nodes,
    ask: mpsc::UnboundedSender<Errand>,
    told: mpsc::UnboundedReceiver<Found>,
}

impl Picture {
    /// Draws the dashboard and handles input until the operator quits.
    async fn show(
        mut self,
        (mut screen, mut keys): (Screen, Keys),
        interrupted: impl Future<Output = ()>,
    ) -> Result<(), Failure> {
        let (mut interrupted, mut located) = (pin!(interrupted), Instant::now());
        let mut found = Vec::new();
        loop {
            screen.draw(|frame| view::draw(&self.board, frame))?;
            tokio::select! {
                () = &mut interrupted => return Ok(()),
                key = keys.next() => match key.map(|key| self.board.press(key)) {
                    // `None` means that the terminal was closed.
                    None | Some(Some(Order::End)) => return Ok(()),
                    Some(Some(Order::Follow(node))) => self.has_done(Errand::Follow(node)),
                    Some(Some(Order::Unfollow)) => self.has_done(Errand::Unfollow),
                    Some(None) => {}
                },
                Some(news) = self.feed.next() => self.board.hear(news),
                1.. = self.told.recv_many(&mut found, LINES) => {
                    found.drain(..).for_each(|found| self.take(found));
                }
            }
            if self.board.has_others() && located.elapsed() >= LOCATING {
                located = Instant::now();
                self.has_done(Errand::Locate);
            }
        }
    }

    fn has_done(&self, errand: Errand) {
        // The receiver outlives the screen task.
        let _ = self.ask.send(errand);
    }

    fn take(&mut self, found: Found) {
        match found {
            Found::Line(node, line) => self.board.write(&node, line),
            Found::Nodes(nodes) if nodes != self.nodes => {
                self.board.keep(&nodes);
                self.feed = Feed::of(&self.http, &nodes.targets);
                self.nodes = nodes;
            }
            Found::Nodes(_) => {}
        }
    }
}
