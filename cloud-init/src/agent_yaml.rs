//! Renders agent.yaml for a new machine. It sets only the values that the agent cannot determine itself.

use forest_basics::yaml::YamlWriteError;
use forest_core::node_files::agent_yaml::{AgentYaml, EngineSection, ShareSection};

use crate::plan::CloudInitInputs;

/// Returns the content of agent.yaml.
pub(crate) fn render(inputs: &CloudInitInputs) -> Result<String, YamlWriteError> {
    let engine = EngineSection::new(inputs.engine.kind).with_secrets(&inputs.engine_secrets);
    let engine = EngineSection { download: inputs.engine.download.clone(), ..engine };
    let share = ShareSection::new(inputs.share.source.clone(), inputs.share.username.clone());
    let node = AgentYaml::new(inputs.forest.clone(), inputs.node.clone());
    AgentYaml { operator: inputs.operator.clone(), share: Some(share), ..node }
        .with_binaries(engine, inputs.witness.clone())
        .to_yaml()
}
