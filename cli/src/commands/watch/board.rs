//! The state of the dashboard. It is updated by probe results, events and key presses, and does no I/O.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Instant;

use crossterm::event::KeyCode;
use forest_core::health::{CheckName, HealthReport, Status};
use forest_core::id::NodeId;

use super::Nodes;
use super::feed::{self, Heard, News};
use crate::commands::events::merged;
use crate::forest::probe::{Event, Look};
use crate::forest::report::Absent;

/// Number of samples kept per node, at one sample per second.
const PAST: usize = 300;
/// Number of log lines kept.
const LINES: usize = 1000;

/// The measurements of one probe. A field is `None` if the node did not report it.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Sample {
    /// CPU load, in percent of one core.
    pub(super) cpu: Option<f64>,
    /// Memory use, in MB.
    pub(super) memory: Option<f64>,
    /// Messages received by the server per second.
    pub(super) messages: Option<f64>,
    /// Round-trip time from the agent to its NATS server, in milliseconds.
    pub(super) round_trip: Option<f64>,
}

#[derive(Debug)]
pub(super) struct Watched {
    pub(super) look: Look,
    /// Recent samples, oldest first.
    pub(super) past: VecDeque<Sample>,
    /// The time and value of the last reading of the server's message counter.
    counted: Option<(Instant, u64)>,
}

/// The sort order of the node table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Sort {
    #[default]
    Node,
    Health,
    Cpu,
    Memory,
    Messages,
    Clients,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Page {
    /// The table of all nodes, and the recent events.
    #[default]
    Forest,
    /// The checks and load charts of one node.
    Node,
    /// The log of one node.
    Log,
}

/// An action that a key press requests from the caller.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Order {
    End,
    /// Start following the log of this node.
    Follow(NodeId),
    Unfollow,
}

#[derive(Debug, Default)]
pub(super) struct Board {
    pub(super) forest: String,
    pub(super) sort: Sort,
    pub(super) page: Page,
    pub(super) log: VecDeque<String>,
    /// Nodes without a known address.
    pub(super) absent: Vec<Absent>,
    nodes: Vec<Watched>,
    heard: Heard,
    /// The selected node.
    chosen: Option<NodeId>,
}

impl Board {
    pub(super) fn new(forest: &str, absent: Vec<Absent>) -> Self {
        Self { forest: forest.to_owned(), absent, ..Self::default() }
    }

    pub(super) fn hear(&mut self, news: News) {
        match news {
            News::Looks(looks) => self.see(looks, Instant::now()),
            News::Before(node, events) => _ = self.heard.new_ones(&node, events),
            News::Change(node, event) => _ = self.heard.new_ones(&node, vec![event]),
        }
    }

    fn see(&mut self, looks: Vec<Look>, now: Instant) {
        for look in looks {
            let known = self.nodes.iter_mut().find(|node| node.look.target.node == look.target.node);
            match known {
                Some(node) => node.see(look, now),
                None => {
                    let mut node = Watched { look: look.clone(), past: VecDeque::new(), counted: None };
                    node.see(look, now);
                    self.nodes.push(node);
                }
            }
        }
    }

    /// Removes the nodes that are not in the given set.
    pub(super) fn keep(&mut self, nodes: &Nodes) {
        self.nodes.retain(|node| nodes.targets.iter().any(|target| target.node == node.look.target.node));
        self.absent.clone_from(&nodes.absent);
    }

    /// Returns whether the nodes report a different set of peers than the one being watched.
    pub(super) fn has_others(&self) -> bool {
        feed::has_others(self.nodes.iter().map(|node| &node.look), &self.absent)
    }

    /// Appends a line to the followed log. Late lines from a previously selected node are dropped.
    pub(super) fn write(&mut self, node: &NodeId, line: String) {
        if self.page != Page::Log || self.chosen.as_ref() != Some(node) {
            return;
        }
        self.log.push_back(line);
        while self.log.len() > LINES {
            self.log.pop_front();
        }
    }

