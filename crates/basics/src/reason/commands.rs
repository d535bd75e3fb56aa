//! The second part of the table of reason codes: those that only commands report.

/// Passes the sections that it is given to [`reasons`](super::table::reasons), followed by those of the commands.
macro_rules! reasons_with_those_of_commands {
    ($($sections:tt)*) => {
        reasons! {
            $($sections)*

            section "Commands";
            /// The command line is invalid.
            Usage = "usage", "see the command's --help";
            /// This version does not support the operation.
            NotSupported = "not_supported", "use one of the supported alternatives";
            /// `morpheus doctor` could not complete a handshake at a client URL that this machine should reach.
            ClientUrlFailed = "client_url_failed",
                "check the firewalls, the DNS records of clients.hostnames, clients.certificate and the servers' connection \
                 limits; `morpheus logs FOREST` shows why a server refuses clients";
            /// `morpheus doctor` reached a `tls_port`, but nothing listens on the `port` behind it.
            ApplicationNotListening = "application_not_listening",
                "make the application listen on 127.0.0.1, or correct `ports` in the spec; NimsForest listens only if forest.yaml \
                 has a webhook source";
            /// The registry lists the forest, but none of its nodes.
            ForestEmpty = "forest_empty",
                "if its machines still exist, run `sudo forest-agent check` on them to see why they do not register; \
                 otherwise set the forest up again";
            /// A user could not log in at any of the URLs for external clients.
            ConnectionTestFailed = "connection_test_failed", "check clients.hostnames and the firewalls, or pass --no-test";
            /// A forest with the requested name already exists.
            NameTaken = "name_taken", "choose another name";
            /// The forest has no such node.
            NodeUnknown = "node_unknown", "choose one of the listed nodes";
            /// The forest has no such stream.
            StreamUnknown = "stream_unknown", "run `morpheus stream list FOREST` to list the streams";
            /// The replicas of some streams could not be compared, for example because one is not running.
            VerificationIncomplete = "verification_incomplete", "run `morpheus doctor FOREST`, and verify again";
            /// Replicas or leaders could not be evened out. The moves that have finished are kept.
            RebalanceIncomplete = "rebalance_incomplete", "run `morpheus doctor FOREST`, and then `morpheus stream rebalance FOREST`";
            /// The last scheduled verification could not compare every stream. The nodes repeat it within six hours.
            ScheduledVerificationFailed = "scheduled_verification_failed", "run `morpheus stream verify FOREST`, which names the streams";
            /// A node could not deliver a notification or a heartbeat.
            NotificationFailed = "notification_failed",
                "check the URLs under `notify` and that the nodes can reach them, then test them with `morpheus notify FOREST`";
            /// A machine did not reboot, or did not come back in time.
            RebootFailed = "reboot_failed", "check the machine's console; once it runs, continue with `morpheus node repair FOREST`";
            /// The plan takes away the last address that some clients were given.
            LastClientAddress = "last_client_address",
                "pass --accept-address-change, and give those clients the new addresses; docs/guides/clients.md describes a lasting address";
            /// The DNS records of a name in `clients.hostnames` could not be updated.
            DnsRecords = "dns_records", "check the zone in the Hetzner Console, and run `morpheus node repair FOREST`";
            /// The forest's load balancer is missing, differs from the spec, or does not reach the nodes.
            LoadBalancer = "load_balancer",
                "check the load balancer in the Hetzner Console, and run `morpheus node repair FOREST`";
            /// The forest has no such user.
            UserUnknown = "user_unknown", "choose one of the listed users";
            /// The command needs confirmation, but is not running interactively.
            ConfirmationNeeded = "confirmation_needed", "run it in a terminal, or pass --yes";
            /// Another command or operation is working on the same forest or node.
            Busy = "busy", "wait for the other command to finish";
            /// A command that changes the forest has not finished, and is no longer running.
            OperationInterrupted = "operation_interrupted", "`morpheus doctor FOREST` shows how to finish or cancel it";
            /// A member is half added or half removed, although no operation is unfinished.
            MembershipUnfinished = "membership_unfinished", "`morpheus doctor FOREST` shows how to finish the change";
            /// A server or a directory of the forest belongs to no node.
            OrphanedMachine = "orphaned_machine", "run `morpheus node repair FOREST`, which deletes it unless it is in use";
            /// A rule that was added to the cloud firewall opens a port of the forest to more sources than the spec does.
            PortExposed = "port_exposed", "delete or narrow that rule in the Hetzner Cloud Console";
            /// The nodes run different engines or versions.
            VersionSkew = "version_skew", "`morpheus doctor FOREST` shows the upgrade that aligns them";
            /// No process of a local forest is running.
            ForestStopped = "forest_stopped", "run `morpheus node start FOREST`";
            /// `morpheus status` or `doctor` has found no problem, but could not confirm that every stream and consumer works.
            StateUnknown = "state_unknown", "see their state with `morpheus stream list FOREST`, and check again in a minute";
            /// A required binary was not found.
            BinaryMissing = "binary_missing", "install it, or specify its path";
            /// A binary is not the engine that the forest runs, such as a nats-server in place of NimsForest.
            BinaryKind = "binary_kind",
                "pass a binary of the forest's engine, which cannot change, and a nats-server for NimsForest's forest as \
                 engine.standby_binary; when you plant a forest, --forest-binary selects \
                 NimsForest, and --engine-binary selects nats-server; without either, engine.kind decides";
            /// A port that a node needs is in use.
            PortTaken = "port_taken", "stop the process that uses the port";
            /// An agent could not be started.
            AgentStart = "agent_start", "fix the reported error";
            /// A node's agent is unreachable.
            AgentUnreachable = "agent_unreachable",
                "run `morpheus node repair FOREST`; if that does not help, `morpheus doctor FOREST` finds out whether the node \
                 is down";
            /// A process is still running after it was killed.
            StillRunning = "still_running", "inspect the reported process";
            /// Nodes did not become healthy in time.
            NotHealthy = "not_healthy", "check the listed nodes";
            /// Replicas of streams or consumers did not catch up with their leaders in time.
            ReplicasBehind = "replicas_behind",
                "check the listed replicas with `morpheus stream list FOREST`, then run the command again with a longer timeout";
            /// A replica on a node has stopped or lost data since a planned change to that node.
            GateFailed = "gate_failed",
                "if there are other replicas, run `morpheus stream verify FOREST --repair`; otherwise delete and recreate a \
                 damaged consumer, or restore a damaged stream from a backup in `morpheus backup list FOREST`; to accept the \
                 loss, run `morpheus doctor FOREST --acknowledge`";
            /// A stream or consumer that exists only in a server's memory could not be moved before a restart.
            MemoryStateNotMoved = "memory_state_not_moved",
                "fix the reported cause and run the command again, or pass --accept-data-loss to restart anyway";
            /// The local state of morpheus cannot be read or written.
            LocalState = "local_state", "check the path and its permissions";

            /// The command was interrupted.
            Interrupted = "interrupted", "finish the work with `morpheus node repair FOREST`, or run the command again if it had changed nothing yet";
            /// Another command tore down the forest or some of its nodes in the meantime.
            TornDown = "torn_down", "find out who tore it down, and plant it again if it is still needed";
            /// A check of this machine's setup found a problem.
            CheckFailed = "check_failed", "fix the problems that the checks report";
            /// A binary is built for a different architecture than the target machines.
            BinaryArchitecture = "binary_architecture",
                "build it for the machines' architecture, or choose machines that match the binary";
            /// A binary needs a newer glibc than the machine image has.
            BinaryGlibc = "binary_glibc",
                "build the binary on the nodes' distribution, for example in a container, or set hetzner.image in the spec \
                 to a newer image and replace any existing nodes";
            /// A binary could not be uploaded to the share.
            UploadFailed = "upload_failed",
                "check the share's free space and permissions and this machine's network, then run the command \
                 again; completed steps are not repeated";
            /// No SSH public key was found for logging in to new machines.
            SshNoKey = "ssh_no_key", "create one with `ssh-keygen -t ed25519`, or set machine.ssh.key_path";
            /// ssh to a node failed.
            SshFailed = "ssh_failed", "fix the error that ssh reports; run `morpheus config check ssh` to see what is required";
            /// A machine of the forest has no IPv6 address, or no IPv4 address, and another node uses one of that family.
            AddressFamilyMissing = "address_family_missing",
                "give it such an address, or name addresses of the other family with `address=IP`";
            /// This machine has no IPv6 connectivity, and the nodes have only IPv6 addresses.
            NoIpv6 = "no_ipv6",
                "use a network with IPv6, or give the servers IPv4 addresses for a small extra charge: set \
                 machine.ipv4.enabled in config.yaml before you plant, or hetzner.ipv4 in the spec";

            section "Commands on a node";
            /// No agent is running on this machine.
            NoAgent = "no_agent", "run `morpheus node repair FOREST`, or start the agent with `forest-agent run`";
            /// The agent that responds on the control socket uses a different state directory.
            OtherAgent = "other_agent",
                "pass that agent's agent.yaml with --config, or set another `runtime_dir`";
            /// morpheus or a command and the agent do not understand each other, because they are different builds.
            AgentIncompatible = "agent_incompatible",
                "run the command with the agent's own binary, or reload the agent (under systemd, `sudo systemctl reload \
                 forest-agent`)";
            /// An agent is already running with this state directory.
            AlreadyRunning = "already_running", "stop that agent, then run the command again";
            /// systemd is not running, so the units cannot be installed.
            NoSystemd = "no_systemd", "run `forest-agent run` under your own process supervisor";
            /// The units, the service user or their files could not be installed.
            InstallFailed = "install_failed", "fix the reported error, then run `forest-agent install` again";
            /// Some of the agent's units or files could not be removed.
            UninstallFailed = "uninstall_failed", "fix the reported error, then run `forest-agent uninstall` again";
            /// The mount helper cannot accept requests on its socket.
            NoSocket = "no_socket", "check `systemctl status forest-share.socket`";
            /// The process cannot start its asynchronous runtime.
            NoRuntime = "no_runtime", "check the limits on open files and memory";
            /// The agent cannot start a thread.
            NoThread = "no_thread", "check the limits on tasks and memory";
            /// The agent cannot set up its signal handling.
            NoSignals = "no_signals", "fix the reported error, then start the agent again";

            section "Hetzner Cloud";
            /// No Hetzner Cloud API token was found.
            HetznerNoToken = "hetzner_no_token",
                "create one in the Hetzner console (Security, API tokens, Read & Write) and export HCLOUD_TOKEN";
            /// Hetzner Cloud rejected the API token.
            HetznerUnauthorized = "hetzner_unauthorized",
                "create a new API token in the Hetzner console, and replace the old one with it";
            /// The Hetzner Cloud API token lacks permission for this request.
            HetznerForbidden = "hetzner_forbidden",
                "create an API token with Read & Write permission in the Hetzner console";
            /// Hetzner Cloud is unreachable.
            HetznerUnreachable = "hetzner_unreachable",
                "check this machine's network, then run the command again; completed steps are not repeated";
            /// Hetzner Cloud repeatedly returned a server error.
            HetznerFault = "hetzner_fault",
                "wait a few minutes, then run the command again; completed steps are not repeated";
            /// The Hetzner Cloud project has reached its hourly API rate limit.
            HetznerRateLimit = "hetzner_rate_limit",
                "wait a few minutes, then run the command again; completed steps are not repeated";
            /// The Hetzner Cloud project has reached a resource limit.
            HetznerLimit = "hetzner_limit",
                "request a higher limit in the Hetzner console (Limits), or delete unused resources";
            /// None of the requested server types is available in any requested location.
            HetznerUnavailable = "hetzner_unavailable",
                "try again later, name another server type or location in the spec or with --server-type and --location, or \
                 add types to hetzner.server_type_fallback in the spec";
            /// A resource that morpheus does not manage already has the requested name.
            HetznerNameTaken = "hetzner_name_taken", "rename it in the Hetzner console, or choose another name";
            /// The Hetzner Cloud resource is locked by another action.
            HetznerLocked = "hetzner_locked", "wait for that action to finish, then run the command again";
            /// The Hetzner Cloud resource has delete protection.
            HetznerProtected = "hetzner_protected",
                "disable the protection in the Hetzner console, then run the command again";
            /// The Storage Box has an access setting disabled that morpheus or the nodes need.
            StorageboxAccessDisabled = "storagebox_access_disabled", "run `morpheus config check storage --fix` to enable it";
            /// Hetzner has locked the Storage Box.
            StorageboxLocked = "storagebox_locked",
                "look for the cause in the Hetzner console or ask Hetzner's support, then run the command again";
            /// Hetzner Cloud rejected the request.
            HetznerRefused = "hetzner_refused", "correct the rejected value";
            /// A Hetzner Cloud action did not finish in time.
            HetznerSlow = "hetzner_slow",
                "check the Hetzner console, then run the command again; completed steps are not repeated";
        }
    };
}

pub(super) use reasons_with_those_of_commands;
