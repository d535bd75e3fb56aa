//! Renders agent.yaml for a new machine. It sets only the values that the agent cannot determine itself.

use forest_core::agent_yaml::{AgentYaml, Engine, Share};
use forest_core::yaml::WriteError;

use crate::plan::UserData;

/// Returns the content of agent.yaml.
pub(crate) fn render(plan: &UserData) -> Result<String, WriteError> {
    let engine = Engine::new(plan.engine.kind).given(&plan.gifts.secrets, &plan.gifts.files);
    let engine = Engine { download: plan.engine.download.clone(), ..engine };
    let share = Share::new(plan.share.source.clone(), plan.share.username.clone());
    let node = AgentYaml::new(plan.forest.clone(), plan.node.clone());
    AgentYaml { share: Some(share), ..node }
        .with_programs(engine, plan.witness.clone(), plan.monitoring_closed)
        .text()
}
