//! The test tiers: which Cargo test targets each one runs, and what it needs from the machine.

use std::path::PathBuf;
use std::time::Duration;

use crate::workspace;

const SYSTEM_TEST_PACKAGES: &[&str] = &[
    "apache2-bin",
    "bash",
    "binutils",
    "e2fsprogs",
    "haproxy",
    "iproute2",
    "libfaketime",
    "mount",
    "nftables",
    "openssh-client",
    "openssh-server",
    "openssl",
    "pebble",
    "python3",
    "sudo",
    "systemd",
    "tcpdump",
    "tcsh",
    "ufw",
    "util-linux",
    "wireguard-go",
    "wireguard-tools",
    "xfsprogs",
];
const WEBDAV_SERVER_PACKAGES: &[&str] =
    &["libnginx-mod-http-dav-ext", "lighttpd-mod-webdav", "nginx", "python3-pip", "rclone"];
const REAL_CLIENT_PACKAGES: &[&str] = &[
    "golang-github-nats-io-go-nats-dev",
    "golang-go",
    "mosquitto-clients",
    "python3-aiohttp",
    "python3-nacl",
];

/// The set of tests behind one `make` target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum TestTier {
    /// The tests that need no server, root or network
    Check,
    /// Those, and the tests with real nats-servers. Needs no root
    Default,
    /// The tests that need root or system packages, and one virtual machine scenario
    System,
    /// The slow and repeated scenarios, and every case of the exhaustive tests
    Slow,
    /// All other tiers, and all regular virtual machine scenarios
    Full,
}

impl TestTier {
    pub(super) fn make_target(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::Default => "test",
            Self::System => "test-system",
            Self::Slow => "test-slow",
            Self::Full => "test-full",
        }
    }

    pub(super) fn needs_root(self) -> bool {
        matches!(self, Self::System | Self::Slow | Self::Full)
    }

    /// Returns whether exhaustive tests run only a sample of their cases.
    pub(super) fn takes_samples(self) -> bool {
        matches!(self, Self::Check | Self::Default)
    }

    pub(super) fn suites(self) -> &'static [TestSuite] {
        match self {
            Self::Check => &[TestSuite::Offline],
            Self::Default => &[TestSuite::Offline, TestSuite::Nats],
            Self::System => &[TestSuite::System],
            Self::Slow => &[TestSuite::Offline, TestSuite::Slow],
            Self::Full => &[TestSuite::Offline, TestSuite::Nats, TestSuite::System, TestSuite::Slow],
        }
    }

    /// Returns the Debian packages that the test tier needs.
    pub(super) fn packages(self) -> Vec<&'static str> {
        let mut packages = Vec::new();
        if self.needs_root() {
            packages.extend(SYSTEM_TEST_PACKAGES);
        }
        if self.suites().contains(&TestSuite::Slow) {
            packages.extend(WEBDAV_SERVER_PACKAGES);
            packages.extend(REAL_CLIENT_PACKAGES);
            packages.extend(["dbus", "firewalld", "unbound"]);
        }
        packages
    }

    /// Returns the names of the test tier's virtual machine scenarios. An empty list selects all regular scenarios.
    pub(super) fn vm_scenarios(self) -> Option<Vec<String>> {
        match self {
            Self::Check | Self::Default | Self::Slow => None,
            Self::System => Some(vec!["power-on".to_owned()]),
            Self::Full => Some(Vec::new()),
        }
    }

    /// Returns the time limit of all [`Self::vm_scenarios`] together.
    pub(super) fn vm_time_limit(self) -> Duration {
        if self == Self::Full { Duration::from_hours(3) } else { Duration::from_mins(15) }
    }
}

/// A group of tests that have the same prerequisites.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TestSuite {
    /// Every test of the workspace that is not marked as ignored.
    Offline,
    /// The Cargo test target `nats`, whose tests run real nats-servers.
    Nats,
    /// The test targets named `system`, of the test kit and of morpheus.
    System,
    /// The Cargo test target `slow`, and the tests of other targets that are marked as slow.
    Slow,
}

impl TestSuite {
    /// Returns the options of `cargo build` that select the suite's executables.
    pub(super) fn cargo_targets(self) -> &'static [&'static str] {
        match self {
            Self::Offline => &["--tests"],
            Self::Nats => &["--test=nats"],
            Self::System => &["--test=system"],
            Self::Slow => &["--tests", "--test=system", "--test=slow"],
        }
    }

    /// Returns the directory of the forest-agent and the morpheus that the suite tests.
    pub(super) fn programs_dir(self) -> PathBuf {
        match std::env::var_os("FOREST_TEST_PROGRAMS") {
            Some(dir) => dir.into(),
            // These scenarios are limited by the CPU, of which unoptimized agents would take more than half.
            None if self == Self::Slow => workspace::root().join("target/release"),
            None => workspace::root().join("target/debug"),
        }
    }

    /// Returns the time after which a test counts as hung. It is at least twice what the suite's longest test takes
    /// beside the others on two cores.
    pub(super) fn time_limit(self) -> Duration {
        match self {
            Self::Offline | Self::Nats => Duration::from_mins(15),
            Self::System | Self::Slow => Duration::from_mins(45),
        }
    }

    /// Returns whether a test starts only when the CPU [has room](super::load) for it.
    pub(super) fn waits_for_idle_cpu(self) -> bool {
        matches!(self, Self::System | Self::Slow)
    }

    /// Returns whether a failed test runs a second time. `make test` has no retries, because a race seldom shows twice.
    pub(super) fn allows_retry(self) -> bool {
        matches!(self, Self::System | Self::Slow)
    }
}