    /// Returns all nodes in the selected sort order.
    pub(super) fn nodes(&self) -> Vec<&Watched> {
        let mut nodes: Vec<_> = self.nodes.iter().collect();
        // Nodes without a measurement sort last.
        let most = |of: fn(&Sample) -> Option<f64>| {
            let value = move |node: &&Watched| of(&node.last()).unwrap_or(-1.0);
            move |a: &&Watched, b: &&Watched| value(b).total_cmp(&value(a))
        };
        match self.sort {
            Sort::Node => {}
            Sort::Health => {
                nodes.sort_by_key(|node| Reverse(node.report().map_or(Status::Fail, |report| report.status)));
            }
            Sort::Cpu => nodes.sort_by(most(|sample| sample.cpu)),
            Sort::Memory => nodes.sort_by(most(|sample| sample.memory)),
            Sort::Messages => nodes.sort_by(most(|sample| sample.messages)),
            Sort::Clients => nodes.sort_by_key(|node| Reverse(node.look.load().connections)),
        }
        nodes
    }

    /// Returns the index of the selected node in [`Self::nodes`].
    pub(super) fn chosen(&self) -> usize {
        let is_chosen = |node: &&Watched| Some(&node.look.target.node) == self.chosen.as_ref();
        self.nodes().iter().position(is_chosen).unwrap_or_default()
    }

    /// Returns the latest `limit` events of all nodes, newest first.
    pub(super) fn events(&self, most: usize) -> Vec<(&str, Event)> {
        let last = self.heard.last(most).map(|(node, event)| (node, event.clone())).collect();
        let mut last = merged(last, None);
        last.reverse();
        last.truncate(most);
        last
    }

    pub(super) fn press(&mut self, key: KeyCode) -> Option<Order> {
        match key {
            KeyCode::Char('q') => return Some(Order::End),
            KeyCode::Down | KeyCode::Char('j') => return self.go(1),
            KeyCode::Up | KeyCode::Char('k') => return self.go(-1),
            KeyCode::Char('s') => self.sort = self.sort.next(),
            KeyCode::Enter | KeyCode::Right if self.page == Page::Forest => {
                self.choose()?;
                self.page = Page::Node;
            }
            KeyCode::Char('l') => return self.follow(),
            KeyCode::Esc | KeyCode::Left | KeyCode::Backspace => {
                let was = std::mem::take(&mut self.page);
                return (was == Page::Log).then_some(Order::Unfollow);
            }
            _ => {}
        }
        None
    }

    fn go(&mut self, by: isize) -> Option<Order> {
        let last = self.nodes.len().checked_sub(1)?;
        let next = self.chosen().saturating_add_signed(by).min(last);
        let node = self.nodes().get(next)?.look.target.node.clone();
        if self.chosen.replace(node.clone()) == Some(node) || self.page != Page::Log {
            return None;
        }
        self.follow()
    }

    /// Pins the selection to the highlighted node, so that it follows that node when the order changes.
    fn choose(&mut self) -> Option<NodeId> {
        let node = self.nodes().get(self.chosen())?.look.target.node.clone();
        self.chosen = Some(node.clone());
        Some(node)
    }

    fn follow(&mut self) -> Option<Order> {
        let node = self.choose()?;
        self.page = Page::Log;
        self.log.clear();
        Some(Order::Follow(node))
    }
}

impl Sort {
    /// Returns the header of the column that the table is sorted by.
    pub(super) fn column(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Health => "health",
            Self::Cpu => "cpu %",
            Self::Memory => "MB",
            Self::Messages => "msg/s",
            Self::Clients => "clients",
        }
    }

    fn next(self) -> Self {
        match self {
            Self::Node => Self::Health,
            Self::Health => Self::Cpu,
            Self::Cpu => Self::Memory,
            Self::Memory => Self::Messages,
            Self::Messages => Self::Clients,
            Self::Clients => Self::Node,
        }
    }
}

impl Watched {
    pub(super) fn report(&self) -> Option<&HealthReport> {
        self.look.health.as_ref().ok().map(|health| &health.report)
    }

    pub(super) fn last(&self) -> Sample {
        self.past.back().copied().unwrap_or_default()
    }

