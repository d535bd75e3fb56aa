//! The next step for a problem: a typed command, or an instruction that no command can carry out.

use forest_basics::build::link_docs;
use forest_basics::reason::Reason;
use schemars::JsonSchema;
use serde::Serialize;

use crate::diagnosis::suggested_command::{fill_placeholder, find_commands, quote_if_needed};

/// An argument of a command that the operator must replace.
struct Placeholder {
    name: &'static str,
    meaning: &'static str,
}

/// A command of morpheus that cures a problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemedyAction {
    /// Starts stopped nodes, moves the built-in share and resumes unfinished operations.
    Repair {
        /// Whether the repair recreates a lost store, or resumes a command that accepted a loss.
        accept_data_loss: bool,
    },
    /// Gives up the unfinished operations.
    Cancel,
    /// Restores the quorum without the given nodes.
    Rescue(Vec<String>),
    /// Replaces a node that is down.
    Replace {
        /// The node to replace.
        node: String,
        /// Whether the operator must name the new machine, because the provider cannot create one.
        needs_machine: bool,
        /// Whether data may exist only on that node.
        accept_data_loss: bool,
    },
    /// Adds nodes.
    Grow {
        /// The number of nodes to add.
        nodes: usize,
        /// Whether the operator must name the new machines.
        needs_machine: bool,
    },
    /// Removes the given node.
    Shrink(String),
    /// Removes a leaving node without its help.
    ForceRemoval {
        /// The node, which is down.
        node: String,
        /// Whether data may exist only on that node.
        accept_data_loss: bool,
    },
    /// Starts a local forest that is stopped.
    Start,
    /// Restarts the server of the given node, or of each node in turn.
    Restart(Option<String>),
    /// Applies the forest's spec.
    Apply,
    /// Restores streams that do not exist.
    Restore {
        /// The id of a backup that holds them.
        backup: String,
        /// The qualified names of the streams.
        streams: Vec<String>,
    },
    /// Takes a backup.
    CreateBackup,
    /// Compares the replicas of all streams.
    Verify {
        /// Whether the replicas that differ are rebuilt.
        repair: bool,
    },
    /// Stops the reports of the losses so far.
    Acknowledge,
    /// Writes the signed document to the share again.
    Sign,
    /// Finishes a teardown that an operator has begun.
    FinishTeardown,
}

const MACHINE: &str = "USER@HOST";
const SPEC_FILE: &str = "FILE";
const ACCEPT_DATA_LOSS: &str = "--accept-data-loss";

impl RemedyAction {
    fn arguments(&self, forest: &str) -> Vec<String> {
        let line = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect::<Vec<_>>();
        let optional = |is_given: bool, words: &[&str]| line(if is_given { words } else { &[] });
        let repeated =
            |flag: &str, values: &[String]| values.iter().flat_map(|value| line(&[flag, value])).collect();

        let (command, options): (&[&str], Vec<String>) = match self {
            Self::Repair { .. } => (&["node", "repair", forest], Vec::new()),
            Self::Cancel => (&["node", "repair", forest, "--cancel"], Vec::new()),
            Self::Rescue(lost) => (&["node", "repair", forest], repeated("--lost", lost)),
            Self::Replace { node, needs_machine, .. } => {
                (&["node", "replace", forest, node], optional(*needs_machine, &["--machine", MACHINE]))
            }
            Self::Grow { nodes, needs_machine } => {
                let machines = optional(*needs_machine, &["--machine", MACHINE].repeat(*nodes));
                (&["grow", forest, "--nodes"], [vec![nodes.to_string()], machines].concat())
            }
            Self::Shrink(node) => (&["shrink", forest, node], Vec::new()),
            Self::FinishTeardown => (&["teardown", forest], Vec::new()),
            Self::ForceRemoval { node, .. } => (&["shrink", forest, node, "--force"], Vec::new()),
            Self::Start => (&["node", "start", forest], Vec::new()),
            Self::Restart(node) => (&["node", "restart", forest], Vec::from_iter(node.clone())),
            Self::Apply => (&["apply", "-f", SPEC_FILE], Vec::new()),
            Self::Restore { backup, streams } => {
                (&["backup", "restore", forest, "--from", backup], repeated("--stream", streams))
            }
            Self::CreateBackup => (&["backup", "create", forest], Vec::new()),
            Self::Verify { repair } => (&["stream", "verify", forest], optional(*repair, &["--repair"])),
            Self::Acknowledge => (&["doctor", forest, "--acknowledge"], Vec::new()),
            Self::Sign => (&["auth", "operator", "sign", forest], Vec::new()),
        };

        [line(command), options, optional(self.accepts_data_loss(), &[ACCEPT_DATA_LOSS])].concat()
    }

