//! Warns if the operator's own options keep leaf nodes before 2.15 from connecting.

use forest_basics::version::{NatsVersion, RECOMMENDED_VERSION};
use forest_core::nats::quirks::must_advertise_to_old_leaf_nodes;
use forest_core::spec::ClientProtocol;
use forest_core::spec::server_config::NO_LEAF_ADVERTISE;
use serde_json::Value;

use crate::plan::Planner;

impl Planner<'_> {
    /// Warns in the plan of a spec that has `no_advertise`, which the agents otherwise omit for these servers.
    pub(super) fn warn_of_old_leaf_nodes(&mut self) {
        let document = &self.target.document;
        if !self.target.rolls_server_config
            || !document.spec.clients.listeners().contains_key(&ClientProtocol::LeafNodes)
        {
            return;
        }

        let config =
            document.server_rollout.target.clone().unwrap_or_else(|| document.committed_server_config());
        let hides_addresses =
            config.resolve().is_ok_and(|options| options.get(NO_LEAF_ADVERTISE) == Some(&Value::Bool(true)));
        let versions = self
            .observed
            .reports()
            .filter_map(|report| report.engine.version.as_ref()?.parse::<NatsVersion>().ok());
        let affected = versions.filter(|version| must_advertise_to_old_leaf_nodes(*version)).min();
        if hides_addresses && let Some(version) = affected {
            let next_version = RECOMMENDED_VERSION;
            self.warn(format!(
                "with server.{NO_LEAF_ADVERTISE}, leaf nodes before 2.15 cannot connect to nats-server {version}; run \
                 `morpheus upgrade {} --engine-version {next_version}`",
                document.forest
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::plan::tests::model::{ModelForest, apply, plan_edit};

    #[test]
    fn plan_names_the_upgrade_if_no_advertise_locks_old_leaf_nodes_out() {
        for (version, value, warns) in [
            ("2.15.1", true, true),
            ("2.15.1", false, false),
            ("2.15.4", true, false),
            ("2.14.6", true, false),
        ] {
            let mut observed = ModelForest::of(1).observe();
            for report in observed.nodes.values_mut().filter_map(|node| node.report.as_mut()) {
                report.engine.version = Some(version.to_owned());
            }
            let spec = format!(
                "clients: {{ leafnodes: true }}\nserver: {{ leafnodes: {{ no_advertise: {value} }} }}"
            );

            let warnings = plan_edit(&observed, &apply(&spec)).unwrap().summary.warnings;

            assert_eq!(warnings.concat().contains("--engine-version 2.15.4"), warns, "{version} {value}");
        }
    }
}
