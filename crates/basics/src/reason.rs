//! Reason codes: stable, machine-readable identifiers of the failures that a program may need to distinguish. The
//! message that accompanies a code may change in any release, but the code may not.
//!
//! Every code that either program reports is in the table below or in `commands`, from which `docs/reference/health.md` is generated. Errors
//! carry a [`Reason`], and a code that was read from another program is a [`ReceivedReasonCode`].

mod classes;
mod commands;
mod received;
mod status;
mod table;

use std::fmt;

use serde::{Serialize, Serializer};

use commands::reasons_with_those_of_commands;
pub use received::ReceivedReasonCode;
pub use status::HealthStatus;
use table::reasons;

reasons_with_those_of_commands! {
    section "Agent and configuration";
    /// No health check has completed yet.
    Starting = "starting", "wait for the agent to finish starting";
    /// The last health check is older than three poll intervals plus the maximum duration of a check.
    Stale = "stale", "check the agent's log to see what it is blocked on";

    /// The configuration file cannot be read.
    ConfigUnreadable = "config_unreadable", "run with sudo, or pass another file with --config";
    /// The configuration is invalid.
    ConfigInvalid = "config_invalid", "fix the reported setting";
    /// The agent's HTTP server has no endpoint with the requested path.
    NotFound = "not_found", "request one of the listed endpoints";

    /// No network interface has an address that `address: auto` can use.
    AddressNone = "address_none", "set `address` in agent.yaml";

    section "Share";
    /// The kernel does not support the cifs file system.
    ShareNoCifs = "share_no_cifs",
        "install the cifs kernel module (Ubuntu: linux-modules-extra); the agent retries automatically";
    /// The share's host name cannot be resolved.
    ShareNameNotResolved = "share_name_not_resolved",
        "check the host in share.source, and this machine's DNS";
    /// The share's host does not respond on TCP port 445.
    ShareUnreachable = "share_unreachable",
        "allow outbound TCP 445 to the share's host, and enable SMB on that host";
    /// The SMB server rejected the user name or password.
    ShareWrongPassword = "share_wrong_password", "write the correct password to share.password_file";
    /// The SMB server has no share or directory with the configured name.
    ShareNotFound = "share_not_found", "check the path in share.source";
    /// The SMB server's connection limit for this user has been reached.
    ShareConnectionLimit = "share_connection_limit",
        "close some of that user's connections, or give this node its own sub-account; the agent retries \
         automatically";
    /// The SMB server does not support encryption.
    ShareNoEncryption = "share_no_encryption",
        "enable SMB encryption on the server, or remove `seal` from share.options if the network is trusted";
    /// The share rejects file names that start with a dot.
    ShareDotNames = "share_dot_names",
        "allow file names that start with .registry on the server (Samba: `veto files`)";
    /// The SMB server denied access after login, or this process is not permitted to mount.
    SharePermission = "share_permission", "run the agent as root, and give the share's user write access";
    /// The password file is missing, unreadable or empty.
    SharePasswordFile = "share_password_file", "write the password to share.password_file, with mode 0600";
    /// mount(2) failed for another reason.
    ShareMountFailed = "share_mount_failed", "check the kernel log (`sudo dmesg`) for CIFS messages";
    /// The share is mounted but does not respond in time.
    ShareHung = "share_hung", "check the SMB server; the agent resumes automatically when it responds";
    /// The share is mounted but returns errors, and is being remounted.
    ShareDead = "share_dead", "wait for the agent to remount the share";
    /// Nothing is mounted at the mountpoint.
    ShareNotMounted = "share_not_mounted", "start the agent with `forest-agent run`, which mounts the share";
    /// The registry's directory was on a file system of its own, which is no longer mounted on this node.
    ShareVolumeMissing = "share_volume_missing",
        "mount it, and the agent resumes automatically; after a deliberate move, delete share-volume.json in state_dir";
    /// The member that keeps the built-in share does not serve it. Streams keep working.
    ShareHostUnreachable = "share_host_unreachable",
        "allow TCP port 8223 between the nodes, and run `morpheus node repair FOREST`, which starts that node or moves the share";
    /// A move of the built-in share has begun, and a majority of the members has yet to confirm it.
    ShareMoving = "share_moving", "unless a command is still running, finish the move with `morpheus node repair FOREST`";

    section "Registry";
    /// registry.json does not exist.
    RegistryMissing = "registry_missing",
        "if the share had forests, check its mount, and copy registry.json from a node's state directory; \
         otherwise create it with `morpheus plant`";
    /// registry.json cannot be parsed.
    RegistryCorrupt = "registry_corrupt",
        "wait for the agent to restore the last good copy, which it does once the file has stayed corrupt \
         for the stale timeout";
    /// registry.json cannot be parsed and no good copy exists.
    RegistryNoCopy = "registry_no_copy", "restore a valid registry.json";
    /// A corrupt copy of the registry has been quarantined.
    RegistryQuarantined = "registry_quarantined", "inspect the quarantined copy, then delete it";
    /// The registry or the cluster record has lost data: another program dropped keys that it does not know,
    /// or an old copy was restored.
    RegistryRolledBack = "registry_rolled_back", "wait for the agents to restore the missing data";
    /// The registry or the cluster record holds something that no member has signed, or did so in the last minute. It is
    /// ignored, and the agents remove it.
    ShareTampered = "share_tampered",
        "find out who can write to the share, and change its password if it has one";
    /// A file on the share or a backup has a format that this build cannot read. The file is
    /// left unchanged, and running servers continue.
    ShareFormat = "share_format", "upgrade forest-agent and morpheus to a version that reads this format";
    /// registry.json or its directory cannot be read.
    RegistryUnreadable = "registry_unreadable", "check the path and its permissions";
    /// The registry's file system does not respond in time.
    RegistryHung = "registry_hung", "check the file system that holds the registry";
    /// The registry's WebDAV server is unreachable, or its certificate is not trusted.
    RegistryUnreachable = "registry_unreachable",
        "check registry.url, this machine's network and the server's certificate";
    /// The registry's WebDAV server rejected the user name or password.
    RegistryWrongPassword = "registry_wrong_password", "check registry.username and registry.password";
    /// The registry's WebDAV server lacks the guarantees that prevent lost updates.
    RegistryServerUnsupported = "registry_server_unsupported",
        "serve the directory with another WebDAV server; docs/design/registry.md lists the tested ones";
    /// The registry's file system is full.
    RegistryFull = "registry_full", "free up space on the share";
    /// The registry's file system is read-only.
    RegistryReadOnly = "registry_read_only", "make the share writable for this user";
    /// Another process held the registry lease until the wait for it timed out.
    RegistryLeaseHeld = "registry_lease_held", "check the process that holds the lease";
    /// A write to the registry failed for another reason.
    RegistryWrite = "registry_write", "fix the reported error; the agent retries automatically";
    /// The forest is not in the registry.
    ForestUnknown = "forest_unknown", "check that morpheus and the node use the same directory on the share";
    /// This node has no registry entry yet.
    EntryMissing = "entry_missing", "wait for the agent to register the node";
    /// This node's registry entry is out of date.
    EntryDrifted = "entry_drifted", "wait for the agent to update the entry";
    /// In a hand-made forest, the registry has an entry that no agent has signed. That node gets no routes.
    EntryUnsigned = "entry_unsigned", "run forest-agent on the node that the entry names, or delete the entry from the registry";
    /// Another running node is registered with this node id.
    IdConflict = "id_conflict", "give one of the two nodes a different node_id";
    /// Another running node is registered with this address.
    AddressConflict = "address_conflict", "give one of the two nodes a different address";
    /// The node has been deliberately removed from the forest.
    Removed = "removed", "to add it again, run `forest-agent rejoin`";

    section "Node directories and store";
    /// node-info.json cannot be written.
    NodeInfoWrite = "node_info_write", "check the directory of node_info and its permissions";
    /// The JetStream store directory cannot be created or written.
    DataDir = "data_dir", "check engine.data_dir and its permissions";
    /// The service user that runs the servers does not exist, or cannot access the files that they need.
    EngineUser = "engine_user", "run `forest-agent install` again to create the user and its directories";
    /// This node's JetStream store is missing. The engine is not started on an empty directory.
    StoreMissing = "store_missing",
        "mount the store's volume, and the agent resumes automatically; if the store is permanently lost, run \
         `forest-agent restart --accept-empty-store`";
    /// The JetStream directory contains a different store than this node had. The engine is not started on
    /// it.
    StoreMismatch = "store_mismatch",
        "mount the correct volume, and the agent resumes automatically; to start with an empty store instead, move \
         the directory's contents aside and run `forest-agent restart --accept-empty-store`";
    /// state_dir or runtime_dir cannot be written, or this user may not use the control socket.
    StateDir = "state_dir", "check the permissions and free space of state_dir and runtime_dir";
    /// A task of the agent has panicked, which is a bug. The agent re-executes itself, and its servers keep running.
    AgentPanicked = "agent_panicked",
        "wait for the agent to reload, and report the panic that `morpheus logs FOREST` shows";
    /// The agent refused to reload, because agent.yaml or the installed binary failed its check. It keeps running.
    ReloadRefused = "reload_refused",
        "fix the reported error, then reload the agent again (under systemd, `sudo systemctl reload forest-agent`)";
    /// The node's state has a format that this forest-agent cannot read. Nothing was changed.
    StateFormat = "state_format",
        "install a forest-agent that reads this format, such as the version that last ran on this node";

    section "Engine";
    /// The engine binary does not exist.
    EngineMissing = "engine_missing", "install the binary at engine.binary, or set engine.download";
    /// The engine binary cannot be executed.
    EngineNotExecutable = "engine_not_executable",
        "chmod +x the file, and check that it is built for this machine's architecture";
    /// The engine binary is older than the newest server that wrote its store, and could lose messages.
    EngineDowngrade = "engine_downgrade",
        "install a server at least as new as the one that wrote the store; the agent then resumes \
         automatically";
    /// The binary is, or embeds, a nats-server older than the minimum supported version.
    EngineUnsupported = "engine_unsupported",
        "download a current nats-server from https://github.com/nats-io/nats-server/releases, or use a \
         NimsForest that embeds one";
    /// The download of the engine binary failed.
    DownloadFailed = "download_failed", "check engine.download.url, and that this machine can reach it";
    /// The downloaded file does not have the expected SHA-256 digest.
    DownloadSha256 = "download_sha256", "check that url and sha256 in engine.download refer to the same file";
    /// An environment variable for the engine cannot be resolved.
    EngineEnv = "engine_env", "fix the reported variable or file";
    /// NimsForest's files cannot be written to the state directory.
    EngineFiles = "engine_files", "make state_dir writable, or free space on its disk";
    /// The registry is unavailable and not cached. Starting the engine without its peers could split the
    /// forest.
    EngineWaitsForRegistry = "engine_waits_for_registry", "restore access to the registry";
    /// The engine is not running yet.
    EngineStarting = "engine_starting", "wait for the engine to start";
    /// The engine exited and will be restarted.
    EngineExited = "engine_exited", "check the engine's log";
    /// The engine exited five times within a minute.
    EngineCrashLoop = "engine_crash_loop", "check the engine's log";
    /// A port that the engine needs is in use.
    EnginePortTaken = "engine_port_taken",
        "stop the process that uses the port, or set a different port in `listen`";
    /// A listen address of the engine does not belong to this machine, or this user may not bind it.
    EngineListen = "engine_listen",
        "set `listen` in agent.yaml to addresses of this machine and ports that this user may bind";
    /// The engine rejected its configuration.
    EngineConfigRefused = "engine_config_refused", "correct the option that the message names, under `server` in the spec or in agent.yaml";
    /// The options under `server` are invalid, or a secret that they refer to is not set.
    ServerOptions = "server_options", "correct `server` in the spec or in agent.yaml, or set the secret";
    /// The store is encrypted, and could not be read with the configured key and cipher. Or agent.yaml adds a key to
    /// a store that already has streams.
    StoreEncryption = "store_encryption", "restore the previous server.jetstream.key and server.jetstream.cipher";
    /// The engine did not exit when asked to stop, and is being killed.
    EngineIgnoresTerm = "engine_ignores_term", "wait for the agent to kill it after the grace period";
    /// The engine is running but unresponsive, or its store does not recover. It is being restarted.
    EngineHung = "engine_hung",
        "wait for the restart; if this happens again, check the engine's log and its disk";
    /// The engine's configuration has changed in a way that requires a restart.
    EngineRestartNeeded = "engine_restart_needed",
        "run `morpheus node restart FOREST` (on a single node, `sudo forest-agent restart`) at a time when all nodes are up";
    /// The engine is logging at an excessive rate.
    EngineLogFlood = "engine_log_flood",
        "check the engine's log; its size is limited, so the oldest lines have been dropped";
    /// The engine has been stopped deliberately.
    EngineStopped = "engine_stopped", "see the current step for the cause";
    /// The store was written by a standalone server, and a clustered server would delete its streams.
    StandaloneStore = "standalone_store",
        "stop the standalone server and move its store out of engine.data_dir; then serve a copy of the store with a \
         plain nats-server, and move its streams with `nats stream backup` and `nats stream restore` \
         (see docs/guides/migration.md)";
    /// A stream or one of its consumers could not be read for a backup.
    SnapshotFailed = "snapshot_failed", "check the stream with `morpheus stream list FOREST`, then repeat the backup";
    /// A backup cannot be restored into the forest as it is.
    RestoreRefused = "restore_refused", "fix the reported problem, then repeat the restore; nothing was changed";
    /// The streams that a restore would replace could not be backed up first, so none of them was deleted.
    SafetyBackupFailed = "safety_backup_failed",
        "fix the problem, delete a damaged consumer, or add --no-safety-backup to replace the streams without a way back";
    /// A stream could not be restored, or differs from its backup.
    RestoreFailed = "restore_failed",
        "fix the reported problem, then repeat the restore; the streams that were completed are kept";
    /// The engine's store is full or unreadable, or belongs to another server.
    EngineStore = "engine_store", "check the free space and permissions of engine.data_dir";
    /// The agent has stopped the engine, including core NATS, because the file system of its store is almost full.
    DiskFull = "disk_full",
        "delete files outside the store or enlarge the disk, and the server starts by itself; to trim its streams \
         instead, pause their publishers and run `forest-agent restart --ignore-full-disk`";
    /// The server runs, but was stopped several times because its disk was almost full. Each stop frees some space,
    /// which the Raft logs of busy streams then take again.
    DiskFullRepeatedly = "disk_full_repeatedly",
        "delete files outside the store, enlarge the disk, or lower the limits of streams";
    /// The engine has logged a store error that no probe confirms, so the agent does not restart it. With NimsForest, a sender
    /// can cause such a line. The warning ends five minutes after the last one.
    StoreErrorLogged = "store_error_logged",
        "check the engine's log and its disk; if a stream accepts no messages, run `forest-agent restart`";
    /// The engine does not start, because its snapshot of the JetStream meta group is damaged. The streams' files
    /// are intact, but the repair needs another server's snapshot.
    MetaSnapshotDamaged = "meta_snapshot_damaged",
        "only while another server of the forest (a witness counts) is running with an intact snapshot, move the \
         directory `jetstream/$SYS/_js_/_meta_/snapshots` out of engine.data_dir, and nothing else; if every server \
         reports this, move nothing and copy the stores first, because that step would delete all streams";

    section "Cluster membership and access";
    /// The cluster record is not available and has never been read.
    SecretsMissing = "secrets_missing",
        "wait for the first node to create it, or restore access to the share";
    /// The share has no valid cluster record, although the forest has been bootstrapped.
    SecretsLost = "secrets_lost",
        "start the agent on a node that has a cached copy, or restore secrets/FOREST.json";
    /// The node is hand-made, because it pins no operator key, but morpheus has planted the forest on its share.
    OperatorUnpinned = "operator_unpinned",
        "uninstall this node and list its machine under `machines:` in the forest's spec, or choose another forest_id; if \
         the forest was never planted, a client of the share is compromised (docs/guides/runbook.md)";
    /// The share holds a document that no trusted operator key has signed. It is ignored.
    UnsignedChange = "unsigned_change",
        "run `morpheus auth operator sign FOREST` to restore the signed document; if no operator made the change, a \
         client of the share is compromised (docs/guides/runbook.md)";
    /// The signed document on the share is older than one that was already accepted. It is ignored.
    DocumentOutdated = "document_outdated",
        "run `morpheus auth operator sign FOREST`; unless the share was restored from a backup, a client of the share is \
         compromised (docs/guides/runbook.md)";
    /// The signed document on the share belongs to another forest, or to another instance of this one. It is ignored.
    DocumentForeign = "document_foreign",
        "run `morpheus auth operator sign FOREST`; on a node that has missed the recovery of a lost key, run the \
         command that the recovery printed (docs/guides/operators.md)";
    /// Two validly signed documents conflict: they have the same counter, or the later one drops a revocation.
    DocumentForked = "document_forked", "run `morpheus node repair FOREST`, which keeps every revocation";
    /// Too few members respond to tell which signed document is current, so nothing was signed.
    MajorityUnreachable = "majority_unreachable",
        "bring the missing members back, or restore this machine's network; `morpheus doctor FOREST` shows the ways out";
    /// A change was signed, but no majority of the members has stored it. It may still take effect.
    ChangeUncommitted = "change_uncommitted",
        "run `morpheus doctor FOREST`, and run the command again once most members respond";
    /// The forest's signed document is not on the share.
    DocumentMissing = "document_missing",
        "run `morpheus auth operator sign FOREST`; on a hand-made node, remove `operator` from agent.yaml";
    /// The signed document does not list the node's key, so the node starts no server.
    NotAdmitted = "not_admitted",
        "run `morpheus node repair FOREST` if the node has lost its key; a new machine joins only through `machines:` in \
         the spec";
    /// A node presents the prepared root CA, because it joined after the key of the current one was lost.
    RotationUnfinished = "rotation_unfinished",
        "run `morpheus auth rotate FOREST --ca`, give its bundle to the clients, and finish the rotation";
    /// This machine has no operator key, or the forest does not list its key.
    OperatorKey = "operator_key",
        "copy secrets.operator_key from the machine that planted the forest, have an operator run `morpheus \
         auth operator add FOREST KEY`, or run `morpheus auth operator recover FOREST` if the key is lost";
    /// The store is empty, and the meta group that the node must join has no leader yet.
    WaitsForFounder = "waits_for_founder", "wait for a meta leader, or start the forest's existing nodes";
    /// This node bootstrapped the forest, its store is empty, and no member reports a meta leader. Waiting
    /// will not help.
    FounderLost = "founder_lost",
        "mount the store's volume, or start the nodes that hold the forest's data; only if you have confirmed \
         that no machine has a store, tear down the forest and plant it again (manually: stop all agents; remove the forest's registry \
         entries, secrets/FOREST.json and secrets/.FOREST.last-good.json from the share; remove \
         registry.json, secrets.json, cluster.json, store.json and the witness's store witness/ from each \
         state_dir; create an empty file named bootstrap in one state_dir)";
    /// The store belongs to a previous forest with the same name.
    BootstrapMismatch = "bootstrap_mismatch",
        "back up its data, move engine.data_dir aside, then run `forest-agent restart --accept-empty-store`";
    /// The meta group has lost its quorum.
    QuorumLost = "quorum_lost",
        "start the missing members, or restore the network between the nodes; docs/guides/runbook.md describes the \
         recovery from machines that are permanently lost";
    /// A member of the meta group is lagging or unreachable.
    MemberNotCurrent = "member_not_current",
        "run `morpheus doctor FOREST` to find out whether that node is down; it is never peer-removed automatically";
    /// The server is running but is not a member of the meta group yet.
    NotMember = "not_member", "wait for it to join, which takes five minutes after a peer-remove";
    /// The witness, the extra server that gives a small forest its quorum, is not running.
    WitnessDown = "witness_down", "check `morpheus logs FOREST`";
    /// No nats-server binary is available to run the witness.
    NoWitness = "no_witness",
        "install a current nats-server (https://github.com/nats-io/nats-server/releases), or set \
         engine.server.binary";
    /// The node is leaving the forest permanently, or is waiting for another node to finish leaving.
    Leaving = "leaving", "wait for the leave to finish; it continues in the background";
    /// The node cannot leave, because the remaining nodes would have no quorum.
    LeaveQuorum = "leave_quorum",
        "bring the unreachable nodes back first; `morpheus doctor FOREST` shows why they are unreachable";
    /// The node cannot leave, because it is the forest's only node.
    LeaveLastNode = "leave_last_node",
        "tear down the whole forest with `morpheus teardown FOREST`, or add a node first; --force \
         --accept-data-loss destroys the listed data";
    /// The node cannot leave, because streams would be lost.
    LeaveStreams = "leave_streams",
        "move or delete the listed streams; --force --accept-data-loss destroys them";
    /// An operation was refused, because it could lose data or spread the damage of a diverged replica.
    DataAtRisk = "data_at_risk",
        "see the plan with --dry-run; remove the cause, or pass --accept-data-loss to accept the listed losses";
    /// A new limit is below what existing streams or consumers need.
    LimitTooLow = "limit_too_low", "raise the limit in the spec, or first change or delete what exceeds it";
    /// A declared stream or consumer is invalid, finds no room, or differs from the existing one in a fixed field.
    DeclarationRefused = "declaration_refused",
        "correct the spec, and apply it again; `morpheus export FOREST --streams` shows the current values";
    /// A declared stream or consumer could not be read, created, changed or reached.
    DeclarationFailed = "declaration_failed", "correct the spec or check `morpheus stream list FOREST`, then apply it again";
    /// `apply --check` found that the forest differs from the spec.
    SpecDrift = "spec_drift", "run `morpheus apply -f FILE`, or update the file from `morpheus export FOREST`";
    /// After an operation, a stream or a consumer is worse off than its plan announced.
    DataRegression = "data_regression",
        "unless clients deleted that data meanwhile, check `morpheus stream list FOREST` and the logs before the next \
         operation, and look for a copy with `morpheus backup list FOREST`";
    /// A compromised node has not been locked out completely yet.
    RevocationUnfinished = "revocation_unfinished",
        "fix the reported problem, then run `morpheus auth revoke FOREST NODE` again";
    /// The machine has the ssh destination or the host key of a revoked node.
    MachineRevoked = "machine_revoked",
        "use another machine; if you control this one again and have reinstalled it, add --accept-revoked-machine";
    /// The node to be removed as dead is still running.
    NodeAlive = "node_alive", "run `sudo forest-agent leave` on that node instead";
    /// The ingress server on this node is not accepting external clients.
    IngressUnavailable = "ingress_unavailable", "if this persists, check `morpheus logs FOREST`";
    /// The agent on this node is not accepting connections on a `tls_port` of the spec.
    TlsPortUnavailable = "tls_port_unavailable", "if this persists, check `morpheus logs FOREST`";
    /// The agent on this node is not accepting clients on the port of `clients.private`.
    PrivatePortUnavailable = "private_port_unavailable",
        "stop the program that uses the port, or change `clients.private.port`";
    /// This node's server certificate expires soon and has not been renewed.
    CertificateExpiring = "certificate_expiring",
        "check this machine's clock and the agent's log, then run `forest-agent restart`";
    /// The certificate that the operator supplied for external clients expires soon.
    SuppliedCertificateExpiring = "supplied_certificate_expiring",
        "renew the files of clients.certificate, then run `morpheus apply -f FILE`";
    /// The certificate that the operator supplied for external clients has expired.
    SuppliedCertificateExpired = "supplied_certificate_expired",
        "renew the files of clients.certificate, then run `morpheus apply -f FILE`";
    /// This node has no automatic certificate for the current host names yet.
    AcmeCertificateMissing = "acme_certificate_missing", "if this persists, run `morpheus doctor FOREST` for the cause";
    /// This node has been failing to renew its automatic certificate.
    AcmeRenewalFailing = "acme_renewal_failing", "run `morpheus doctor FOREST` for the cause";
    /// This node's automatic certificate has expired.
    AcmeCertificateExpired = "acme_certificate_expired", "run `morpheus doctor FOREST` for the cause";
    /// No certificate can be ordered, because the node has no public address.
    AcmeNoPublicAddress = "acme_no_public_address",
        "give the machine a public address, or name your own files in clients.certificate";
    /// No certificate can be ordered, because the agent cannot listen on port 80.
    AcmePortUnavailable = "acme_port_unavailable", "stop the program that uses port 80 on that node; the agent then continues";
    /// No certificate is ordered, because a host name does not resolve to a node of the forest.
    AcmeNameUnresolved = "acme_name_unresolved", "point the name's A and AAAA records at the nodes; the agents then continue";
    /// The CA could not validate a host name or an address on port 80.
    AcmeValidationFailed = "acme_validation_failed",
        "let everyone reach port 80 at the nodes' addresses, and remove other addresses from DNS; the agents then continue";
    /// The node postpones its order, to stay within the CA's limits.
    AcmeOrderPostponed = "acme_order_postponed", "wait for that time; the agent then orders by itself";
    /// A host name with automatic certificates also leads to an address that is no node's.
    AcmeForeignAddress = "acme_foreign_address", "delete those DNS records";
    /// The CA cannot be reached, or has refused an order.
    AcmeOrderFailed = "acme_order_failed",
        "check that the node can reach the CA, and that the CA accepts the host names; the agent keeps trying";
    /// A stream has a replica on the witness, which must not hold data.
    StreamOnWitness = "stream_on_witness", "wait for the agent to move the replica";
    /// The engine rejected its new configuration on reload.
    EngineReloadRefused = "engine_reload_refused",
        "fix the reported error; the engine keeps running with its previous configuration";
    /// The engine did not confirm the reload of its configuration.
    EngineReloadUnconfirmed = "engine_reload_unconfirmed", "wait for the agent to retry the reload";

    section "NimsForest";
    /// NimsForest is held on the active node while the agent prepares its streams.
    NimsforestPreparingStore = "nimsforest_preparing_store",
        "wait for NimsForest to start, which it does as soon as its store is ready";
    /// NimsForest is stopped while a command restores or repairs its streams.
    NimsforestSuspended = "nimsforest_suspended",
        "wait for the command to finish; if it was interrupted, run `morpheus node repair FOREST`";
    /// NimsForest is running but not fully operational, or no node has taken it over yet.
    NimsforestNotReady = "nimsforest_not_ready", "wait; if this persists, check the NimsForest log";
    /// The node needs a nats-server beside NimsForest, and that is missing or lacks the minor version that NimsForest embeds.
    NimsforestNoServer = "nimsforest_no_server",
        "add one with `morpheus upgrade FOREST --engine-version 2.12.8`, or on a hand-made node install it at the path of \
         engine.server.binary";
    /// This build of NimsForest cannot be held between the start of its server and that of its application, so it cannot
    /// be a standby.
    NimsforestCannotBeHeld = "nimsforest_cannot_be_held",
        "use a build of NimsForest that docs/guides/nimsforest.md names; a script that starts it must leave its \
         standard output alone";
    /// NimsForest has exited, because its store needs more than ten seconds to load after a kill or a power failure. A
    /// nats-server can load it, and leave it in a state that loads quickly.
    NimsforestSlowLoad = "nimsforest_slow_load",
        "wait for the agent's repair; if the forest has no nats-server for that, add one with `morpheus upgrade FOREST \
         --engine-version 2.12.8`";
    /// The node that runs NimsForest is unreachable, and a forest of two nodes cannot fail over
    /// automatically.
    NimsforestNoFailover = "nimsforest_no_failover",
        "start that node again; automatic failover needs three or more nodes, so add one with `morpheus grow FOREST \
         --nodes 1` (on your own machines, with --machine USER@HOST)";
    /// NimsForest streams have only one replica although the forest has three or more nodes. A node is
    /// unreachable or has just joined.
    NimsforestUnderReplicated = "nimsforest_under_replicated",
        "start the unreachable node; the streams are then scaled up automatically";
    /// A sync of NimsForest's store has failed within the last minute, so recent messages may not be on disk.
    StoreSyncFailed = "store_sync_failed",
        "check the disk of engine.data_dir with `df` and `journalctl -k`; with three or more nodes, run \
         `sudo forest-agent promote` on another one";
    /// A sync of NimsForest's store takes more than five seconds, so a power failure can lose more than `jetstream.sync`
    /// allows.
    StoreSyncSlow = "store_sync_slow",
        "stop other programs that write much to the file system of engine.data_dir, or give the store its own volume";
    /// The file system of NimsForest's store cannot sync every write, so a power failure of several nodes can lose the
    /// messages of the last second.
    StoreSyncUnsupported = "store_sync_unsupported",
        "put engine.data_dir on ext4 or XFS, or accept this by setting `jetstream.sync: 1s` in the spec";
    /// NimsForest failed to start, because consumers from its previous run still exist on its work queue
    /// stream.
    NimsforestWorkQueue = "nimsforest_work_queue",
        "wait for the agent to delete those consumers and restart NimsForest; no data is lost";
    /// NimsForest's consumer is already bound by another node.
    NimsforestConsumerBound = "nimsforest_consumer_bound",
        "run NimsForest on only one node of the cluster; this is a known limitation of NimsForest";
    /// NimsForest could not reach any peer's cluster port.
    NimsforestNoRoute = "nimsforest_no_route", "check that the peers are running and allow inbound TCP 6222";
    /// NimsForest cannot read node-info.json.
    NimsforestNodeInfo = "nimsforest_node_info", "check node_info in agent.yaml";
    /// NimsForest found only loopback addresses.
    NimsforestNoAddress = "nimsforest_no_address", "give this machine an IPv6 address";

    /// NimsForest is running, but components defined in its forest.yaml have not started.
    NimsforestRuntime = "nimsforest_runtime",
        "fix the reported error in forest.yaml or a file that it references, and deploy it with \
         `morpheus apply -f FILE`; if the node has its own files, run `sudo forest-agent restart` there";
    /// The AI service is down or refuses NimsForest's requests. The events that need it wait in order, and are tried again.
    NimsforestAiUnavailable = "nimsforest_ai_unavailable",
        "wait, because no event is lost; `morpheus queue list FOREST --state waiting` shows them";
    /// Telegram is down or refuses NimsForest's replies. Their events wait in order, and are tried again.
    NimsforestTelegramUnavailable = "nimsforest_telegram_unavailable",
        "wait, because no event is lost; `morpheus queue list FOREST --state waiting` shows them";
    /// NimsForest cannot write to HUMUS or to its log. Events wait in order, and are tried again.
    NimsforestCannotWrite = "nimsforest_cannot_write",
        "fix the problem of the disk or of HUMUS that `morpheus doctor FOREST` names; no event is lost";
    /// Events wait on a subject that no tree watches. They expire after 24 hours.
    NimsforestEventsUnwatched = "nimsforest_events_unwatched",
        "make a tree of forest.yaml watch that subject, and deploy it with `morpheus apply -f FILE`; \
         `morpheus queue list FOREST --state waiting` shows the events";
    /// Another process uses the port for NimsForest's webhooks or its management API.
    NimsforestPortTaken = "nimsforest_port_taken",
        "stop that process, or set NIMSFOREST_WEBHOOK_ADDR or NIMSFOREST_API to a free port (8225 cannot be changed), \
         then run `morpheus node restart FOREST` (on a single node, `sudo forest-agent restart`)";
    /// A webhook was refused in the last ten minutes, because its body is too large or is not what NimsForest expects.
    NimsforestWebhookUnfit = "nimsforest_webhook_unfit",
        "make the sender use JSON and smaller events (see docs/guides/webhooks.md), and send that event again; the warning \
         ends after ten minutes";
    /// NimsForest has refused webhooks that were stored during a failover, whose senders got status 202. They are kept
    /// for a day. Status 401 means that they are forged, or that a secret is wrong.
    NimsforestWebhooksRefused = "nimsforest_webhooks_refused",
        "correct the source's secret or path if it is wrong, and run `morpheus queue replay FOREST`; if they are \
         forged, find them with `morpheus queue list FOREST --state parked`, and discard them by id or source";
    /// Webhooks that were stored during a failover still wait, although NimsForest has been operational for a minute.
    NimsforestWebhooksWaiting = "nimsforest_webhooks_waiting",
        "if their number does not fall, find NimsForest's error with `morpheus logs FOREST`; the agent keeps \
         trying";
    /// A write of NimsForest to KV_SOIL has failed, as for a name that is no valid key. NimsForest does not repeat it, so
    /// only HUMUS may have that task.
    NimsforestWriteLost = "nimsforest_write_lost",
        "fix the quoted cause, find the event with `morpheus queue list FOREST --state finished`, and replay it by its id; \
         the warning ends a minute after the last such write";
    /// NimsForest has made no progress with an event for two minutes, often because a request to the AI service hangs. After
    /// five minutes, the agent restarts it, and the event is repeated. The third time, the event is parked.
    NimsforestStalled = "nimsforest_stalled",
        "wait for that restart, or run `morpheus node restart FOREST`; if it happens again, find the last component that \
         got the event with `morpheus logs FOREST`";
    /// Events have failed, and were parked. They stay until you replay or discard them.
    NimsforestEventsParked = "nimsforest_events_parked",
        "read them with `morpheus queue show FOREST`; then fix the cause and run `morpheus queue replay FOREST`, or run \
         `morpheus queue discard FOREST`";
    /// A command names an event that is not stored under that id, or whose state does not allow the action.
    EventUnknown = "event_unknown", "run `morpheus queue list FOREST` for the ids, which change with an event's state";
    /// RIVER has as many events as it may hold, and refuses further ones.
    NimsforestQueueFull = "nimsforest_queue_full",
        "wait until NimsForest has caught up; `morpheus queue list FOREST` shows which events wait, and \
         `morpheus queue discard FOREST --state waiting --source NAME` deletes those of one source";
    /// NimsForest's events do not stay stored until they are finished, so a stop or a crash can lose some.
    NimsforestMayLoseEvents = "nimsforest_may_lose_events",
        "upgrade every node with `morpheus upgrade FOREST --bundled-agent`, and run the build of NimsForest that \
         docs/guides/nimsforest.md names";
    /// NimsForest has stopped unexpectedly. Its next run repeats the events that it had not finished.
    NimsforestExited = "nimsforest_exited", "if it happens again, find the cause with `morpheus logs FOREST --errors`";
    /// NimsForest cannot decode a message in HUMUS, and receives it again without end.
    NimsforestUndecodableMessage = "nimsforest_undecodable_message",
        "find the message with `morpheus stream read FOREST HUMUS`, and delete it with `nats stream rmm HUMUS SEQUENCE`; \
         the warning ends a minute later";
    /// This version of NimsForest does not log the end of its start, so the agent assumes that it works.
    NimsforestUntestedVersion = "nimsforest_untested_version",
        "test restarts and failover with this version before you rely on them, or install another release \
         with `morpheus upgrade FOREST --engine-binary FILE`";
    /// NimsForest has no API key for an AI service, so its nims fall back to simple rules.
    NimsforestNoKey = "nimsforest_no_key",
        "set ANTHROPIC_API_KEY or OPENAI_API_KEY (in engine.env_file, or with `morpheus env FOREST \
         ANTHROPIC_API_KEY`), then run `morpheus node restart FOREST` (on a single node, `sudo forest-agent restart`)";

    section "NATS and JetStream";
    /// The NATS monitoring port does not respond.
    NatsUnreachable = "nats_unreachable", "check the engine's log";
    /// The NATS server reports that it is unhealthy.
    NatsUnhealthy = "nats_unhealthy", "fix the error that the server reports";
    /// The NATS server has started, and is still reading its streams from disk.
    StoreLoading = "store_loading", "wait for the server to finish, because a restart would make it start over";
    /// A different NATS server responds on the monitoring port.
    NatsWrongServer = "nats_wrong_server",
        "stop the other nats-server, or set a different port in `listen.monitor`";
    /// A round trip on the NATS client port failed.
    NatsNoRoundTrip = "nats_no_round_trip", "check the engine's log";
    /// The NATS server works, but keeps responding late.
    ServerSlow = "server_slow",
        "check the machine for a lack of CPU or memory and for a slow disk; if there is none, run `forest-agent restart`; `morpheus stream rebalance FOREST` moves its leaders away";
    /// JetStream is not enabled.
    JetstreamDisabled = "jetstream_disabled", "check the engine's log; the store may be full or unreadable";
    /// The meta group has no leader.
    JetstreamNoLeader = "jetstream_no_leader", "start enough nodes for a quorum";
    /// The JetStream API does not respond.
    JetstreamApiUnreachable = "jetstream_api_unreachable", "wait; if this persists, check the engine's log";

    section "Streams and consumers";
    /// A stream, bucket or object store that the spec declares does not exist.
    StreamMissing = "stream_missing",
        "restore it if a backup has it; otherwise run `morpheus apply -f FILE`, which creates it empty";
    /// A consumer that the spec declares does not exist.
    DeclaredConsumerMissing = "declared_consumer_missing",
        "run `morpheus apply -f FILE`; the new consumer starts where its deliver_policy says";
    /// A stream or a consumer differs from its declaration in the spec.
    DeclarationDrift = "declaration_drift",
        "run `morpheus apply -f FILE`, or first copy the current values from `morpheus export FOREST --streams`";
    /// A stream or a bucket has reached `max_bytes`, refuses new messages, and will not make room by itself.
    StreamFull = "stream_full", "raise its max_bytes";
    /// An account has no room for another message within `max_file` or `max_mem`.
    AccountFull = "account_full", "raise the limit in the spec and run `morpheus apply -f FILE`, or delete messages";
    /// An account is above 85 % of `max_file` or `max_mem`.
    AccountNearlyFull = "account_nearly_full",
        "raise the limit in the spec and run `morpheus apply -f FILE`, or limit the account's streams";
    /// A stream mirrors or sources from a stream that does not exist.
    OriginMissing = "origin_missing", "create the origin, or correct its name";
    /// A stream has failed for 20 seconds to read a source or the stream that it mirrors.
    OriginFailing = "origin_failing",
        "correct the error that the server reports; a copy across accounts must import the service $JS.FC.>";
    /// A stream has heard nothing for 30 seconds from an origin in another account or domain.
    OriginSilent = "origin_silent", "check the origin's server, and the leaf connection or the imports that lead to it";
    /// The file system of a node's store is more than 90 % full, mostly of streams.
    DiskFilledByStreams = "disk_filled_by_streams",
        "enlarge the disk, or limit the largest streams in `morpheus stream list FOREST`";
    /// The file system of a node's store is more than 90 % full, mostly of files other than streams.
    DiskFilledByOtherFiles = "disk_filled_by_other_files",
        "delete other files from the file system of the node's store, or enlarge it";
    /// A stream exists, but no responding server runs a replica of it.
    StreamOffline = "stream_offline",
        "bring its node back with `morpheus node repair FOREST`; the messages are lost if the node is removed, or \
         recreated without its store; if all nodes are up, look for the stream's name in `morpheus \
         logs FOREST`";
    /// A stream has had no leader for ten seconds, and cannot accept messages.
    StreamLeaderless = "stream_leaderless",
        "bring back a majority of its nodes with `morpheus node repair FOREST`; if they are all up and no store is full, \
         look for the stream's name in `morpheus logs FOREST`";
    /// A stream works, but one of its replicas is on an unreachable node or is not running.
    StreamReplicaDown = "stream_replica_down",
        "run `morpheus node repair FOREST` before you stop another node; if the node is up, look for the stream's name \
         in `morpheus logs FOREST`";
    /// A stream is assigned to fewer nodes than its configured or declared number of replicas.
    /// This includes a stream of MQTT that has fewer than three replicas in a forest of three or more nodes.
    StreamUnderReplicated = "stream_under_replicated",
        "if the forest is too small, run `morpheus grow FOREST --nodes 1` (on your own machines, with --machine USER@HOST); \
         for a declared stream, run `morpheus apply -f FILE`";
    /// A replica of a stream lacks messages that another one has, or has other contents.
    StreamDiverged = "stream_diverged",
        "run `morpheus stream verify FOREST`, which shows whether a repair is safe, before you add, remove or replace a node";
    /// A stream has stopped reading a source or the stream that it mirrors, although that stream works.
    StreamSourceStalled = "stream_source_stalled",
        "if the stream has several replicas, run `nats stream cluster step-down STREAM`, after which a work queue \
         may repeat or skip jobs; if it has one, restart its node with `morpheus node restart FOREST NODE`";
    /// A restore has kept a stream closed to publishers for 20 seconds. It is still running, or was interrupted.
    StreamClosed = "stream_closed",
        "wait for the restore; if it was interrupted, run `morpheus node repair FOREST`";
    /// A stream has lost its newest messages and assigns their sequence numbers again, as after a power loss or a
    /// return to an old disk snapshot.
    StreamRolledBack = "stream_rolled_back",
        "unless the stream has been restored, look for a copy with `morpheus backup list FOREST`; publish only the \
         messages that it still lacks, and then run `morpheus doctor FOREST --acknowledge`";
    /// A mirror is beyond the end of its origin, so it skips new messages until the origin reaches it.
    MirrorAhead = "mirror_ahead", "save the messages that only the mirror has, and then create the mirror again";
    /// For 20 seconds, no server that answered has led a stream, and another one has not answered in time.
    StreamUnreadable = "stream_unreadable",
        "run `morpheus stream list FOREST` to see why a server was not read, and check the load of its machine";
    /// A stream has fewer than three replicas in a forest of three or more nodes. This is only a notice.
    StreamNotFaultTolerant = "stream_not_fault_tolerant",
        "to keep a stream available when a node fails, run `nats stream edit STREAM --replicas 3`, or set its num_replicas \
         if the spec declares it";
    /// In a forest of several machines, a stream has messages and only one replica. Mirrors, and streams that the spec
    /// declares with `num_replicas: 1`, do not count. Neither does a forest of two nodes that schedules backups.
    StreamSingleCopy = "stream_single_copy",
        "give the stream three replicas, or declare it with one and schedule backups as in docs/guides/backup.md";
    /// A consumer has been offline or without a leader for 20 seconds, although its stream works.
    ConsumerUnavailable = "consumer_unavailable",
        "bring its node back with `morpheus node repair FOREST`; if all nodes are up, look for the consumer's name in \
         `morpheus logs FOREST`";
    /// A consumer works, but a server has not run the replica that is assigned to it for 20 seconds.
    ConsumerReplicaDown = "consumer_replica_down",
        "if it exceeds a limit in the spec's server section, raise or remove that limit and apply the spec again; \
         otherwise look for its name in `morpheus logs FOREST`";
    /// A consumer that NimsForest or an MQTT server needs has been missing or without its subscriber for 20 seconds.
    ConsumerMissing = "consumer_missing",
        "for RIVER, wait until the agent has restarted NimsForest; for HUMUS, run `morpheus node restart FOREST`; for MQTT, \
         apply the spec once without clients.mqtt and once with it, which restarts the external listeners";
    /// A consumer's position is beyond the end of its stream, so it skips new messages until the stream reaches it.
    ConsumerAhead = "consumer_ahead",
        "run `morpheus node repair FOREST`, and then repeat the work that the consumer has skipped";
    /// A client of a limited user waits for replies in an inbox to which that user may not subscribe.
    InboxDenied = "inbox_denied",
        "set the client's inbox prefix to `_INBOX_NAME`, where NAME is its user, or let that user subscribe to `_INBOX.>`, \
         which shows it the replies to other clients of its account";
    /// A server is at `max_connections`. Or for a minute, an account has been at `max_streams`, or a stream at
    /// `max_consumers`, or at `max_msgs` with `discard: new`.
    LimitReached = "limit_reached", "remove what is no longer needed, or raise the limit that `morpheus doctor FOREST` names";
    /// Messages have waited for a consumer without progress for ten minutes or its `stuck_after`, and for at least twice its
    /// `ack_wait` or longest backoff. A work queue that has no consumer is reported under its own name.
    ConsumerStuck = "consumer_stuck",
        "check that its application is running and acknowledges messages; if it runs only now and then, set the \
         consumer's stuck_after in the spec if it is declared, or else forest.stuck_after in the metadata";
    /// A work queue has held jobs for a minute that have used up their consumer's `max_deliver`.
    JobsFailed = "jobs_failed",
        "fix the cause, and run `morpheus stream replay FOREST STREAM`";
    /// A source or a mirror has been behind its origin for ten minutes, and has copied nothing in that time.
    StreamCopyStuck = "stream_copy_stuck",
        "raise the limit of the stream that refuses the next message, such as max_msgs or max_msg_size; otherwise look \
         for its name in `morpheus logs FOREST`";
    /// The consumer of a clean MQTT session has outlived its client, as after a crash, and has held messages for ten minutes.
    MqttConsumerOrphaned = "mqtt_consumer_orphaned",
        "run `nats consumer rm STREAM CONSUMER`, which loses nothing, because no client can resume a clean session";
    /// A node's file or memory store is above 85 % of its limit.
    StoreNearlyFull = "store_nearly_full",
        "enlarge the disk, or raise the limit in the jetstream section of the spec and run `morpheus apply -f FILE`; \
         to delete old messages instead, limit undeclared streams with `nats stream edit STREAM --max-age AGE`, or \
         run `nats stream purge STREAM --keep N`";
    /// A node's file or memory store has reached its limit. Its server refuses new messages and gives up its leaders, so
    /// a stream whose replicas are all full cannot be read either.
    StoreFull = "store_full",
        "enlarge the disk, or raise jetstream.max_file_store or max_memory_store in the spec and run `morpheus apply \
         -f FILE` (in agent.yaml, reload the agent); to delete an undeclared stream's oldest messages instead, run \
         `nats stream edit STREAM --max-bytes SIZE --discard old`, which takes effect even if it times out";
    /// The stream inventory was requested by a caller that is not the node itself, a peer or an operator.
    StreamsHidden = "streams_hidden",
        "run `morpheus stream list FOREST` with an operator key that the nodes trust and a correct clock, or `sudo \
         forest-agent streams` on a node";

    section "Backup storage and schedule";
    /// A file of a backup is missing or differs from what was written.
    BackupCorrupt = "backup_corrupt",
        "use another backup, or select the intact streams with --stream; run `morpheus backup create FOREST --full` \
         to copy the damaged ones again";
    /// The bucket refuses the credentials, or the directory of the backups belongs to another user.
    BackupDenied = "backup_denied",
        "check the credentials and their permissions; the nodes use those that `apply` has read, and morpheus \
         deletes with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; for a directory, check its owner and mode";
    /// A backup lacks streams that could not be copied. It holds all others.
    BackupIncomplete = "backup_incomplete", "run `morpheus doctor FOREST`, and then take another backup";
    /// The process that took, verified or restored a backup was stopped.
    BackupInterrupted = "backup_interrupted", "run the command again; existing backups are unchanged";
    /// The key that a backup needs is missing or invalid.
    BackupKey = "backup_key",
        "use the config.yaml of someone who was an operator when the backup was taken, or pass a key of \
         backup.recipients with --identity";
    /// The last good scheduled backup has disappeared, although morpheus did not delete it.
    BackupLost = "backup_lost",
        "find out what deleted it, and see what is left with `morpheus backup list FOREST`; then run \
         `morpheus doctor FOREST --acknowledge`";
    /// There has been no good backup for more than two intervals of the schedule.
    BackupOverdue = "backup_overdue", "run `morpheus backup create FOREST`, which reports what is wrong";
    /// Another backup of the forest is being written to the same place, or is being restored from it.
    BackupRunning = "backup_running", "wait for it to finish; the backup of a machine that died expires after a minute";
    /// Two forests of the same name have written backups to one place at the same time.
    BackupSecondWriter = "backup_second_writer",
        "compare them with `morpheus backup list FOREST`, and shut down the machines of the forest that your clients do not use";
    /// The place of the backups cannot be read or written.
    BackupStorage = "backup_storage", "check that the share or the directory is available, or the bucket and its endpoint";
    /// A backup does not fit. Its unfinished files are removed, and earlier backups are unchanged.
    BackupTargetFull = "backup_target_full",
        "add space, or delete backups with `morpheus backup delete FOREST ID` and lower backup.keep";
    /// The forest has a built-in share, which holds no backups, and no bucket.
    BackupTargetMissing = "backup_target_missing",
        "set backup.to to a bucket in the spec, or pass --to DIRECTORY to `morpheus backup create FOREST`";
    /// A node that was revoked has taken the backup, so its content may be forged.
    BackupRevoked = "backup_revoked",
        "choose another one from `morpheus backup list FOREST`, or pass --accept-revoked if you accept that risk";
    /// A manifest is not signed by a node of the forest, or was changed or renamed. It is ignored.
    BackupUntrusted = "backup_untrusted",
        "to use a backup of another operator's earlier forest, pass a spec file that lists them under `operators` as \
         the forest, or their public key with --signer; otherwise find out who changed the backups, and take a new one \
         with `morpheus backup create FOREST`";
    /// The backup does not exist.
    BackupUnknown = "backup_unknown", "run `morpheus backup list FOREST`";

    section "Peers";
    /// A peer's cluster port is unreachable.
    PeerUnreachable = "peer_unreachable",
        "check that the peer is running and that its firewall allows inbound TCP 6222, and with NimsForest UDP 6222 too";
    /// A peer blocks this node, because its connections arrive from an address that is not in its registry
    /// entry.
    PeerSourceMismatch = "peer_source_mismatch",
        "set `address` in agent.yaml to the address that the peers see; there is NAT between the two nodes";
    /// The network between two nodes silently drops packets that their interfaces' MTU allows.
    PathMtu = "path_mtu",
        "lower the MTU of the node's network interface to the size that `morpheus doctor FOREST` names, or repair the network";
    /// A peer is reachable, but no route to it is established.
    PeerNoRoute = "peer_no_route", "check that both nodes report the same `applied_document`, and that their clocks agree";
    /// A server on this node has a route to a server that belongs to no member of the forest, and that can read all messages.
    RouteToNonMember = "route_to_non_member",
        "stop that server if it is yours; otherwise compare its address with those of your machines, and see \
         docs/guides/runbook.md";
    /// The clocks of two machines differ. Each replica expires messages by its own clock, so they can expire early or late.
    /// A large difference also makes the nodes reject each other's TLS certificates.
    ClockSkew = "clock_skew",
        "compare `date -u` on the machines, and run `sudo timedatectl set-ntp true` where it is wrong; the nodes \
         then recover automatically";
    /// NimsForest's routes do not use the tunnel yet. In a hand-made forest this is a note in /health.
    RoutesUnencrypted = "routes_unencrypted",
        "run `morpheus upgrade FOREST --bundled-agent`, or in a hand-made forest set engine.encrypt_routes to true in each \
         agent.yaml";
    /// Some of this forest's registry entries are ignored, because they are invalid or exceed the maximum
    /// number of peers.
    PeersIgnored = "peers_ignored",
        "remove the entries that are not nodes from registry.json, and check who can write to the share";

    section "Firewall";
    /// The node's firewall rules differ from the desired rules.
    FirewallDrifted = "firewall_drifted", "wait for the agent to update the rules";
    /// Other firewall rules on this machine drop traffic that the forest needs.
    FirewallBlockedByOther = "firewall_blocked_by_other", "allow the listed ports in those rules";
    /// The kernel does not support nftables or its inet family.
    NftUnsupported = "nft_unsupported",
        "boot a kernel with nf_tables and its inet family, or protect the ports with another firewall and \
         set firewall.manage to false";
    /// nft is not installed.
    NftMissing = "nft_missing", "run `sudo apt-get install nftables`";
    /// This process is not permitted to read or write firewall rules.
    FirewallNotPermitted = "firewall_not_permitted",
        "run the agent as root or with CAP_NET_ADMIN, or protect the ports with another firewall and set \
         firewall.manage to false";
    /// The spec limits the local users, but the agent does not manage this node's firewall, so every user can connect.
    LocalUsersUnenforced = "local_users_unenforced",
        "set firewall.manage to true in agent.yaml, or set clients.local_users to [any] in the spec";
    /// nft or ufw failed for another reason.
    FirewallFailed = "firewall_failed", "fix the reported error; the agent retries automatically";

    section "Tunnel";
    /// The WireGuard device, its peers or its routing rules differ from the desired ones.
    TunnelDrifted = "tunnel_drifted", "wait for the agent to update the tunnel";
    /// This machine cannot run the tunnel, because it lacks WireGuard's kernel module or tools, or is behind NAT.
    TunnelUnavailable = "tunnel_unavailable",
        "fix that, or set engine.encrypt_routes to false if the network between the machines is encrypted already";
    /// Two nodes have no recent WireGuard handshake.
    TunnelNoHandshake = "tunnel_no_handshake", "open UDP 6222 between the nodes, in every firewall on the way";
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.code())
    }
}

impl Serialize for Reason {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.code())
    }
}

#[cfg(test)]
mod tests;