    fn placeholder(&self) -> Option<Placeholder> {
        match self {
            Self::Replace { needs_machine: true, .. } | Self::Grow { needs_machine: true, .. } => {
                Some(Placeholder { name: MACHINE, meaning: "a new machine" })
            }
            Self::Apply => Some(Placeholder { name: SPEC_FILE, meaning: "the forest's spec" }),
            _ => None,
        }
    }

    fn accepts_data_loss(&self) -> bool {
        matches!(
            self,
            Self::Rescue(_)
                | Self::Repair { accept_data_loss: true }
                | Self::Replace { accept_data_loss: true, .. }
                | Self::ForceRemoval { accept_data_loss: true, .. }
        )
    }
}

/// The most that following a remedy can cost, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RemedyImpact {
    Harmless,
    /// It restarts a server.
    Restarts,
    /// It removes a node or data.
    Removes,
}

impl RemedyImpact {
    /// Classifies a command line by its subcommand and its options.
    fn of_command(words: &[&str]) -> Self {
        let gives_up_data =
            |word: &&str| matches!(*word, ACCEPT_DATA_LOSS | "--prune" | "--from-scratch" | "--overwrite");
        if words.iter().any(gives_up_data) {
            return Self::Removes;
        }

        match words {
            ["sudo", command @ ..] | ["morpheus", "ssh", _, _, "--", command @ ..] => {
                Self::of_command(command)
            }
            ["morpheus", "teardown" | "shrink", ..]
            | ["morpheus", "node", "replace", ..]
            | ["morpheus", "auth", "revoke", ..]
            | ["morpheus", "queue", "discard", ..]
            | ["forest-agent", "forget", ..] => Self::Removes,
            ["morpheus", "node", "restart", ..] | ["forest-agent", "restart", ..] => Self::Restarts,
            _ => Self::Harmless,
        }
    }
}

/// The command of a remedy, for programs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct RemedyCommand {
    /// The command as a type.
    #[serde(skip)]
    pub action: RemedyAction,
    /// The arguments of `morpheus`, without any shell quoting.
    pub arguments: Vec<String>,
    /// The argument that stands for a value that the operator must supply, or `null` if the command is complete.
    pub placeholder: Option<&'static str>,
    /// What the operator must do or decide first, or `null` if the command can be run at once.
    pub precondition: Option<String>,
    /// Whether the command gives up data. Its plan names that data.
    pub destructive: bool,
}

/// The next step for a problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Remedy {
    /// The next step, for people.
    pub next: String,
    /// The command in `next`, or `null` if no command of morpheus cures the problem.
    pub command: Option<RemedyCommand>,
}

impl Remedy {
    /// Returns the advice to run `action` on `forest`.
    #[must_use]
    pub fn run(forest: &str, action: RemedyAction) -> Self {
        let arguments = action.arguments(forest);
        let words: Vec<_> = arguments.iter().map(|argument| quote_if_needed(argument)).collect();
        let explanation =
            action.placeholder().map(|Placeholder { name, meaning }| format!(", where {name} is {meaning}"));
        Self {
            next: format!("run `morpheus {}`{}", words.join(" "), explanation.unwrap_or_default()),
            command: Some(RemedyCommand {
                arguments,
                placeholder: action.placeholder().map(|placeholder| placeholder.name),
                precondition: None,
                destructive: action.accepts_data_loss() || action == RemedyAction::FinishTeardown,
                action,
            }),
        }
    }

