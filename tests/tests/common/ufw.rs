//! An active ufw on a simulated host.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use forest_tests::netns::SimulatedHostsBridgeNetwork;

/// A private ufw config for one simulated host. `ip netns exec` mounts it at `/etc/ufw`.
pub(crate) struct UfwFixture {
    dir: PathBuf,
}

impl UfwFixture {
    /// Enables a fresh ufw that allows only SSH.
    pub(crate) fn enable(network: &SimulatedHostsBridgeNetwork, n: usize) -> Self {
        let ufw = Self { dir: PathBuf::from("/etc/netns").join(network.namespace(n)) };
        fs::create_dir_all(&ufw.dir).unwrap();
        let copied = Command::new("cp").arg("-a").arg("/etc/ufw").arg(ufw.dir.join("ufw")).status().unwrap();
        assert!(copied.success(), "ufw should be installed; run make test-system");
        // The reload installs rules that ufw omits on its first start and would otherwise add later.
        for command in [&["--force", "reset"][..], &["--force", "enable"], &["allow", "22/tcp"], &["reload"]]
        {
            network.run(n, &[&["ufw"], command].concat()).unwrap();
        }
        ufw
    }

    pub(crate) fn rules(&self) -> [String; 2] {
        ["user.rules", "user6.rules"].map(|name| fs::read_to_string(self.dir.join("ufw").join(name)).unwrap())
    }
}

impl Drop for UfwFixture {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
        // This succeeds only if the directory is empty.
        let _ = fs::remove_dir("/etc/netns");
    }
}
