//! Refuses the options for recreating a forest where they would be ignored. Whoever passes one expects a new forest, and
//! must not be led to overwrite a running one.

use forest_core::signed_document::{ClosedPorts, ForestDocument};
use forest_core::spec::{ForestSpec, MachineProviderKind};

use super::RestoreOperation;
use super::recreate::read_unsealed_document;
use crate::args::{EngineEnvAndFileArgs, names_of_given};
use crate::commands::change::Change;
use crate::error::CliError;
use crate::observe::backup::describe_choices;
use crate::record::launch_options::EngineEnvAndFiles;

impl RestoreOperation<'_> {
    /// Checks the options of a restore into a forest that is already planted.
    ///
    /// # Errors
    /// Fails with `usage` for any option of a recreation, and for a spec file that places the forest elsewhere, unless the
    /// command resumes a recreation.
    pub(super) fn require_options_apply(&self, change: &Change<'_>) -> Result<(), CliError> {
        let recreate = &self.args.recreate;
        let mut given = recreate.binaries.given_options();
        given.extend(names_of_given(&[
            ("--file", !recreate.files.is_empty()),
            ("--new-ca", recreate.new_ca),
            ("--new-user-keys", recreate.new_user_keys),
            ("--prune", recreate.prune),
            ("--keep-undeclared", recreate.keep_undeclared),
            ("--accept-exposure", recreate.accept_exposure),
        ]));
        let provider = change.executor.forest.provider.kind();
        let file = self.args.forest.spec.as_deref();
        let placement =
            file.and_then(|file| ignored_placement(file, provider, &change.observed.document.spec.machines));
        given.extend(placement);
        if given.is_empty() {
            return Ok(());
        }

        // Only an unfinished recreation closes all ports.
        if change.observed.document.closed_ports() == ClosedPorts::All {
            recreate.binaries.require_machines_apply(provider)?;
            let lost = read_unsealed_document(&self.backup, change.executor.cx)?;
            return self.require_same_choices(change, &lost);
        }

        let forest = &self.args.forest.id;
        let options = given.join(", ");
        let message = format!(
            "forest {forest} exists, so {options} would be ignored, and the streams would be restored into its current \
             nodes; nothing was changed"
        );
        let correction = match placement {
            Some(_) => "pass its name in place of the file, and no option of a recreation".to_owned(),
            None => format!("omit {options}"),
        };
        let choices = [
            "to rehearse a recovery, plant a forest under another name, and restore into that".to_owned(),
            format!(
                "if all nodes of {forest} are permanently lost, see docs/guides/runbook.md#everything-is-lost"
            ),
            format!("to change the streams of {forest} itself, {correction}"),
        ];
        Err(CliError::usage(message).with_next(describe_choices(&choices)))
    }

    /// Checks that the spec file, if one was given, agrees with the `provider` of the lost forest.
    ///
    /// # Errors
    /// Fails with `usage` if it names another one.
    pub(super) fn require_same_provider(&self, provider: MachineProviderKind) -> Result<(), CliError> {
        let requested = self.args.forest.spec.as_ref().and_then(|file| file.provider);
        let Some(requested) = requested.filter(|requested| *requested != provider) else { return Ok(()) };

        let forest = &self.args.forest.id;
        let requested = requested.as_str();
        let provider = provider.as_str();
        let message = format!(
            "the spec file's provider {requested} would be ignored, because {forest} is recreated with the provider in its \
             backup, which is {provider}; nothing was changed"
        );
        let choices = [
            "to rehearse a recovery, plant a forest under another name, and restore into that".to_owned(),
            format!("to recreate {forest} as it was, pass a file with `provider: {provider}`"),
            format!(
                "to move a lost {forest}, create it with `morpheus apply -f FILE`, and run this command again"
            ),
        ];
        Err(CliError::usage(message).with_next(describe_choices(&choices)))
    }

    /// Checks that `change`, which resumes the recreation of the `lost` forest, has the identity and the files that the
    /// command line asks for.
    ///
    /// # Errors
    /// Fails with `usage` if the interrupted command has decided otherwise.
    pub(super) fn require_same_choices(
        &self,
        change: &Change<'_>,
        lost: &ForestDocument,
    ) -> Result<(), CliError> {
        let recreate = &self.args.recreate;
        let target = &change.target.document;
        let keeps_user_key = target.user_credentials.iter().any(|(name, credentials)| {
            credentials.generated_key.is_some() && lost.user_credentials.get(name) == Some(credentials)
        });
        let keeps_undeclared_user = self.args.forest.spec.as_ref().is_some_and(|file| {
            let declared = file.users();
            target.spec.users().keys().any(|name| !declared.contains_key(name))
        });
        let file_args =
            EngineEnvAndFileArgs { files: recreate.files.clone(), ..EngineEnvAndFileArgs::default() };
        let files = EngineEnvAndFiles::read(&file_args, change.executor.cx.upload_guard())?.files;

        let ignored = names_of_given(&[
            ("--file", !files.is_empty() && files != target.engine_files),
            ("--new-ca", recreate.new_ca && target.root.certificate == lost.root.certificate),
            ("--new-user-keys", recreate.new_user_keys && keeps_user_key),
            ("--prune", recreate.prune && keeps_undeclared_user),
        ]);
        if ignored.is_empty() {
            return Ok(());
        }

        let forest = &target.forest;
        let message = format!(
            "{} would be ignored, because the recreation of {forest} began with other options; nothing was changed",
            ignored.join(", ")
        );
        let next = format!(
            "finish it with `morpheus node repair {forest}`, or tear the forest down and recreate it again"
        );
        Err(CliError::usage(message).with_next(next))
    }
}

/// Names the part of `file` that describes another place than a forest's `provider` and `machines`. A file that shares a
/// machine with the forest is merely outdated.
fn ignored_placement(
    file: &ForestSpec,
    provider: Option<MachineProviderKind>,
    machines: &[String],
) -> Option<&'static str> {
    if file.provider.is_some() && file.provider != provider {
        return Some("the spec file's provider");
    }

    let is_shared = |item: &String| machines.iter().any(|own| host_and_port(own) == host_and_port(item));
    if file.machines.is_empty() || machines.is_empty() || file.machines.iter().any(is_shared) {
        return None;
    }
    Some("the spec file's machines")
}

/// Returns an item of `machines` without its options, and without its account, which may differ between operators.
fn host_and_port(item: &str) -> &str {
    let destination = item.split_once(',').map_or(item, |(destination, _)| destination);
    destination.rsplit_once('@').map_or(destination, |(_, host)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spec_file_places_a_forest_elsewhere_unless_it_shares_a_machine() {
        let machines = ["root@a,address=192.0.2.1".to_owned(), "root@b".to_owned()];
        for (keys, expected) in [
            ("", None),
            ("provider: ssh\nmachines: [ann@a, ann@x, ann@y]", None),
            ("provider: ssh\nmachines: [root@x]", Some("the spec file's machines")),
            ("provider: local", Some("the spec file's provider")),
        ] {
            let file = ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap();
            assert_eq!(
                ignored_placement(&file, Some(MachineProviderKind::Ssh), &machines),
                expected,
                "{keys}"
            );
        }
    }
}
