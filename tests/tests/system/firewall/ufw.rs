//! An active ufw drops unknown traffic in its own chains, so the agent adds its rules to ufw as well.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use forest_tests::lab::{Lab, Reach};
use forest_tests::wait::until_value;

use super::{Scene, unmanage, until_peer, until_rules};

/// A private ufw config for one simulated host. `ip netns exec` mounts it at `/etc/ufw`.
struct Ufw {
    dir: PathBuf,
}

impl Ufw {
    /// Enables a fresh ufw that allows only SSH.
    fn enable(lab: &Lab, n: usize) -> Self {
        let ufw = Self { dir: PathBuf::from("/etc/netns").join(lab.host(n)) };
        fs::create_dir_all(&ufw.dir).unwrap();
        let copied = Command::new("cp").arg("-a").arg("/etc/ufw").arg(ufw.dir.join("ufw")).status().unwrap();
        assert!(copied.success(), "ufw should be installed; run make test-system");
        // The reload installs rules that ufw omits on its first start and would otherwise add later.
        for command in [&["--force", "reset"][..], &["--force", "enable"], &["allow", "22/tcp"], &["reload"]]
        {
            lab.run(n, &[&["ufw"], command].concat()).unwrap();
        }
        ufw
    }

    fn rules(&self) -> [String; 2] {
        ["user.rules", "user6.rules"].map(|name| fs::read_to_string(self.dir.join("ufw").join(name)).unwrap())
    }
}

impl Drop for Ufw {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
        // This succeeds only if the directory is empty.
        let _ = fs::remove_dir("/etc/netns");
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn active_ufw_gets_matching_rules_and_is_restored_when_unmanaged() {
    let scene = Scene::new(3);
    let ufw = Ufw::enable(&scene.lab, 1);
    let before = (scene.ruleset(), ufw.rules());
    assert_eq!(scene.reach(2, 22), Reach::Refused, "ufw should allow port 22, which has no listener");
    assert_eq!(scene.reach(2, 6222), Reach::Dropped, "ufw should drop other ports");

    let mut first = scene.node(1).start();
    until_rules(&first, 8);
    for port in [8222, 8223] {
        scene.until_open(3, port);
    }
    assert_eq!([6222, 6223].map(|port| scene.reach(2, port)), [Reach::Dropped; 2]);
    let second = scene.node(2).start();
    scene.until_registered(2);
    scene.until_open(2, 6222);
    assert_eq!([4222, 6222, 6223].map(|port| scene.reach(3, port)), [Reach::Dropped; 3]);
    until_rules(&first, 9);
    until_peer(&first);
    until_peer(&second);
    assert_ne!(ufw.rules(), before.1);

    unmanage(&mut first);
    let left = || (scene.ruleset(), ufw.rules());
    until_value("the original firewall rules are restored", left, |left| *left == before);
}
