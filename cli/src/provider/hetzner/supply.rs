//! Uploads binaries and the engines' launch options to the share. Nodes are directed only to files that this CLI host
//! uploaded or specified itself.

use std::path::Path;

use forest_core::program::Download;
use forest_core::reason::Reason;
use forest_core::size;
use jiff::Timestamp;

use super::handout::{Given, Part};
use super::preflight::Prepared;
use super::programs::{BIN, Supplies, Wanted};
use super::record::Plan;
use super::site::Site;
use super::told::mounted;
use crate::elf::Architecture;
use crate::failure::Failure;
use crate::forest::gifts::{Brought, Gifts};
use crate::forest::provider::Files;
use crate::forest::record;
use crate::forest::shelf::{Programs, Shelved};
use crate::plain;
use crate::ui::progress::Progress;

/// The binaries of an upgrade.
pub(crate) struct Newer {
    /// All binaries that the nodes will run, including the new files.
    pub(super) supplies: Supplies,
    /// The binaries that nodes are asked to upgrade to. These are only the ones that the operator specified on this CLI
    /// host, now or in the upgrade being resumed. The registry alone cannot cause an upgrade.
    pub(super) orders: Vec<(Part, Shelved)>,
}

impl Newer {
    /// Returns each ordered binary as the name of its `forest-agent upgrade` option and its location on a node.
    pub(super) fn downloads(&self) -> Result<Vec<(&'static str, Download)>, Failure> {
        let option = |part| if part == Part::Agent { "agent" } else { "engine" };
        self.orders.iter().map(|(part, program)| Ok((option(*part), mounted(program)?))).collect()
    }
}

impl Site {
    /// Validates the given files as replacements for the nodes' current binaries.
    pub(super) fn newer_programs(&self, plan: &Plan, files: Files<'_>) -> Result<Newer, Failure> {
        let before = plan.programs.as_ref().ok_or_else(|| {
            let message = format!("the registry does not record which binaries the nodes of {} run", plan.id);
            Failure::new(Reason::NotSupported, message)
        })?;
        let architecture = Architecture::of_name(&before.architecture).ok_or_else(|| {
            let kind = plain::line(&before.architecture);
            let message = format!("forest {} has an unsupported architecture in its registry record: {kind}", plan.id);
            Failure::new(Reason::ProgramArchitecture, message)
        })?;
        let wanted = Wanted { architecture, image: self.machine.image.clone() };
        let supplies = Supplies::newer(before, files.agent, files.engine, wanted)?;
        let orders = orders(files, plan, &supplies.record(), &self.records.of(&plan.mark()));
        Ok(Newer { supplies, orders })
    }

    /// Uploads the launch options: variables into the forest's secrets, and files next to the binaries. Returns the
    /// options for new nodes, which never rely on the registry alone.
    pub(super) async fn give(&self, plan: &Plan, brought: &Brought) -> Result<Gifts, Failure> {
        let (forest, mark) = (&plan.id, plan.mark());
        if brought.gifts.is_none() {
            let known = self.records.gifts(&mark);
            if known == plan.gifts {
                return Ok(known);
            }
            let message = format!(
                "cannot verify the engine launch options of {forest}: this machine did not set them, and \
                 any node can modify the registry; run the command on the machine that planted the forest \
                 or, if the plant is unfinished, pass the options again (--env, --env-file, --file)"
            );
            return Err(Failure::new(Reason::ProgramMissing, message));
        }
        for (file, bytes) in &brought.contents {
            if self.shelf.size(&format!("{BIN}/{}", file.file)).await?.is_none() {
                self.shelf.put(BIN, &file.file, bytes, |_| ()).await?;
            }
        }
        if !brought.values.is_empty() {
            self.store.put_variables(forest, &brought.values)?;
        }
        self.records.note_gifts(&mark, &brought.gifts)?;
        Ok(brought.gifts.clone())
    }

    /// Records the binaries for new nodes locally, and in the registry if it names different ones.
    pub(super) fn hand_out(&self, plan: &mut Plan, prepared: &Prepared) -> Result<(), Failure> {
        let (forest, programs) = (plan.id.clone(), &prepared.programs);
        if plan.programs.as_ref() != Some(programs) {
            // Another CLI host may have recorded different binaries since the preflight checks.
            if plan.programs.is_some() && plan.programs != prepared.said {
                let message = format!(
                    "another command has just changed the binaries of {forest} in the registry; rerun this \
                     command"
                );
                return Err(Failure::new(Reason::Busy, message));
            }
            let adopted = Some(programs.clone());
            self.store.update(|registry| Ok(record::adopt(registry, &forest, &adopted, Timestamp::now())))?;
            (plan.older, plan.programs) = (plan.files(), adopted);
        }
        self.records.note(&plan.mark(), programs.parts())
    }

    /// Atomically uploads each binary that is not on the share yet.
    pub(super) async fn upload(
        &self,
        programs: impl IntoIterator<Item = &Shelved>,
        supplies: Option<&Supplies>,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        for program in programs {
            let path = format!("{BIN}/{}", program.file);
            if self.shelf.size(&path).await?.is_some() {
                continue;
            }
            let Some(supplies) = supplies else {
                let message = format!("{} was just deleted from the share; rerun the command", self.shelf.url(&path));
                return Err(Failure::new(Reason::UploadFailed, message));
            };
            let bytes = supplies.bytes(program, progress).await?;
            let (what, length) = (format!("uploading {}", program.file), bytes.len() as u64);
            progress.part(&what, 0, length);
            self.shelf.put(BIN, &program.file, &bytes, |sent| progress.part(&what, sent, length)).await?;
            progress.end(&what, &format!("{} uploaded to the share", size::human(length)));
        }
        Ok(())
    }
}

/// Returns the binaries to upgrade: those specified now and, for an interrupted upgrade, those that this CLI host has
/// already deployed. Each node keeps its other binaries.
fn orders(files: Files<'_>, plan: &Plan, programs: &Programs, given: &Given) -> Vec<(Part, Shelved)> {
    let is_named = |file: Option<&Path>, part, program: &Shelved| {
        file.is_some() || plan.upgrading.is_some() && given.has(part, program)
    };
    let is_ordered = |part: Part, program: &Shelved| match part {
        Part::Agent => is_named(files.agent, part, program),
        Part::Engine(_) => is_named(files.engine, part, program),
        Part::Witness => false,
    };
    let ordered = programs.parts().filter(|(part, program)| is_ordered(*part, program));
    ordered.map(|(part, program)| (part, program.clone())).collect()
}
