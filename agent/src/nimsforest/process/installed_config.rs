//! Reads the forest.yaml that is installed on this node, whether or not NimsForest runs here.

use std::sync::Arc;

use forest_host::supervisor::ChildCommand;

use super::forest_yaml::read_forest_yaml;
use crate::config::AgentSettings;
use crate::node::ObservedShare;
use crate::servers::engine::launch_options;

/// Returns the text of the file, which is empty if there is none. Returns
/// `None` if it cannot be read.
pub(crate) async fn read(settings: Arc<AgentSettings>, share: ObservedShare) -> Option<String> {
    let read = move || {
        let command = ChildCommand::new(&settings.engine.binary).cwd(&settings.engine.data_dir);
        let secrets = share.trusted.as_ref().map(|last_read| &last_read.env);
        let command =
            launch_options::apply_launch_options(command, &settings, secrets, &share.engine_files());
        read_forest_yaml(&command.ok()?).ok()
    };
    tokio::task::spawn_blocking(read).await.ok()?
}
