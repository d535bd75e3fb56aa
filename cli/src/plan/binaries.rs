//! Plans an upgrade. It compares digests, so it is the same for every provider and for a rollback.

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_core::health::NimsforestRole;

use crate::error::CliError;
use crate::observe::state::is_engine_running;
use crate::plan::summary::ChangeAction;
use crate::plan::{
    BinaryRoles, BinaryUpgrade, NodeChange, Operation, Planner, RollingChange, Target, journal,
};
use crate::record::artifacts::ShareArtifactRef;
use crate::record::deployment::{self, SignedBinaries};

impl Target {
    /// Makes the nodes run `binaries` in the given `roles`. `version` is that of a new engine or nats-server, if it
    /// is known.
    pub(crate) fn set_binaries(
        &mut self,
        binaries: &SignedBinaries,
        roles: BinaryRoles,
        version: Option<NatsVersion>,
        allow_downgrade: bool,
    ) -> Result<(), CliError> {
        let document = &mut self.document;
        let previous_version = document.spec.engine.version;
        let mut upgrade = BinaryUpgrade {
            roles,
            previous: deployment::section(document)?,
            previous_version,
            allow_downgrade,
            standby_version: None,
        };

        for record in document.unfinished_operations().filter(|record| document.vouches_for(record)) {
            for operation in journal::remaining(record)? {
                // The binaries of an interrupted upgrade have not proved to work, so a rollback goes further back.
                if let Operation::Roll(RollingChange { change: NodeChange::Binaries(earlier), .. }) =
                    operation
                {
                    let roles = BinaryRoles {
                        agent: roles.agent || earlier.roles.agent,
                        engine: roles.engine || earlier.roles.engine,
                        standby: roles.standby || earlier.roles.standby,
                    };
                    upgrade = BinaryUpgrade { roles, allow_downgrade, ..*earlier };
                }
            }
        }

        deployment::set(document, binaries);
        if roles.standby {
            upgrade.standby_version = version;
        } else if roles.engine {
            document.spec.engine.version = version;
        }
        self.upgrade = Some(upgrade);
        Ok(())
    }

    /// Like [`Self::set_binaries`], for the nats-server beside NimsForest. It joins an upgrade that the target has already.
    pub(crate) fn add_auxiliary_server(
        &mut self,
        binaries: &SignedBinaries,
        version: Option<NatsVersion>,
    ) -> Result<(), CliError> {
        let Some(upgrade) = &mut self.upgrade else {
            return self.set_binaries(
                binaries,
                BinaryRoles { standby: true, ..BinaryRoles::default() },
                version,
                false,
            );
        };
        (upgrade.roles.standby, upgrade.standby_version) = (true, version);
        deployment::set(&mut self.document, binaries);
        Ok(())
    }
}

