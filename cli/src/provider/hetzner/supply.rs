//! Programs, and what engines are given, on their way to the share: nodes are told of nothing there but what this laptop
//! put or named itself.

use std::path::Path;

use forest_core::program::Download;
use forest_core::reason::Reason;
use forest_core::size;
use jiff::Timestamp;

use super::elf::Architecture;
use super::handout::{Given, Part};
use super::preflight::Prepared;
use super::programs::{BIN, Supplies, Wanted};
use super::record::Plan;
use super::site::Site;
use super::told::mounted;
use crate::failure::Failure;
use crate::forest::gifts::{Brought, Gifts};
use crate::forest::provider::Files;
use crate::forest::record;
use crate::forest::shelf::{Programs, Shelved};
use crate::plain;
use crate::ui::progress::Progress;

/// Programs that nodes are to go over to.
pub(crate) struct Newer {
    /// What nodes are to run, with the files that are newer.
    pub(super) supplies: Supplies,
    /// What of that they are told to go over to: only what somebody at this laptop named, now or in the upgrade that goes
    /// on. What the registry alone says is no order of anybody's.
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
    /// These files in the place of what nodes run, looked into.
    pub(super) fn newer_programs(&self, plan: &Plan, files: Files<'_>) -> Result<Newer, Failure> {
        let before = plan.programs.as_ref().ok_or_else(|| {
            let message = format!("what the nodes of {} run is not recorded", plan.id);
            Failure::new(Reason::NotSupported, message)
        })?;
        let architecture = Architecture::of_name(&before.architecture).ok_or_else(|| {
            let kind = plain::line(&before.architecture);
            let message = format!("{}: its machines are of an unknown kind, {kind}", plan.id);
            Failure::new(Reason::ProgramArchitecture, message)
        })?;
        let wanted = Wanted { architecture, image: self.machine.image.clone() };
        let supplies = Supplies::newer(before, files.agent, files.engine, wanted)?;
        let orders = orders(files, plan, &supplies.record(), &self.records.of(&plan.mark()));
        Ok(Newer { supplies, orders })
    }

    /// Puts what engines are given onto the share: values into the forest's secrets, files beside the programs. What new
    /// nodes are told of it: never what the registry alone says.
    pub(super) async fn give(&self, plan: &Plan, brought: &Brought) -> Result<Gifts, Failure> {
        let (forest, mark) = (&plan.id, plan.mark());
        if brought.gifts.is_none() {
            let known = self.records.gifts(&mark);
            if known == plan.gifts {
                return Ok(known);
            }
            let message = format!(
                "this laptop did not say what the engines of {forest} are given, and every node can write what the registry \
                 says of it: go on from the laptop that planted it, or, while it is being planted, name it again (--env, \
                 --env-file, --file)"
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

    /// Records what new nodes are given: here, and in the registry where that says otherwise.
    pub(super) fn hand_out(&self, plan: &mut Plan, prepared: &Prepared) -> Result<(), Failure> {
        let (forest, programs) = (plan.id.clone(), &prepared.programs);
        if plan.programs.as_ref() != Some(programs) {
            // Another laptop may have recorded other programs since.
            if plan.programs.is_some() && plan.programs != prepared.said {
                let message = format!(
                    "the registry says since a moment that {forest} runs other programs: run it again"
                );
                return Err(Failure::new(Reason::Busy, message));
            }
            let adopted = Some(programs.clone());
            self.store.update(|registry| Ok(record::adopt(registry, &forest, &adopted, Timestamp::now())))?;
            (plan.older, plan.programs) = (plan.files(), adopted);
        }
        self.records.note(&plan.mark(), programs.parts())
    }

    /// Puts those programs onto the share that are not there, whole.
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
                let message = format!("{} went away just now; run it again", self.shelf.url(&path));
                return Err(Failure::new(Reason::UploadFailed, message));
            };
            let bytes = supplies.bytes(program, progress).await?;
            let (what, length) = (format!("uploading {}", program.file), bytes.len() as u64);
            progress.part(&what, 0, length);
            self.shelf.put(BIN, &program.file, &bytes, |sent| progress.part(&what, sent, length)).await?;
            progress.end(&what, &format!("{} on the share", size::human(length)));
        }
        Ok(())
    }
}

/// What was named; and where an upgrade was cut short, what this laptop gave to some nodes then. Each runs on with all else
/// that it has.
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
