//! Decides which binaries new nodes may be given. The registry records what the nodes run, but every node can write to
//! the registry and the share. An attacker who compromises one node could otherwise make all others run arbitrary code
//! as root. A binary named in the registry is therefore trusted only if the CLI can confirm it independently, from a
//! local file or from its own record of the binaries it deployed, which no node can reach. Otherwise the operator must
//! specify the binary.

use std::collections::BTreeMap;
use std::path::PathBuf;

use forest_core::reason::Reason;

use super::labels::Mark;
use crate::args;
use crate::config::EngineKind;
use crate::environment::Environment;
use crate::failure::Failure;
use crate::files;
use crate::forest::gifts::Gifts;
use crate::forest::shelf::{Programs, Shelved};

/// Directory of the records, relative to the user's state directory.
const DIR: &str = "morpheus/binaries";

/// Role of a binary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The `forest-agent` binary.
    Agent,
    /// The binary that provides the NATS server.
    Engine(EngineKind),
    /// The nats-server for the witness of a NimsForest forest.
    Witness,
}

impl Part {
    /// Returns the role's key in the record.
    fn key(self) -> &'static str {
        match self {
            Self::Agent => "agent",
            Self::Engine(EngineKind::NatsServer) => "nats-server",
            Self::Engine(EngineKind::Nimsforest) => "nimsforest",
            Self::Witness => "witness",
        }
    }

    /// Returns the command-line option that specifies this binary.
    fn option(self) -> &'static str {
        match self {
            Self::Agent => "--agent-binary FILE",
            Self::Engine(EngineKind::NatsServer) => "--engine-binary FILE",
            Self::Engine(EngineKind::Nimsforest) | Self::Witness => "--forest-binary FILE",
        }
    }

    fn is_named(self, args: &args::Programs) -> bool {
        match self {
            Self::Agent => args.agent_binary.is_some(),
            Self::Engine(EngineKind::NatsServer) => args.engine_binary.is_some(),
            // The witness binary has no option of its own and is found in `PATH`.
            Self::Engine(EngineKind::Nimsforest) | Self::Witness => args.forest_binary.is_some(),
        }
    }
}

impl Programs {
    /// Returns each binary with its role.
    pub fn parts(&self) -> impl Iterator<Item = (Part, &Shelved)> {
        let witness = self.witness.iter().map(|program| (Part::Witness, program));
        [(Part::Agent, &self.agent), (Part::Engine(self.engine_kind), &self.engine)]
            .into_iter()
            .chain(witness)
    }

    fn part_mut(&mut self, part: Part) -> Option<&mut Shelved> {
        match part {
            Part::Agent => Some(&mut self.agent),
            Part::Engine(_) => Some(&mut self.engine),
            Part::Witness => self.witness.as_mut(),
        }
    }

    fn part(&self, part: Part) -> Option<&Shelved> {
        self.parts().find(|(other, _)| *other == part).map(|(_, program)| program)
    }
}

/// The binaries that this CLI host last deployed to a forest instance, by role.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Given(BTreeMap<String, Shelved>);

impl Given {
    /// Returns whether this binary was deployed in this role.
    #[must_use]
    pub fn has(&self, part: Part, program: &Shelved) -> bool {
        self.0.get(part.key()) == Some(program)
    }

    /// Returns whether all of these binaries were deployed in their roles.
    #[must_use]
    pub fn has_all(&self, programs: &Programs) -> bool {
        programs.parts().all(|(part, program)| self.has(part, program))
    }
}

/// Returns the binaries for new nodes. `recorded` is what the registry claims that the existing nodes run, `deployed`
/// is the local deployment record, and `local` holds the binaries found locally. The function is pure.
///
/// # Errors
/// Returns a [`Failure`] if only the registry vouches for a binary. The message lists the options that specify a
/// replacement.
pub fn agreed(
    said: &Programs,
    given: &Given,
    here: Option<&Programs>,
    args: &args::Programs,
) -> Result<Programs, Failure> {
    let (mut agreed, mut unknown) = (said.clone(), Vec::new());
    for (part, program) in said.parts() {
        let own = here.and_then(|here| here.part(part));
        if given.has(part, program) || own == Some(program) {
            continue;
        }
        match (own.filter(|_| part.is_named(args)), agreed.part_mut(part)) {
            (Some(own), Some(program)) => *program = own.clone(),
            _ => unknown.push((part.option(), program.file.as_str())),
        }
    }
    if unknown.is_empty() {
        return Ok(agreed);
    }
    let (mut options, files): (Vec<_>, Vec<_>) = unknown.into_iter().unzip();
    options.dedup();
    let message = format!(
        "cannot verify {}: this machine neither deployed nor has a copy of what the registry lists, and any \
         node can modify the registry; specify the binaries for new nodes: {}",
        files.join(" and "),
        options.join(" ")
    );
    Err(Failure::new(Reason::ProgramMissing, message))
}

/// Local records of what this CLI host has deployed.
#[derive(Debug, Clone)]
pub struct Records(Option<PathBuf>);

impl Records {
    /// Uses the user's state directory. If there is none, nothing is recorded.
    #[must_use]
    pub fn new(env: &Environment) -> Self {
        Self(env.xdg("XDG_STATE_HOME", ".local/state").map(|state| state.join(DIR)))
    }

    fn path(&self, mark: &Mark) -> Option<PathBuf> {
        Some(self.0.as_ref()?.join(format!("{}-{}.json", mark.forest, mark.planting)))
    }