    /// Returns an `instruction` that no command of morpheus carries out. `FOREST` in its commands stands for `forest`.
    #[must_use]
    pub fn manual(forest: &str, instruction: &str) -> Self {
        Self { next: link_docs(&fill_placeholder(instruction, "FOREST", forest)), command: None }
    }

    /// Returns the `advice` that a node or the table of reason codes gives for `reason`, with its command as a type.
    #[must_use]
    pub fn for_reason(forest: &str, reason: Reason, advice: &str) -> Self {
        let Self { next, .. } = Self::manual(forest, advice);
        let action = match reason {
            Reason::ShareHostUnreachable
            | Reason::ShareMoving
            | Reason::DocumentForked
            | Reason::NotAdmitted
            | Reason::NimsforestSuspended => RemedyAction::Repair { accept_data_loss: false },
            Reason::UnsignedChange
            | Reason::DocumentOutdated
            | Reason::DocumentForeign
            | Reason::DocumentMissing => RemedyAction::Sign,
            Reason::EngineRestartNeeded => RemedyAction::Restart(None),
            Reason::ScheduledVerificationFailed => RemedyAction::Verify { repair: false },
            Reason::BackupLost => RemedyAction::Acknowledge,
            _ => return Self { next, command: None },
        };
        // A node may know better than the table.
        let is_advised = |command: &RemedyCommand| {
            let line = format!("morpheus {}", command.arguments.join(" "));
            find_commands(&next).iter().any(|suggested| suggested.line == line)
        };
        Self { command: Self::run(forest, action).command.filter(is_advised), next }
    }

    /// Appends `remark` to the text, such as ` to resume it`.
    #[must_use]
    pub fn followed_by(self, remark: &str) -> Self {
        Self { next: self.next + remark, ..self }
    }

    /// Makes the remedy the second step after `step`, such as `raise max_file in the spec`.
    #[must_use]
    pub fn after(self, step: &str) -> Self {
        self.with_precondition(step, ", and then ")
    }

    /// Makes the remedy depend on `choice`, which ends in a condition such as `if the machine is permanently lost`.
    #[must_use]
    pub fn only(self, choice: &str) -> Self {
        self.with_precondition(choice, ", ")
    }

    fn with_precondition(self, text: &str, conjunction: &str) -> Self {
        Self {
            next: format!("{text}{conjunction}{}", self.next),
            command: self
                .command
                .map(|command| RemedyCommand { precondition: Some(text.to_owned()), ..command }),
        }
    }

    /// Returns the greatest impact of the commands that the remedy suggests. The typed command alone would not do,
    /// because a remedy may offer an alternative, and those of the nodes arrive as templates.
    pub(super) fn impact(&self) -> RemedyImpact {
        if self.command.as_ref().is_some_and(|command| command.destructive) {
            return RemedyImpact::Removes;
        }

        let mut impact = RemedyImpact::Harmless;
        for command in find_commands(&self.next) {
            let words: Vec<&str> = command.line.split_whitespace().collect();
            impact = impact.max(RemedyImpact::of_command(&words));
        }
        impact
    }

    /// Returns the typed command, if the remedy has one.
    #[must_use]
    pub fn action(&self) -> Option<&RemedyAction> {
        self.command.as_ref().map(|command| &command.action)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impact_depends_on_the_suggested_commands_and_not_on_the_words_around_them() {
        for (advice, expected) in [
            ("run `morpheus apply -f FILE` without --prune", RemedyImpact::Harmless),
            ("run `morpheus logs FOREST teardown`", RemedyImpact::Harmless),
            ("run `sudo forest-agent restart`", RemedyImpact::Restarts),
            ("run `morpheus apply -f FILE --prune`", RemedyImpact::Removes),
            ("run `morpheus ssh FOREST n1 -- forest-agent forget n2`", RemedyImpact::Removes),
            ("run `morpheus teardown FOREST`, and then `morpheus list`", RemedyImpact::Removes),
        ] {
            assert_eq!(Remedy::manual("grove", advice).impact(), expected, "{advice}");
        }

        let shrink = Remedy::run("grove", RemedyAction::Shrink("n1".to_owned()));
        assert_eq!(shrink.impact(), RemedyImpact::Removes);
    }
}
