//! Executes [`super::plan`] in rounds: lists the resources, runs all planned steps concurrently, waits for their
//! actions, and repeats.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::secret::Secret;
use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, join_all, ready};
use tokio::time::Instant;

use super::accounts;
use super::api::wire::{Action, FirewallRef, NewPublicNet, NewServer, Server};
use super::api::{ApiError, Code, Hetzner};
use super::fell::{discard, drop_keys, fell};
use super::labels::Mark;
use super::offers::Offer;
use super::plan::{self, Learnt, Step, Wish};
use super::record::Standing;
use super::seen::Seen;
use crate::failure::Failure;
use crate::ui::counted;
use crate::ui::progress::Progress;

/// Poll interval while waiting for a server to be deleted.
const PAUSE: Duration = Duration::from_secs(1);

/// Per-node inputs for a new server.
pub struct Told {
    /// User data for cloud-init.
    pub user_data: Secret,
    /// ID of the node's own Storage Box account, if it has one.
    pub account: Option<u64>,
}

/// Source of the user data for new servers. It is called immediately before each attempt to create a server.
pub trait Instruct {
    fn instruct<'a>(&'a self, node: &'a NodeId) -> LocalBoxFuture<'a, Result<Told, Failure>>;
}

impl<F: Fn(&NodeId) -> Secret> Instruct for F {
    fn instruct<'a>(&'a self, node: &'a NodeId) -> LocalBoxFuture<'a, Result<Told, Failure>> {
        ready(Ok(Told { user_data: self(node), account: None })).boxed_local()
    }
}

/// An operation that creates the servers for a set of nodes.
pub struct Raising<'a> {
    pub api: &'a Hetzner,
    /// The desired resources.
    pub wish: &'a Wish,
    /// Candidate server types and locations, best first.
    pub offers: &'a [Offer],
    /// Source of each server's user data.
    pub instructions: &'a dyn Instruct,
    /// Whether servers get an IPv4 address in addition to IPv6.
    pub ipv4: bool,
    /// Reads from the registry whether the nodes are still wanted.
    pub standing: &'a dyn Fn() -> Result<Standing, Failure>,
}

