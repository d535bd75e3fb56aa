//! Creates a local node's directory and agent configuration.

use forest_core::agent_yaml::{AgentYaml, Engine, File, Firewall, Listen};
use forest_core::id::NodeId;
use forest_core::program::NotSha256;
use forest_core::reason::Reason;

use super::layout::{Layout, NodeDir};
use super::programs::Programs;
use super::{Plan, target};
use crate::failure::Failure;
use crate::files;
use crate::forest::gifts::{Gift, Gifts};

/// Creates the directory of `node` and writes its agent's configuration. The function is idempotent.
pub fn prepare(layout: &Layout, plan: &Plan, node: &NodeId) -> Result<(), Failure> {
    let dir = layout.node(&plan.id, node);
    files::make_dir(dir.path())?;
    files::replace(&dir.config(), &settings(layout, plan, node)?)
}

/// Renders `agent.yaml`: standard ports on the node's own address, no firewall, and all state in the node's directory.
fn settings(layout: &Layout, plan: &Plan, node: &NodeId) -> Result<String, Failure> {
    let (forest, gifts, ip) = (&plan.id, &plan.gifts, target(plan, node)?.ip);
    let dir = layout.node(forest, node);
    let listen = |port: u16| Some((ip, port).into());
    let settings = AgentYaml {
        address: Some(ip),
        registry: Some(layout.registry()),
        poll_interval: Some("1s"),
        engine: Some(
            engine(&plan.programs, &dir).given(&gifts.secrets, &given(gifts, &layout.gifts(forest))?),
        ),
        listen: Some(Listen {
            client: listen(4222),
            cluster: listen(6222),
            monitor: listen(8222),
            health: listen(8223),
        }),
        firewall: Some(Firewall { manage: Some(false), monitoring_from: None }),
        state_dir: Some(dir.state()),
        runtime_dir: Some(dir.runtime()),
        node_info: Some(dir.node_info()),
        ..AgentYaml::new(forest.clone(), node.clone())
    };
    let text = settings.text().map_err(|err| {
        let message = format!("the settings of {node} cannot be written: {err}");
        Failure::new(Reason::LocalState, message)
    })?;
    Ok(format!("# Written by morpheus; the next plant, grow or repair writes it again.\n{text}"))
}

fn engine(programs: &Programs, dir: &NodeDir) -> Engine {
    let own = || dir.path().join("bin").join(programs.engine.as_str());
    Engine {
        binary: Some(programs.binary.clone().unwrap_or_else(own)),
        download: programs.download.clone(),
        data_dir: Some(dir.data()),
        ..Engine::new(programs.engine)
    }
}

fn given(gifts: &Gifts, shelf: &std::path::Path) -> Result<Vec<File>, Failure> {
    let file = |gift: &Gift| {
        let sha256 = gift.shelved.sha256.parse().map_err(|err: NotSha256| {
            Failure::new(Reason::LocalState, format!("the digest of {} {err}", gift.path))
        })?;
        Ok(File { path: gift.path.clone().into(), source: shelf.join(&gift.shelved.file), sha256 })
    };
    gifts.files.iter().map(file).collect()
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use forest_core::program::EngineKind;
    use forest_core::yaml::raw;

    use super::*;

    #[test]
    fn agent_config_is_valid_yaml_with_special_characters_in_paths() {
        let programs = Programs {
            agent: "/a".into(),
            engine: EngineKind::NatsServer,
            binary: Some("/opt/a \"b\" #c: {d}".into()),
            download: None,
        };
        let record = serde_json::json!({"id": "grove", "status": "active", "next_node": 2, "network": "127.3.2",
            "members": ["grove-node-1"], "programs": programs});
        let plan: Plan = serde_json::from_value(record).unwrap();
        let layout = Layout::new(PathBuf::from("/home/me: \\x/state"));
        let text = settings(&layout, &plan, &plan.members[0]).unwrap();
        let raw::Kind::Map(entries) = raw::read(&text).unwrap().kind else { panic!("{text}") };
        let find = |entries: &[(raw::Key, raw::Node)], name: &str| match &entries
            .iter()
            .find(|(key, _)| key.name == name)
            .unwrap()
            .1
            .kind
        {
            raw::Kind::Text(text) => text.clone(),
            _ => String::new(),
        };
        assert_eq!(find(&entries, "registry"), "/home/me: \\x/state/registry.json");
        let raw::Kind::Map(engine) = &entries.iter().find(|(key, _)| key.name == "engine").unwrap().1.kind
        else {
            panic!()
        };
        assert_eq!(find(engine, "binary"), "/opt/a \"b\" #c: {d}");
    }
}
