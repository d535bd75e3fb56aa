//! Advises the upgrade of a nats-server with known data losses.

use forest_basics::binary::EngineKind;
use forest_basics::build;
use forest_basics::version::{NatsVersion, RECOMMENDED_VERSION};
use forest_core::diagnosis::ForestState;
use forest_core::nats::quirks::next_upgrade_against_data_loss;

/// Returns the note for the oldest server in `state`, if it needs one. NimsForest embeds its own, which no command replaces.
pub(super) fn advice(state: &ForestState<'_>) -> Option<String> {
    let engines = state.reports().map(|report| &report.engine);
    let servers = engines.filter(|engine| engine.kind == EngineKind::NatsServer.as_str());
    let versions: Vec<NatsVersion> =
        servers.filter_map(|engine| engine.version.as_ref()?.parse().ok()).collect();
    let oldest = *versions.iter().min()?;
    // No node may go back, so an unfinished upgrade is completed first.
    let next_version = next_upgrade_against_data_loss(oldest)?.max(*versions.iter().max()?);

    // An agent of an earlier release may write a configuration that the new server refuses.
    let has_other_agent = state.reports().any(|report| report.release_id.as_deref() != Some(build::VERSION));
    let step = match state.provider {
        Some(_) if has_other_agent => {
            format!("run `morpheus upgrade {} --bundled-agent --engine-version {next_version}`", state.forest)
        }
        None if has_other_agent => format!("upgrade the agents, and then nats-server to {next_version}"),
        Some(_) => format!("run `morpheus upgrade {} --engine-version {next_version}`", state.forest),
        None => format!("install {next_version} and run `forest-agent restart`, on one node at a time"),
    };
    let order = if next_version < RECOMMENDED_VERSION { "first " } else { "" };
    Some(format!(
        "nats-server {oldest} can lose data in ways that {RECOMMENDED_VERSION} has fixed; {order}{step}"
    ))
}

#[cfg(test)]
mod tests {
    use forest_core::diagnosis::{NodeObservation, NodeState};
    use forest_core::spec::MachineProviderKind;

    use super::*;
    use crate::transport::probe::samples::{healthy_probe, report_mut};

    fn advice_for(provider: Option<MachineProviderKind>, kind: &str, versions: [&str; 2]) -> Option<String> {
        advice_with_agent(build::VERSION, provider, kind, versions)
    }

    fn advice_with_agent(
        release: &str,
        provider: Option<MachineProviderKind>,
        kind: &str,
        versions: [&str; 2],
    ) -> Option<String> {
        let mut probes = [1, 2].map(healthy_probe);
        let mut nodes = Vec::new();
        for (probe, version) in probes.iter_mut().zip(versions) {
            let report = report_mut(probe);
            report.release_id = Some(release.to_owned());
            report.engine.kind = kind.to_owned();
            report.engine.version = Some(version.to_owned());
            nodes.push(NodeState::new("node", NodeObservation::Reported(report)));
        }
        advice(&ForestState::new("grove", provider, nodes))
    }

    #[test]
    fn advice_names_the_next_release_on_the_way_to_the_recommended_one() {
        for (versions, step) in [
            (["2.12.8", "2.12.8"], "; first run `morpheus upgrade grove --engine-version 2.14.11`"),
            (["2.14.6", "2.14.6"], "; first run `morpheus upgrade grove --engine-version 2.14.11`"),
            (["2.14.11", "2.14.11"], "; run `morpheus upgrade grove --engine-version 2.15.4`"),
            (["2.15.1", "2.15.1"], "; run `morpheus upgrade grove --engine-version 2.15.4`"),
            (["2.15.5", "2.15.1"], "; run `morpheus upgrade grove --engine-version 2.15.5`"),
        ] {
            let advice = advice_for(Some(MachineProviderKind::Ssh), "nats-server", versions).unwrap();
            assert!(advice.ends_with(step), "{advice}");
        }
    }

    #[test]
    fn agents_of_another_release_are_upgraded_with_the_server() {
        let advice =
            advice_with_agent("0.2.0", Some(MachineProviderKind::Ssh), "nats-server", ["2.15.1"; 2]).unwrap();
        assert!(advice.contains("--bundled-agent --engine-version 2.15.4`"), "{advice}");
    }

    #[test]
    fn hand_made_forest_is_upgraded_on_its_nodes() {
        let advice = advice_for(None, "nats-server", ["2.15.1", "2.15.1"]).unwrap();
        assert!(advice.contains("install 2.15.4 and run `forest-agent restart`"), "{advice}");
    }

    #[test]
    fn fixed_server_and_nimsforest_get_no_advice() {
        assert_eq!(advice_for(None, "nats-server", ["2.15.4", "2.16.0"]), None);
        assert_eq!(advice_for(None, "nimsforest", ["2.12.3", "2.12.15"]), None);
    }
}
