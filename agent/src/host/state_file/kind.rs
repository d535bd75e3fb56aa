//! The table of the agent's files in `state_dir` and `runtime_dir`. The code takes its paths from this table, and so
//! does `uninstall`.
//!
//! `uninstall` cannot delete those directories as a whole. agent.yaml may name one that holds other files too, and an
//! interrupted `remount` leaves the share mounted below `runtime_dir`.

use std::path::PathBuf;

use forest_core::keys::NODE_KEY_FILE;
use forest_host::instance_id::INSTANCE_ID_FILE;
use forest_host::supervisor::{LOG_DIR, PID_RECORDS_FILE};

use crate::config::AgentSettings;

/// The directory of a file, and how long the file is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateFileScope {
    /// The file is in `state_dir`, and is kept as long as the node's data.
    State,
    /// The file is in `state_dir` and holds secrets, so every `uninstall` deletes it.
    Secret,
    /// The file is in `runtime_dir`, and is kept until the next boot.
    Runtime,
}

macro_rules! state_files {
    ($($(#[$doc:meta])* $kind:ident = ($scope:ident, $name:expr),)*) => {
        /// A file or directory of the agent. It stands for all files whose names differ only in their extensions, such
        /// as its lock and its temporary copies.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum StateFileKind {
            $($(#[$doc])* $kind,)*
        }

        /// The scope and the name of each [`StateFileKind`], in the order of its variants.
        const FILES: &[(StateFileScope, &str)] = &[$((StateFileScope::$scope, $name),)*];
    };
}

state_files! {
    /// Marker that this node has joined its cluster. If it is lost, the store shows whether this node is a member, and
    /// no bootstrap happens without consulting the store.
    JoinMarker = (State, "cluster.json"),
    /// The memory that the node's memory streams hold or reserve. If it is lost, the running server reports it again,
    /// and a start before that uses the configured limit.
    MemoryStreamDemand = (State, "memory-streams.json"),
    /// Identity of this node's JetStream store. If it is lost, the marker inside the store is used.
    StoreIdentity = (State, "store.json"),
    /// The mount point of a share that the agent does not mount itself. If it is lost, the current one is recorded.
    ShareVolume = (State, "share-volume.json"),
    /// Digest of the key of an encrypted store. If it is lost, the running server's key is recorded again.
    StoreEncryption = (State, "store.encryption.json"),
    /// Server version that last used the store, kept to prevent downgrades. If it is lost, the server's log and the
    /// store are used.
    EngineVersion = (State, "engine-version.json"),
    /// The node's certificate. If it is lost, a new one is issued.
    Certificate = (Secret, "certificate.json"),
    /// The automatic certificate, its key and the history of its orders. If it is lost, a new one is ordered.
    AcmeCertificate = (Secret, "acme.json"),
    /// The newest signed document that the node has accepted. If it is lost, the one on the share is verified against
    /// agent.yaml alone.
    SignedDocument = (Secret, "signed-document.json"),
    /// The signed documents that have removed members, one file for each key. If one is lost, that member must learn of its
    /// removal from another peer.
    RemovalDocument = (Secret, "removal-document.json"),
    /// Marker that this node was removed from its forest. If it is lost, the tombstone in the registry is used.
    RemovalMarker = (State, "removed"),
    /// Request for this node to leave the forest. If it is lost, the request is dropped.
    LeaveRequest = (State, "leave.json"),
    /// Request to restart the engine. If it is lost, the request is dropped.
    RestartRequest = (State, "restart.json"),
    /// The state before a change that has not passed the gate. If it is lost, the change counts as passed.
    Gate = (State, "gate.json"),
    /// The highest sequence numbers of the forest's streams. If it is lost, this node cannot report an earlier rollback.
    StreamHistory = (State, "stream-history.json"),
    /// The time for which each backlog has not moved. If it is lost, those times start again.
    Backlogs = (State, "backlogs.json"),
    /// The time of the last good backup. If it is lost, it is read from the share again.
    BackupHistory = (State, "backup-history.json"),
    /// The time and result of the last scheduled verification. If it is lost, the other nodes keep the schedule.
    VerificationHistory = (State, "verification-history.json"),
    /// The notifications that were sent. If it is lost, they are copied from the other nodes.
    Notifications = (State, "notifications.json"),
    /// A warning that only agents of release 0.1 write.
    #[expect(dead_code, reason = "this row makes `uninstall` delete it")]
    LostWork = (State, "lost-work.json"),
    /// Hash of the configuration that the engine was started with, kept until reboot. If it is lost, the process is
    /// assumed to match the current configuration.
    LaunchDigest = (Runtime, "launch-digest.json"),
    /// Digest of the binary that the engine was started from, kept until reboot. If it is lost, it is determined again.
    EngineBinary = (Runtime, "engine-binary.json"),
    /// Digests of the operator's options that a server cannot reload, kept until reboot. If the file is lost, a server
    /// with such options needs a restart.
    LoadedServerOptions = (Runtime, "nats-server.options.json"),
    /// Digest of the TLS files that a server has loaded, kept until reboot. If the file is lost, the server is reloaded.
    LoadedTlsFiles = (Runtime, "nats-server.tls.json"),
    /// The agent's recent panics, kept until reboot. If it is lost, the next one counts as the first.
    PanicHistory = (Runtime, "panics.json"),
    /// Lock that the running agent holds.
    InstanceLock = (State, "agent.lock"),
    /// Lock that `upgrade` and `remount` hold.
    UpgradeLock = (State, "upgrade.lock"),
    /// Format version of all these files.
    FormatVersion = (State, "format.json"),
    /// Random id of this installation.
    #[expect(dead_code, reason = "forest-host opens the file; this row makes `uninstall` delete it")]
    InstanceId = (State, INSTANCE_ID_FILE),
    /// The file with which an administrator lets this node bootstrap a planted forest again, once.
    BootstrapConsent = (State, "bootstrap"),
    /// The recent events.
    EventLog = (State, "events.json"),
    /// Copy of the registry.
    RegistryCache = (State, "registry.json"),
    /// Directory with the witness's stores.
    WitnessStores = (State, "witness"),
    /// The node's private key.
    NodeKey = (Secret, NODE_KEY_FILE),
    /// Copy of the cluster record.
    ClusterRecordCache = (Secret, "secrets.json"),
    /// Directory with NimsForest's files.
    EngineFiles = (Secret, "files"),
    /// Directory with the servers' logs, which contain whatever the engine printed of its variables.
    Logs = (Secret, LOG_DIR),
    /// Directory with the generations of the built-in share.
    BuiltInShare = (Secret, "share"),
    /// The control socket.
    ControlSocket = (Runtime, "control.sock"),
    /// The child processes, which the next agent adopts.
    PidRecords = (Runtime, PID_RECORDS_FILE),
    /// Locks that queue the updates of a registry, if the machine has no directory for locks.
    RegistryQueueLock = (Runtime, "registry-queue"),
    /// The registry as NimsForest reads it.
    RegistryView = (Runtime, "registry.json"),
    /// The leader lease that this node holds.
    HeldLease = (Runtime, "lease.json"),
    /// Configuration of the node's nats-server.
    EngineConfig = (Runtime, "nats-server.conf"),
    /// Configuration of the witness.
    WitnessConfig = (Runtime, "witness.conf"),
    /// Configuration of the ingress server.
    IngressConfig = (Runtime, "ingress.conf"),
    /// The part of the configuration that controls whether clients are admitted.
    ClientGate = (Runtime, "client-gate.conf"),
    /// The part of the configuration with the options of the store.
    StoreOptions = (Runtime, "store-options.conf"),
    /// Certificate and key for routes.
    RouteCertificate = (Runtime, "routes.pem"),
}

impl StateFileKind {
    /// Returns the name of the file, without its directory.
    pub const fn name(self) -> &'static str {
        FILES[self as usize].1
    }

    /// Returns the path of the file on the node that `settings` describes.
    pub fn path(self, settings: &AgentSettings) -> PathBuf {
        match FILES[self as usize] {
            (StateFileScope::State | StateFileScope::Secret, name) => settings.state_dir.join(name),
            (StateFileScope::Runtime, name) => settings.runtime_dir.join(name),
        }
    }
}

impl StateFileScope {
    /// Returns the names of all files that have this scope.
    pub fn file_names(self) -> Vec<&'static str> {
        FILES.iter().filter(|(scope, _)| *scope == self).map(|(_, name)| *name).collect()
    }
}
