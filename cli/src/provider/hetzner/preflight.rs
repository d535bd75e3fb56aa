//! Checks that new nodes can be created before any cost is incurred: token, server types, SSH key, binaries,
//! connectivity and names. The checks change nothing.

use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use jiff::Timestamp;

use super::accounts::Accounts;
use super::api::wire::Server;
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
use crate::elf::Architecture;
use crate::failure::Failure;
use crate::forest::probe::has_ipv6;
use crate::forest::server_download::ServerDownloader;
use crate::forest::shelf::{self, Programs};
use crate::plain;
use crate::ui::counted;

/// Results of the preflight checks.
pub struct Prepared {
    /// Candidate server types and locations, best first.
    pub offers: Vec<Offer>,
    /// Currency of their prices.
    pub currency: String,
    /// SSH key that may log in.
    pub key: PublicKey,
    /// Binaries for the new nodes. None of them is trusted on the basis of the registry alone.
    pub programs: Programs,
    /// Binaries that the existing nodes run, according to the registry.
    pub said: Option<Programs>,
    /// Sources of the binaries to upload, or `None` if all are already on the share.
    pub supplies: Option<Supplies>,
    /// Manager of the per-node Storage Box accounts, or `None` if the nodes use the configured account.
    pub accounts: Option<Accounts>,
    /// Notes for the operator.
    pub notes: Vec<String>,
}

impl Site {
    /// Checks that `count` nodes can be created. For an existing forest, takes into account the binaries that it
    /// already runs.
    ///
    /// # Errors
    /// Returns a [`Failure`] with the first problem found and its remedy.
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
                "this machine has no IPv6 connectivity, and the nodes are IPv6-only; {}",
                Reason::NoIpv6.remedy()
            );
            return Err(Failure::new(Reason::NoIpv6, message));
        }
        let Some(key) = key::find(&self.machine, &self.env)? else {
            let message =
                format!("no SSH public key found for the new servers; {}", Reason::SshNoKey.remedy());
            return Err(Failure::new(Reason::SshNoKey, message));
        };
        let said = plan.and_then(|plan| plan.programs.clone());
        if let Some(programs) = &said {
            offers.retain(|offer| is_of(offer, &programs.architecture));
            if offers.is_empty() {
                let message = format!(
                    "machine.hetzner.server_type: the nodes of this forest are {} machines; choose a type \
                     with that architecture",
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

    /// Returns the warning that all nodes will share the configured account.
    fn shared(&self) -> String {
        let username = &self.share.username;
        format!(
            "every node receives the password of {username} and can access everything that {username} can; \
             per-node subaccounts are unavailable because the Storage Box is not in the API token's project \
             or the registry is in its root directory"
        )
    }

    /// Returns the binaries for new nodes, and their sources unless they are already on the share. `existing` holds the
    /// binaries that the existing nodes run, according to the registry.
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
                "server type {} has an unsupported architecture: {}",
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
            // If a specified file is invalid, that error is more useful than one about a missing binary.
            (Err(_), Err(found)) if args.is_any() => Err(found),
            // A checksum mismatch must be reported. A download that merely failed must not hide an untrusted binary.
            (Err(_), Err(found)) if found.reason == Reason::DownloadSha256 => Err(found),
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

    /// Checks that no unrelated server in the project has the name of one of these nodes.
    ///
    /// # Errors
    /// Returns a [`Failure`] that names the conflicting server.
    pub async fn names_are_free(&self, mark: &Mark, nodes: &[NodeId]) -> Result<(), Failure> {
        let servers = self.api()?.servers("").await?;
        let ours = |server: &Server| mark.is_on(&server.labels);
        let taken = servers
            .iter()
            .find(|server| nodes.iter().any(|node| node.as_str() == server.name) && !ours(server));
        taken.map_or(Ok(()), |server| {
            let reason = Reason::HetznerNameTaken;
            let message = format!(
                "Hetzner Cloud: the project already has an unrelated server named {}; {}",
                server.name,
                reason.remedy()
            );
            Err(Failure::new(reason, message))
        })
    }
}

/// Returns whether the offer has this architecture, given as a target name such as `x86_64`.
fn is_of(offer: &Offer, architecture: &str) -> bool {
    Architecture::of_api(&offer.architecture).is_some_and(|of| of.name() == architecture)
}

/// Returns a note on how NimsForest behaves in a forest of `total_nodes` nodes, if there is more than one.
fn roles(kind: EngineKind, all: usize) -> Option<String> {
    (kind == EngineKind::Nimsforest && all > 1).then(|| {
        format!(
            "NimsForest runs on one of the {all} nodes at a time, and the others run a standby nats-server. \
             NimsForest supports neither passwords nor TLS on routes, so traffic between nodes is \
             unencrypted and protected only by the firewall"
        )
    })
}

fn connections(registry: &Registry, more: usize) -> Option<String> {
    let planned = shelf::connections(registry) + more;
    // The CLI needs one connection too.
    (planned + 1 > CONNECTIONS).then(|| {
        format!(
            "{} will each hold a connection to the share, but a Storage Box accepts only about \
             {CONNECTIONS} concurrent connections per account, including the CLI's; ask Hetzner for a \
             higher limit, or spread forests over several accounts",
            counted(planned, "node")
        )
    })
}
