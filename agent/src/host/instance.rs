//! Identifies one installation of the agent.

use std::path::Path;

use sha2::{Digest, Sha256};

/// Returns a digest of the machine id and `state_dir` that distinguishes installations with the same node id.
///
/// A rebuilt machine has a new machine id, and two agents on one machine have different state directories. Without a
/// machine id, the digest also includes the installation id once the daemon has created it.
pub fn instance_digest(state_dir: &Path) -> String {
    compute_instance_digest(&std::fs::read_to_string("/etc/machine-id").unwrap_or_default(), state_dir)
}

fn compute_instance_digest(machine: &str, state_dir: &Path) -> String {
    let machine = machine.trim();
    let mut digest = Sha256::new()
        .chain_update(machine)
        .chain_update([0])
        .chain_update(state_dir.as_os_str().as_encoded_bytes());
    if matches!(machine, "" | "uninitialized")
        && let Ok(Some(id)) = forest_host::instance_id::load(state_dir)
    {
        digest.update([0]);
        digest.update(id);
    }
    const_hex::encode(&digest.finalize()[..8])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_instance_id_is_a_stable_digest_that_differs_per_state_directory() {
        let first = instance_digest(Path::new("/var/lib/forest-agent"));
        assert_eq!(first.len(), 16);
        assert_eq!(first, instance_digest(Path::new("/var/lib/forest-agent")));
        assert_ne!(first, instance_digest(Path::new("/var/lib/other")));
    }

    #[test]
    fn agent_instance_digest_includes_the_installation_id_only_without_a_machine_id() {
        let dir = tempfile::tempdir().unwrap();
        for machine in ["", "\n", "uninitialized\n", "3d1219c7c4c5404aaa1f6d2a48adfda4\n"] {
            let _ = std::fs::remove_file(dir.path().join("instance"));
            let without = compute_instance_digest(machine, dir.path());
            forest_host::instance_id::load_or_create(dir.path()).unwrap();
            let with = compute_instance_digest(machine, dir.path());
            assert_eq!(with == without, machine.len() > 20, "{machine:?}");
        }
    }
}
