//! Keeps a binary that merely lies on this machine from going to the new nodes of a forest that runs another. Pure.

use forest_core::binary::EngineKind;
use forest_core::reason::Reason;

use crate::args::NodeBinaryAndMachineArgs;
use crate::error::CliError;
use crate::forest::artifacts::{NodeBinariesOnShare, NodeBinaryKind};

impl NodeBinaryKind {
    /// Returns the option that names a binary for this role.
    pub(crate) fn cli_option(self) -> &'static str {
        match self {
            Self::Agent => "--agent-binary FILE",
            Self::Engine(EngineKind::NatsServer) => "--engine-binary FILE",
            Self::Engine(EngineKind::Nimsforest) => "--forest-binary FILE",
            Self::Witness => "--standby-binary FILE",
        }
    }

    fn is_named_in(self, args: &NodeBinaryAndMachineArgs) -> bool {
        match self {
            Self::Agent => args.agent_binary.is_some(),
            Self::Engine(EngineKind::NatsServer) => args.engine_binary.is_some(),
            Self::Engine(EngineKind::Nimsforest) => args.forest_binary.is_some(),
            // The standby server is selected to suit the NimsForest binary.
            Self::Witness => args.forest_binary.is_some() || args.standby_binary.is_some(),
        }
    }
}

/// Checks that each of the `expected` binaries was `found` on this machine, or that the operator `named` a replacement.
///
/// # Errors
/// Fails with `binary_missing` and the options that name the missing binaries.
pub(crate) fn require_expected_binaries(
    expected: &NodeBinariesOnShare,
    found: Option<&NodeBinariesOnShare>,
    named: &NodeBinaryAndMachineArgs,
) -> Result<(), CliError> {
    let missing = expected.with_roles().filter(|(role, binary)| {
        !role.is_named_in(named) && found.and_then(|found| found.by_role(*role)) != Some(*binary)
    });
    let (options, files): (Vec<_>, Vec<_>) =
        missing.map(|(role, binary)| (role.cli_option(), binary.file.as_str())).unzip();
    if files.is_empty() {
        return Ok(());
    }
    let message = format!(
        "found no verified copy of {}; nothing was changed; specify the binaries for new nodes: {}",
        files.join(" and "),
        options.join(" ")
    );
    Err(CliError::new(Reason::BinaryMissing, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forest::artifacts::ShareArtifactRef;

    #[test]
    fn binary_that_differs_from_the_expected_one_is_accepted_only_if_the_operator_named_it() {
        let artifact =
            |digit: &str| ShareArtifactRef { file: format!("binary-{digit}"), sha256: digit.repeat(64) };
        let expected = NodeBinariesOnShare {
            architecture: "x86_64".to_owned(),
            agent: artifact("1"),
            engine_kind: EngineKind::NatsServer,
            engine: artifact("2"),
            witness: None,
        };
        let found = NodeBinariesOnShare { agent: artifact("3"), ..expected.clone() };
        let mut named = NodeBinaryAndMachineArgs::default();

        assert_eq!(require_expected_binaries(&expected, Some(&expected), &named), Ok(()));
        let error = require_expected_binaries(&expected, Some(&found), &named).unwrap_err();
        assert!(error.message.ends_with(": --agent-binary FILE"), "{error}");
        named.agent_binary = Some("forest-agent".into());
        assert_eq!(require_expected_binaries(&expected, Some(&found), &named), Ok(()));
    }
}
