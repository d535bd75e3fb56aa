//! The steps of the live check for `hetzner.ssh_keys`. The forest is planted with the first key, gets the second one before
//! it grows, and loses the first one at the end.

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::session::{GeneratedSshKey, LiveCheckSession};

/// Adds the second key, with which all later commands log in.
pub(super) async fn switch_to_second_key(session: &mut LiveCheckSession) -> anyhow::Result<()> {
    let keys = session.ssh_keys.clone();
    apply_keys(session, &keys).await?;
    use_key(session, &keys[1]).await
}

/// Checks that both keys log in to each of the `nodes`, and that only the second does after the removal of the first.
pub(super) async fn remove_first_key(session: &mut LiveCheckSession, nodes: &[String]) -> anyhow::Result<()> {
    let keys = session.ssh_keys.clone();
    for key in &keys {
        expect_logins(session, key, nodes, true).await?;
    }

    apply_keys(session, &keys[1..]).await?;
    expect_logins(session, &keys[0], nodes, false).await?;
    expect_logins(session, &keys[1], nodes, true).await
}

async fn apply_keys(session: &mut LiveCheckSession, keys: &[GeneratedSshKey]) -> anyhow::Result<()> {
    let forest = session.forest.clone();
    session.run(&["export", &forest, "--json", "--quiet"]).await?;
    let mut spec: Value =
        serde_json::from_str(&session.last_output()?).context("the exported spec is not JSON")?;

    spec["hetzner"]["ssh_keys"] = keys.iter().map(|key| json!(key.public_key)).collect();
    session.write_file("keys.yaml", &spec.to_string())?;
    session.run(&["apply", "-f", "keys.yaml", "--prune", "--yes"]).await
}

async fn use_key(session: &mut LiveCheckSession, key: &GeneratedSshKey) -> anyhow::Result<()> {
    session.run(&["config", "set", "machine.ssh.key_path", &key.public_path.to_string_lossy()]).await
}

async fn expect_logins(
    session: &mut LiveCheckSession,
    key: &GeneratedSshKey,
    nodes: &[String],
    is_listed: bool,
) -> anyhow::Result<()> {
    let forest = session.forest.clone();
    use_key(session, key).await?;

    for node in nodes {
        let is_accepted = session.start(&["ssh", &forest, node, "--", "true"])?.wait().await?.success();
        let outcome = if is_accepted { "accepted" } else { "refused" };
        session.record_command(&format!("the login was {outcome}"));
        ensure!(
            is_accepted == is_listed,
            "{node} has {outcome} the ssh key {}",
            key.public_key.fingerprint()
        );
    }
    Ok(())
}