impl Planner<'_> {
    pub(super) fn roll_binaries(&mut self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        let Some(upgrade) = &target.upgrade else { return Ok(()) };
        let signed: SignedBinaries = deployment::section(&observed.document)?;
        let wanted: SignedBinaries = deployment::section(&target.document)?;
        let wanted = wanted.ok_or_else(|| {
            let message = "the forest has no signed binaries";
            let next = "name both with `morpheus upgrade FOREST --agent-binary FILE --engine-binary FILE`";
            CliError::new(Reason::BinaryMissing, message).with_next(next)
        })?;

        let version = target.document.spec.engine.version;
        let is_new_agent = signed.as_ref().is_none_or(|signed| signed.agent != wanted.agent);
        let is_new_engine = signed.as_ref().is_none_or(|signed| signed.engine != wanted.engine);
        let is_new_standby = signed.as_ref().is_some_and(|signed| signed.witness != wanted.witness);
        let is_new = is_new_agent || is_new_engine || is_new_standby;

        // A cancelled upgrade is not inherited, but may have left a node at its gate too.
        let earlier = journal::resumable_rolls(&observed.document)
            .find(|roll| matches!(roll.change, NodeChange::Binaries(_)));
        let is_rollback = upgrade.previous.as_ref().is_some_and(|previous| previous.all().eq(wanted.all()))
            && (is_new || earlier.as_ref().is_some_and(|earlier| earlier.is_rollback));

        // A node that does not say what it runs is assumed to run what was signed, if it has had its turn.
        let is_waiting = |node: &NodeId| earlier.as_ref().is_some_and(|earlier| earlier.nodes.contains(node));
        let report = |node: &NodeId| observed.report(node);
        let differs = |running: &String, wanted: &ShareArtifactRef| *running != wanted.sha256.to_string();
        let needs_agent = |node: &NodeId| {
            let running = report(node).and_then(|report| report.binaries.agent.as_ref());
            upgrade.roles.agent
                && running.map_or(is_new_agent || is_waiting(node), |digest| differs(digest, &wanted.agent))
        };
        let needs_engine = |node: &NodeId| {
            let running = report(node).and_then(|report| report.binaries.engine.as_ref());
            // A dry run downloads no release, so it knows only the version.
            let running_version =
                report(node).and_then(|report| report.engine.version.as_ref()?.parse().ok());
            let has_other_version =
                running_version.is_some() && version.is_some() && running_version != version;
            let has_other_digest =
                running.map_or(is_new_engine || is_waiting(node), |digest| differs(digest, &wanted.engine));
            upgrade.roles.engine && (has_other_version || has_other_digest)
        };
        let wanted_standby = wanted.witness.as_ref().filter(|_| upgrade.roles.standby);
        let needs_standby = |node: &NodeId| {
            let running = report(node).and_then(|report| report.binaries.standby.as_ref());
            let has_none = report(node).is_some_and(|report| report.binaries.agent.is_some());
            wanted_standby.is_some_and(|wanted| {
                running
                    .map_or(is_new_standby || is_waiting(node) || has_none, |digest| differs(digest, wanted))
            })
        };
        let is_at_gate =
            |node: &NodeId| is_waiting(node) && report(node).is_some_and(|report| report.gate.is_some());

        let nodes = self.order_turns(
            |node| needs_agent(node) || needs_engine(node) || needs_standby(node) || is_at_gate(node),
            // A dead node must not keep the others from getting a witness or an ingress server.
            target.adds_auxiliary_server() && !upgrade.roles.agent && !upgrade.roles.engine,
        )?;
        let agents: Vec<NodeId> = nodes.iter().filter(|node| needs_agent(node)).cloned().collect();
        // An engine that is down reports the binary of its next start, and must be back before another one stops.
        let is_down = |node: &NodeId| upgrade.roles.engine && !report(node).is_some_and(is_engine_running);
        // NimsForest keeps running while its node gets another nats-server, unless the witness is there too.
        let has_witness = |node: &NodeId| report(node).is_some_and(|report| report.witness);
        let mut restarted = nodes.clone();
        restarted
            .retain(|node| needs_engine(node) || is_down(node) || (needs_standby(node) && has_witness(node)));

        let describe_digest =
            |binary: &ShareArtifactRef| format!("to the binary with SHA-256 {}", binary.sha256.hex_prefix(6));
        if is_new_agent || !agents.is_empty() {
            self.describe(ChangeAction::Change, "forest-agent", describe_digest(&wanted.agent));
        }

        // A new URL is signed even if it serves the same file. Otherwise a later `apply` would download it again.
        let is_new_url = signed.as_ref().is_some_and(|signed| signed.engine_url != wanted.engine_url);
        if is_new_engine
            || is_new_url
            || (upgrade.roles.engine && nodes.iter().any(|node| needs_engine(node) || is_down(node)))
        {
            let running: Vec<String> = observed.server_versions().iter().map(ToString::to_string).collect();
            let (key, detail) = match version.filter(|version| running != [version.to_string()]) {
                Some(version) => ("engine.version", format!("{} → {version}", running.join(", "))),
                None if let Some(url) = wanted.pinned_engine_url() => ("engine.binary", format!("to {url}")),
                None => ("engine.binary", describe_digest(&wanted.engine)),
            };
            self.describe(ChangeAction::Change, key, detail);
        }

        if let Some(standby) = wanted_standby
            && (is_new_standby || nodes.iter().any(needs_standby))
        {
            let detail = match upgrade.standby_version {
                Some(version) if !is_rollback => format!("to nats-server {version}"),
                _ => describe_digest(standby),
            };
            let effect = if target.adds_auxiliary_server() {
                ""
            } else {
                "; the clients of ingress servers reconnect"
            };
            self.describe(ChangeAction::Change, "engine.standby_binary", detail + effect);
        }

        self.describe_restarts("agents", &agents, "; their nats-servers keep running");
        let cause = if is_rollback { ", to run the previous binary" } else { ", to run the new binary" };
        self.describe_restarts("engines", &restarted, cause);

        // Only the new agent knows how it starts NimsForest, so the safety check must allow for this restart.
        let runs_nimsforest = |node: &NodeId| {
            report(node)
                .is_some_and(|report| matches!(report.role, NimsforestRole::Active | NimsforestRole::Standby))
        };
        let mut adopting = nodes.clone();
        adopting.retain(|node| {
            runs_nimsforest(node) && (needs_agent(node) || is_at_gate(node)) && !restarted.contains(node)
        });
        let condition = ", if the new agent would start it with another command or environment";
        self.describe_restarts("NimsForest", &adopting, condition);
        restarted.extend(adopting);

        if !nodes.is_empty() || earlier.is_some() {
            let change = NodeChange::Binaries(Box::new(upgrade.clone()));
            self.plan.operations.push(Operation::Roll(RollingChange {
                change,
                nodes,
                restarted,
                is_rollback,
            }));
        }
        Ok(())
    }
}