impl Raising<'_> {
    /// Creates the missing resources and returns the nodes' servers, in node order.
    ///
    /// The API cannot distinguish a resource that another command deleted from one that never existed, but the registry
    /// record can. The record is therefore read before each round and once more at the end. A teardown that updates the
    /// record after that sees every created resource.
    ///
    /// # Errors
    /// Returns a [`Failure`] if creation fails. The resources created so far remain, and the next command resumes from
    /// there. If the nodes are no longer wanted, their resources are deleted.
    pub async fn run(&self, limit: Duration, progress: &mut Progress) -> Result<Vec<Server>, Failure> {
        let made = self.make(limit, progress).await;
        match (self.standing)() {
            Ok(Standing::Wanted) => made,
            Ok(standing) => Err(self.take_back(&standing, limit).await),
            Err(unread) => made.and(Err(unread)),
        }
    }

    async fn make(&self, limit: Duration, progress: &mut Progress) -> Result<Vec<Server>, Failure> {
        let (mut learnt, until) = (Learnt::default(), Instant::now() + limit);
        loop {
            let seen = Seen::look(self.api, &self.wish.mark).await?;
            let steps = plan::steps(self.wish, self.offers.len(), &seen, &learnt)?;
            if steps.is_empty() {
                let of = |node: &NodeId| seen.servers.iter().find(|server| server.name == node.as_str());
                return Ok(self.wish.nodes.iter().filter_map(of).cloned().collect());
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(late(&self.wish.mark, limit));
            }
            let standing = (self.standing)()?;
            if standing != Standing::Wanted {
                return Err(unwanted(&self.wish.mark, &standing));
            }
            for step in &steps {
                self.say(step, progress);
            }
            let told = self.tell(&steps).await?;
            self.round(&steps, &told, &mut learnt, left).await?;
        }
    }

    /// Builds the user data for the servers that these steps create.
    async fn tell(&self, steps: &[Step]) -> Result<BTreeMap<NodeId, Told>, Failure> {
        let nodes = steps.iter().filter_map(|step| match step {
            Step::Server { node, .. } => Some(node),
            _ => None,
        });
        let mut told = BTreeMap::new();
        // This is sequential because a Storage Box creates one account at a time.
        for node in nodes {
            told.insert(node.clone(), self.instructions.instruct(node).await?);
        }
        Ok(told)
    }

    /// Deletes the resources that are no longer wanted, and returns the error to report.
    async fn take_back(&self, standing: &Standing, limit: Duration) -> Failure {
        let mark = &self.wish.mark;
        let failure = unwanted(mark, standing);
        let deleted = match standing {
            Standing::Wanted => Ok(()),
            Standing::Gone => self.take_all_back(limit).await,
            Standing::Without(nodes) => self.take_servers_back(nodes, limit).await.map_err(Failure::from),
        };
        let Err(err) = deleted else { return failure };
        let message = format!(
            "{}; failed to delete the resources created for it: {}; delete the resources labelled \
             instance={} in the Hetzner console",
            failure.message, err.message, mark.planting
        );
        Failure::new(failure.reason, message)
    }

    async fn take_all_back(&self, limit: Duration) -> Result<(), Failure> {
        fell(self.api, &self.wish.mark, limit).await?;
        Ok(drop_keys(self.api).await?)
    }

    async fn take_servers_back(&self, nodes: &[NodeId], limit: Duration) -> Result<(), ApiError> {
        let seen = Seen::look(self.api, &self.wish.mark).await?.of(&self.wish.mark);
        let is_out = |server: &&Server| nodes.iter().any(|node| node.as_str() == server.name);
        let servers: Vec<u64> = seen.servers.iter().filter(is_out).map(|server| server.id).collect();
        discard(self.api, &servers, limit).await
    }

    /// Runs the steps concurrently and waits for their actions. Recoverable failures are recorded for the next plan.
    /// The first unrecoverable failure is returned after all steps have finished.
    async fn round(
        &self,
        steps: &[Step],
        told: &BTreeMap<NodeId, Told>,
        learnt: &mut Learnt,
        left: Duration,
    ) -> Result<(), ApiError> {
        let results = join_all(steps.iter().map(|step| self.step(step, told))).await;
        let (mut actions, mut failure) = (Vec::new(), None);
        for (step, result) in steps.iter().zip(results) {
            match result {
                Ok(begun) => actions.extend(begun.actions.into_iter().map(|action| (action, begun.server))),
                Err(err) if learnt.note(self.wish, step, &err) => {}
                Err(err) => failure = failure.or(Some(err)),
            }
        }
        let ended = self.api.ended(actions.iter().map(|(action, _)| action.clone()), left).await?;
        for (action, server) in actions {
            let Some(err) = ended.get(&action.id).and_then(Action::failure) else { continue };
            match server {
                Some((server, offer)) => {
                    learnt.failed.insert(server);
                    if err.is(&Code::Unavailable) {
                        learnt.sold_out.insert(offer);
                    } else if learnt.failed.len() > self.wish.nodes.len() {
                        failure = failure.or(Some(err));
                    }
                }
                None => failure = failure.or(Some(err)),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    async fn step(&self, step: &Step, told: &BTreeMap<NodeId, Told>) -> Result<Begun, ApiError> {
        let mark = &self.wish.mark;
        let actions = match step {
            Step::Key => {
                if let Some(key) = &self.wish.key {
                    let ours = [super::labels::MANAGED].map(|(k, v)| (k.to_owned(), v.to_owned()));
                    self.api.create_ssh_key(&key.name, &key.text, &ours.into()).await?;
                }
                Vec::new()
            }
            Step::Firewall => {
                let before = mark.firewall_selector();
                self.api.create_firewall(&mark.firewall(), &mark.labels(), &self.wish.rules, &before).await?;
                Vec::new()
            }
            Step::Rules(firewall) => self.api.set_rules(*firewall, &self.wish.rules).await?,
            Step::Group(name) => {
                self.api.create_placement_group(name, &mark.labels()).await?;
                Vec::new()
            }
            Step::Server { node, offer, .. } => {
                let created = self.api.create_server(&self.server(step, node, *offer, &told[node])).await?;
                let server = Some((created.server.id, *offer));
                return Ok(Begun { actions: created.actions().cloned().collect(), server });
            }
            Step::PowerOn(server) => vec![self.api.power_on(*server).await?],
            Step::Discard(server) => self.api.delete_server(*server).await?.into_iter().collect(),
            Step::Wait => {
                tokio::time::sleep(PAUSE).await;
                Vec::new()
            }
        };
        Ok(Begun { actions, server: None })
    }

    fn server(&self, step: &Step, node: &NodeId, offer: usize, told: &Told) -> NewServer {
        let mut labels = self.wish.mark.node_labels(node);
        labels.extend(told.account.map(|account| (accounts::LABEL.to_owned(), account.to_string())));
        let (firewalls, group, keys) = match step {
            Step::Server { firewall, group, key, .. } => {
                (vec![FirewallRef { firewall: *firewall }], Some(*group), key.iter().copied().collect())
            }
            _ => (Vec::new(), None, Vec::new()),
        };
        let offer = &self.offers[offer];
        NewServer {
            name: node.to_string(),
            server_type: offer.server_type.clone(),
            location: offer.location.clone(),
            image: offer.image,
            ssh_keys: keys,
            user_data: told.user_data.clone(),
            labels,
            firewalls,
            placement_group: group,
            public_net: NewPublicNet { enable_ipv4: self.ipv4, enable_ipv6: true },
            start_after_create: true,
        }
    }

    fn say(&self, step: &Step, progress: &mut Progress) {
        if let Step::Server { node, offer, .. } = step {
            let Offer { server_type, location, .. } = &self.offers[*offer];
            progress.at(node.as_str(), &format!("creating a {server_type} server in {location}"));
        }
    }
}

/// The actions that a step started, and the ID and offer index of the server that it created, if any.
struct Begun {
    actions: Vec<Action>,
    server: Option<(u64, usize)>,
}

fn unwanted(mark: &Mark, standing: &Standing) -> Failure {
    let (forest, reason) = (&mark.forest, Reason::TornDown);
    let what = match standing {
        Standing::Without(nodes) => {
            let names: Vec<&str> = nodes.iter().map(NodeId::as_str).collect();
            format!("another command removed {} from forest {forest}", names.join(", "))
        }
        _ => format!("another command tore down forest {forest}"),
    };
    let message =
        format!("{what} while servers were being created; {}", reason.remedy());
    Failure::new(reason, message)
}

pub(super) fn late(mark: &Mark, limit: Duration) -> Failure {
    let seconds = counted(usize::try_from(limit.as_secs()).unwrap_or(usize::MAX), "second");
    let message =
        format!("Hetzner operations for forest {} timed out after {seconds}; {}", mark.forest, Reason::HetznerSlow.remedy());
    Failure::new(Reason::HetznerSlow, message)
}