    /// Returns the binaries deployed to this forest instance. A corrupt record is treated as empty.
    #[must_use]
    pub fn of(&self, mark: &Mark) -> Given {
        let text = self.path(mark).and_then(|path| std::fs::read(path).ok());
        Given(text.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default())
    }

    /// Records the binaries that are being deployed.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the record cannot be written.
    pub fn note<'a>(
        &self,
        mark: &Mark,
        programs: impl IntoIterator<Item = (Part, &'a Shelved)>,
    ) -> Result<(), Failure> {
        let (Some(dir), Some(path)) = (&self.0, self.path(mark)) else { return Ok(()) };
        let before = self.of(mark);
        let mut given = before.clone();
        given.0.extend(programs.into_iter().map(|(part, program)| (part.key().to_owned(), program.clone())));
        if given == before {
            return Ok(());
        }
        files::make_dir(dir)?;
        let text = serde_json::to_string_pretty(&given.0).unwrap_or_default();
        files::replace(&path, &format!("{text}\n"))
    }

    fn gifts_path(&self, mark: &Mark) -> Option<PathBuf> {
        Some(self.path(mark)?.with_extension("launch-options.json"))
    }

    /// Returns the engine launch options that this CLI host sent to the nodes of this forest instance.
    #[must_use]
    pub fn gifts(&self, mark: &Mark) -> Gifts {
        let text = self.gifts_path(mark).and_then(|path| std::fs::read(path).ok());
        text.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
    }

    /// Records the engine launch options.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the record cannot be written.
    pub fn note_gifts(&self, mark: &Mark, gifts: &Gifts) -> Result<(), Failure> {
        let (Some(dir), Some(path)) = (&self.0, self.gifts_path(mark)) else { return Ok(()) };
        files::make_dir(dir)?;
        files::replace(&path, &serde_json::to_string_pretty(gifts).unwrap_or_default())
    }

    /// Deletes the records of a forest instance that no longer exists.
    pub fn forget(&self, mark: &Mark) {
        if let Some(path) = self.gifts_path(mark) {
            // The file may not exist.
            let _ = std::fs::remove_file(path);
        }
        if let Some(path) = self.path(mark) {
            // The file may not exist.
            let _ = std::fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(name: &str, digit: char) -> Shelved {
        Shelved { file: format!("{name}-{digit}"), sha256: digit.to_string().repeat(64) }
    }

    fn programs(agent: char, engine: char) -> Programs {
        Programs {
            architecture: "x86_64".to_owned(),
            agent: program("forest-agent", agent),
            engine_kind: EngineKind::NatsServer,
            engine: program("nats-server", engine),
            witness: None,
        }
    }

    fn given(programs: &Programs) -> Given {
        Given(programs.parts().map(|(part, program)| (part.key().to_owned(), program.clone())).collect())
    }

    fn named(agent: bool, engine: bool) -> args::Programs {
        let file = |is_named: bool| is_named.then(|| PathBuf::from("/file"));
        args::Programs { agent_binary: file(agent), engine_binary: file(engine), ..args::Programs::default() }
    }

    #[test]
    fn binary_known_only_from_the_registry_is_not_deployed() {
        let (said, own) = (programs('e', '1'), programs('1', '1'));
        let nobody = named(false, false);
        let refused = |given: &Given, here: Option<&Programs>, args: &args::Programs| {
            agreed(&said, given, here, args).unwrap_err().message
        };
        let message = refused(&Given::default(), None, &nobody);
        assert!(message.ends_with("--agent-binary FILE --engine-binary FILE"), "{message}");
        // A binary that was merely found locally is no replacement unless the operator specified it.
        let message = refused(&given(&own), Some(&own), &nobody);
        assert!(
            message.contains("cannot verify forest-agent-e:") && message.ends_with(": --agent-binary FILE"),
            "{message}"
        );
        assert_eq!(agreed(&said, &given(&own), Some(&own), &named(true, false)), Ok(own.clone()));
        // A digest that matches the local record or a local file is trusted.
        assert_eq!(agreed(&said, &given(&said), None, &nobody), Ok(said.clone()));
        assert_eq!(agreed(&said, &Given::default(), Some(&said), &nobody), Ok(said.clone()));
        // An engine of a different kind cannot replace the forest's engine.
        let other = Programs { engine_kind: EngineKind::Nimsforest, ..said.clone() };
        assert!(agreed(&other, &Given::default(), Some(&said), &named(true, true)).is_err());
    }

    #[test]
    fn deployment_record_is_private_and_deleted_with_the_forest() {
        use std::os::unix::fs::PermissionsExt as _;
        let home = tempfile::tempdir().unwrap();
        let records = Records::new(&Environment::from([("XDG_STATE_HOME", home.path().to_str().unwrap())]));
        let mark = Mark { forest: "grove".parse().unwrap(), planting: "p1".to_owned() };
        assert_eq!(records.of(&mark), Given::default());
        records.note(&mark, programs('1', '1').parts()).unwrap();
        records.note(&mark, [(Part::Agent, &program("forest-agent", '2'))]).unwrap();
        assert!(records.of(&mark).has_all(&programs('2', '1')));
        assert_eq!(records.of(&Mark { planting: "p2".to_owned(), ..mark.clone() }), Given::default());
        let path = home.path().join("morpheus/binaries/grove-p1.json");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        records.forget(&mark);
        assert!(!path.exists());
    }
}
