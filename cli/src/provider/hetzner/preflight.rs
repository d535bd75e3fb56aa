//! Looking whether new nodes can be made, before anything costs money: token, machines, key, programs, the way to the
//! nodes, names. Nothing is changed.

use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use jiff::Timestamp;

use super::accounts::Accounts;
use super::api::wire::Server;
use super::elf::Architecture;
use super::handout::agreed;
use super::key;
use super::labels::Mark;
use super::offers::{Catalogue, Offer, offers};
use super::plan::PublicKey;
use super::programs::{BIN, Supplies, Wanted};
use super::record::Plan;
use super::site::{CONNECTIONS, Site};
use crate::args;
use crate::config::EngineKind;
use crate::failure::Failure;
use crate::forest::probe::has_ipv6;
use crate::forest::server_download::ServerDownloader;
use crate::forest::shelf::{self, Programs};
use crate::plain;
use crate::ui::counted;

/// What is known before anything is done.
pub struct Prepared {
    /// Which machines may be had, the best first.
    pub offers: Vec<Offer>,
    /// In which money their prices are.
    pub currency: String,
    /// Who may log in.
    pub key: PublicKey,
    /// What new nodes are given: nothing that the registry alone knows.
    pub programs: Programs,
    /// What the registry says that the others run.
    pub said: Option<Programs>,
    /// Where programs come from that are not on the share yet; `None`: they are all there.
    pub supplies: Option<Supplies>,
    /// The accounts by which they open the share; `None`: by the one that is configured.
    pub accounts: Option<Accounts>,
    /// What a person should know.
    pub notes: Vec<String>,
}

impl Site {
    /// Looks whether `count` nodes can be made; for a forest that is there, with what it runs already.
    ///
    /// # Errors
    /// [`Failure`] naming the first thing that would go wrong, and what to do.
    pub(super) async fn look_ahead(
        &self,
        registry: &Registry,
        plan: Option<&Plan>,
        count: usize,
        args: &args::Programs,
        downloader: ServerDownloader<'_>,
    ) -> Result<Prepared, Failure> {
        let catalogue = Catalogue::fetch(self.api()?, &self.machine.image).await?;
        let mut offers = offers(&self.machine, &catalogue, Timestamp::now())?;
        if !has_ipv6() && !self.machine.ipv4 {
            let message = format!(
                "this machine has no way into the IPv6 internet, and the nodes have nothing else: {}",
                Reason::NoIpv6.remedy()
            );
            return Err(Failure::new(Reason::NoIpv6, message));
        }
        let Some(key) = key::find(&self.machine, &self.env)? else {
            let message =
                format!("no public key for the new machines is to be found: {}", Reason::SshNoKey.remedy());
            return Err(Failure::new(Reason::SshNoKey, message));
        };
        let said = plan.and_then(|plan| plan.programs.clone());
        if let Some(programs) = &said {
            offers.retain(|offer| is_of(offer, &programs.architecture));
            if offers.is_empty() {
                let message = format!(
                    "machine.hetzner.server_type: the nodes of this forest are {} machines: name a type of those",
                    plain::line(&programs.architecture)
                );
                return Err(Failure::new(Reason::ConfigInvalid, message));
            }
        }
        let mark = plan.map(Plan::mark);
        let known = said.as_ref().zip(mark.as_ref());
        let (programs, supplies) = self.supplies(known, &offers[0], args, downloader).await?;
        let all = count + plan.map_or(0, |plan| plan.members.len());
        let accounts = self.accounts().await?;
        let shared = accounts.is_none().then(|| self.shared());
        let notes = connections(registry, count).into_iter().chain(roles(programs.engine_kind, all));
        let notes = notes.chain(shared).collect();
        let currency = catalogue.currency;
        Ok(Prepared { offers, currency, key, programs, said, supplies, accounts, notes })
    }

    /// What it means that no node gets an account of its own.
    fn shared(&self) -> String {
        let username = &self.share.username;
        format!(
            "each node is told the password of {username}, and can open all that {username} can: the token's project has no \
             such Storage Box, or the registry lies at its top"
        )
    }