    fn see(&mut self, look: Look, now: Instant) {
        let load = look.load();
        let counted = look.varz.as_ref().ok().map(|varz| (now, varz.in_msgs));
        let rate = |((then, before), (now, count)): ((Instant, u64), (Instant, u64))| {
            let seconds = now.duration_since(then).as_secs_f64();
            // A server restart resets the counter, so a decrease yields no rate.
            Some(f64::from(u32::try_from(count.checked_sub(before)?).ok()?) / seconds.max(0.001))
        };
        let round_trip = look
            .health
            .as_ref()
            .ok()
            .and_then(|health| health.report.checks[CheckName::NatsServer].observed_value.as_f64());
        let sample = Sample {
            cpu: load.cpu_percent,
            memory: load.mem_mb,
            messages: self.counted.zip(counted).and_then(rate),
            round_trip,
        };
        self.past.push_back(sample);
        while self.past.len() > PAST {
            self.past.pop_front();
        }
        (self.look, self.counted) = (look, counted);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use super::*;
    use crate::forest::probe::{Target, Varz};

    fn look(n: u64, cpu: Option<f64>, in_msgs: u64) -> Look {
        let node: NodeId = format!("grove-node-{n}").parse().unwrap();
        let ip = format!("127.0.0.{n}").parse().unwrap();
        let silent = "request to http://127.0.0.1:8223/health failed".to_owned();
        let varz = cpu.map(|cpu| Varz { cpu, in_msgs, connections: n, ..Varz::default() });
        Look { target: Target::at(node, ip), health: Err(silent.clone()), varz: varz.ok_or(silent) }
    }

    /// Returns a dashboard with two samples of three nodes, the third of which is down.
    pub(in crate::commands::watch) fn board() -> Board {
        let (mut board, now) = (Board::new("grove", Vec::new()), Instant::now());
        for (seconds, messages) in [(0, 100), (2, 300)] {
            let looks = vec![look(1, Some(3.0), messages), look(2, Some(40.0), 5), look(3, None, 0)];
            board.see(looks, now + Duration::from_secs(seconds));
        }
        let event =
            Event { time: "2026-11-22T20:16:55Z".to_owned(), step: "engine".to_owned(), ..Event::default() };
        board.hear(News::Change("grove-node-2".parse().unwrap(), event));
        board
    }

    #[test]
    fn message_rate_is_per_second_and_absent_for_an_unreachable_node() {
        let board = board();
        let last: Vec<_> = board.nodes().iter().map(|node| node.last().messages).collect();
        assert_eq!(last, [Some(100.0), Some(0.0), None]);
        assert_eq!(board.nodes()[2].past, [Sample::default(); 2]);
    }

    #[test]
    fn selection_follows_its_node_when_the_sort_order_changes() {
        let mut board = board();
        assert_eq!(board.chosen(), 0);
        assert_eq!(board.press(KeyCode::Down), None);
        assert_eq!(board.chosen(), 1);
        board.press(KeyCode::Char('s'));
        board.press(KeyCode::Char('s'));
        assert_eq!((board.sort, board.chosen()), (Sort::Cpu, 0));
        let (first, second): (NodeId, NodeId) =
            ("grove-node-1".parse().unwrap(), "grove-node-2".parse().unwrap());
        assert_eq!(board.press(KeyCode::Char('l')), Some(Order::Follow(second.clone())));
        board.write(&second, "a line".to_owned());
        board.write(&first, "too late".to_owned());
        assert_eq!(board.log, ["a line"]);
        assert_eq!(board.press(KeyCode::Down), Some(Order::Follow(first)), "the log follows the selection");
        assert!(board.log.is_empty());
        assert_eq!(board.press(KeyCode::Esc), Some(Order::Unfollow));
        assert_eq!((board.page, board.press(KeyCode::Esc)), (Page::Forest, None));
        assert_eq!(board.press(KeyCode::Char('q')), Some(Order::End));
    }

    #[test]
    fn nodes_that_have_left_are_removed() {
        let mut board = board();
        board.press(KeyCode::Down);
        let rest = board.nodes()[0].look.target.clone();
        board.keep(&Nodes { targets: vec![rest], absent: Vec::new() });
        assert_eq!((board.nodes().len(), board.chosen()), (1, 0));
        assert!(!board.has_others(), "no node reports other peers");
    }
}