    /// What new nodes are to run, and where it comes from unless it lies on the share already. `known`: what the
    /// registry says that the others run.
    async fn supplies(
        &self,
        known: Option<(&Programs, &Mark)>,
        offer: &Offer,
        args: &args::Programs,
        downloader: ServerDownloader<'_>,
    ) -> Result<(Programs, Option<Supplies>), Failure> {
        let known = known.map(|(said, mark)| (said, self.records.of(mark)));
        if let Some((said, given)) = &known
            && given.has_all(said)
            && self.shelf_has(said).await?
        {
            return Ok(((*said).clone(), None));
        }
        let architecture = Architecture::of_api(&offer.architecture).ok_or_else(|| {
            let message = format!(
                "{} is of an architecture that is not known here: {}",
                offer.server_type, offer.architecture
            );
            Failure::new(Reason::ConfigInvalid, message)
        })?;
        let wanted = Wanted { architecture, image: self.machine.image.clone() };
        let found = Supplies::find(args, &self.engine, wanted, &self.env, downloader).await;
        let Some((said, given)) = known else {
            let supplies = found?;
            return Ok((supplies.record(), Some(supplies)));
        };
        let here = found.as_ref().ok().map(Supplies::record);
        match (agreed(said, &given, here.as_ref(), args), found) {
            // What was named, and is no program, says more than that it is missing.
            (Err(_), Err(found)) if args.is_any() => Err(found),
            // The download might have provided the missing binary, so its failure is the cause.
            (Err(_), Err(found))
                if matches!(found.reason, Reason::DownloadFailed | Reason::DownloadSha256) =>
            {
                Err(found)
            }
            (Err(unknown), _) => Err(unknown),
            (Ok(programs), found) => Ok((programs, Some(found?))),
        }
    }

    async fn shelf_has(&self, programs: &Programs) -> Result<bool, Failure> {
        for program in programs.all() {
            if self.shelf.size(&format!("{BIN}/{}", program.file)).await?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Nothing in the project has a name that is to be given.
    ///
    /// # Errors
    /// [`Failure`] naming what is in the way.
    pub async fn names_are_free(&self, mark: &Mark, nodes: &[NodeId]) -> Result<(), Failure> {
        let servers = self.api()?.servers("").await?;
        let ours = |server: &Server| mark.is_on(&server.labels);
        let taken = servers
            .iter()
            .find(|server| nodes.iter().any(|node| node.as_str() == server.name) && !ours(server));
        taken.map_or(Ok(()), |server| {
            let reason = Reason::HetznerNameTaken;
            let message = format!(
                "Hetzner Cloud: the project has another server named {}; {}",
                server.name,
                reason.remedy()
            );
            Err(Failure::new(reason, message))
        })
    }
}

/// Is the offer's machine of this architecture, in the words of compilers?
fn is_of(offer: &Offer, architecture: &str) -> bool {
    Architecture::of_api(&offer.architecture).is_some_and(|of| of.name() == architecture)
}

/// What a forest of `all` nodes means to NimsForest.
fn roles(kind: EngineKind, all: usize) -> Option<String> {
    (kind == EngineKind::Nimsforest && all > 1).then(|| {
        format!(
            "NimsForest runs on one of the {all} nodes at a time; the others run a nats-server beside it and stand by. It \
             knows neither passwords nor TLS between nodes: what they tell each other goes in clear, and the firewall alone \
             keeps others out"
        )
    })
}

fn connections(registry: &Registry, more: usize) -> Option<String> {
    let planned = shelf::connections(registry) + more;
    // One is the laptop's own.
    (planned + 1 > CONNECTIONS).then(|| {
        format!(
            "{} will hold a connection to the share each; a StorageBox is known to take about {CONNECTIONS} of an \
             account at the same moment, the laptop's among them: ask for more, or spread forests over accounts",
            counted(planned, "node")
        )
    })
}
