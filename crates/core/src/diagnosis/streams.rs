//! The description, the effect and the remedy of each problem of streams, consumers, accounts and stores.

use forest_basics::reason::{HealthStatus, Reason};

use super::overridden_limits::RELOAD_AGENT;
use super::{Remedy, RemedyAction};
use crate::diagnosis::suggested_command::{adapt_to_account, fill_placeholder};
use crate::health::HealthReport;
use crate::nats::account::unqualified;
use crate::streams::counts::{INGRESS_MAX_CONNECTIONS, MAX_CONNECTIONS, MAX_CONSUMERS, MAX_MSGS};
use crate::streams::{HUMUS, RIVER, RemedyFacts, StreamProblem, format_count, is_mqtt_stream};

/// Maximum number of names in a description.
pub(super) const MAX_DESCRIBED_NAMES: usize = 3;
const SCHEDULE_BACKUPS: &str = "schedule backups as in docs/guides/backup.md";
const ACCEPT_SINGLE_COPY: &str = "schedule backups as in docs/guides/backup.md, and declare the stream in the spec to accept its single replica";

impl StreamProblem {
    /// Returns the problem of the nodes whose stores are on a disk that is low on space. Each node measures its own.
    pub fn of_low_disks<'a>(reports: impl IntoIterator<Item = &'a HealthReport>) -> Option<Self> {
        let low = reports.into_iter().filter_map(|report| {
            let usage = report.jetstream.as_ref()?;
            Some((report.node_id.to_string(), usage, usage.low_disk?))
        });
        let low: Vec<_> = low.collect();
        let (_, usage, disk) = low.first()?;

        let (reason, names) = if usage.storage_bytes > disk.used_bytes / 2 {
            (Reason::DiskFilledByStreams, usage.largest_streams.clone())
        } else {
            (Reason::DiskFilledByOtherFiles, Vec::new())
        };
        Some(Self {
            reason: reason.into(),
            status: HealthStatus::Warn,
            count: low.len() as u64,
            names,
            nodes: low.iter().map(|(node, ..)| node.clone()).collect(),
            detail: None,
            since: low.iter().map(|(.., disk)| disk.since).min(),
            facts: RemedyFacts::default(),
        })
    }

    /// Describes the problem, such as `1 stream is offline: LOGS`. The names come from clients and are not sanitized.
    #[must_use]
    pub fn describe(&self) -> String {
        let (noun, predicate) = self.noun_and_predicate();
        let summary = format!("{} {predicate}", format_count(self.count, noun));
        let mut names: Vec<_> = self.names.iter().take(MAX_DESCRIBED_NAMES).cloned().collect();
        if let Some((first, detail)) = names.first_mut().zip(self.detail.as_ref()) {
            *first = format!("{first} ({detail})");
        }
        if names.is_empty() {
            return summary;
        }

        let list = names.join(", ");
        if matches!(noun, "store" | "disk") {
            return format!("{summary}; largest streams: {list}");
        }
        match self.count.saturating_sub(names.len() as u64) {
            0 => format!("{summary}: {list}"),
            omitted => format!("{summary}: {list} and {omitted} more"),
        }
    }

    /// Describes the problem like [`Self::describe`], preceded by the nodes that cause it.
    #[must_use]
    pub fn describe_with_nodes(&self) -> String {
        if self.nodes.is_empty() {
            return self.describe();
        }
        format!("{}: {}", self.nodes.join(", "), self.describe())
    }

    /// Returns whether the stream, or the consumer as `STREAM > CONSUMER`, is named as having this problem. A stream shares
    /// the problem of a consumer that does not read it.
    #[must_use]
    pub fn afflicts(&self, object: &str) -> bool {
        let is_of_space = matches!(self.noun_and_predicate().0, "store" | "disk" | "account");
        if self.is_notice() || is_of_space || self.reason.known() == Some(Reason::StreamSingleCopy) {
            return false;
        }

        let is_of_backlog =
            matches!(self.reason.known(), Some(Reason::ConsumerStuck | Reason::MqttConsumerOrphaned));
        self.names
            .iter()
            .any(|name| name == object || is_of_backlog && name.split(" > ").next() == Some(object))
    }

    fn noun_and_predicate(&self) -> (&'static str, String) {
        let (is, has) = if self.count == 1 { ("is", "has") } else { ("are", "have") };
        match self.reason.known() {
            Some(Reason::StreamMissing) => ("declared stream", format!("{is} missing")),
            Some(Reason::DeclaredConsumerMissing) => ("declared consumer", format!("{is} missing")),
            Some(Reason::DeclarationDrift) => ("declared object", format!("{is} different from the spec")),

            Some(Reason::StreamOffline) => ("stream", format!("{is} offline")),
            Some(Reason::StreamLeaderless) => ("stream", format!("{has} no leader")),
            Some(Reason::StreamFull) => ("stream", format!("{is} full")),
            Some(Reason::StreamDiverged) => ("stream", format!("{has} replicas that differ")),
            Some(Reason::StreamSourceStalled) => {
                ("stream", format!("{has} stopped reading a source or a mirrored stream"))
            }
            Some(Reason::OriginMissing) => ("stream", format!("{has} an origin that does not exist")),
            Some(Reason::OriginFailing) => ("stream", format!("{is} failing to copy an origin")),
            Some(Reason::OriginSilent) => ("stream", format!("{has} an external origin that is silent")),
            Some(Reason::StreamReplicaDown) => ("stream", format!("{has} a replica that is not running")),
            Some(Reason::StreamUnderReplicated) => ("stream", format!("{is} under-replicated")),
            Some(Reason::StreamNotFaultTolerant) => ("stream", format!("{has} fewer than three replicas")),
            Some(Reason::StreamSingleCopy) => ("stream", format!("{has} only one replica")),
            Some(Reason::StreamClosed) => ("stream", format!("{is} closed by an unfinished restore")),
            Some(Reason::StreamRolledBack) => ("stream", format!("{has} lost acknowledged messages")),
            Some(Reason::StreamUnreadable) => ("stream", format!("{is} in an unknown state")),
            Some(Reason::ConsumerMissing) => ("stream", format!("{is} missing a required consumer")),
            Some(Reason::MirrorAhead) => ("mirror", format!("{is} ahead of the origin")),

            Some(Reason::ConsumerAhead) => ("consumer", format!("{is} ahead of the stream")),
            Some(Reason::ConsumerReplicaDown) => ("consumer", format!("{has} a replica that is not running")),
            Some(Reason::ConsumerUnavailable) => ("consumer", format!("{is} offline or leaderless")),
            Some(Reason::ConsumerStuck) => ("consumer", format!("{is} making no progress")),
            Some(Reason::JobsFailed) => ("work queue", format!("{has} failed jobs")),
            Some(Reason::StreamCopyStuck) => {
                ("stream", format!("{is} making no progress in copying an origin"))
            }
            Some(Reason::MqttConsumerOrphaned) => {
                ("consumer", format!("{is} left over from a clean MQTT session"))
            }

            Some(Reason::LimitReached) => ("limit", format!("{has} been reached")),
            Some(Reason::AccountFull) => ("account", format!("{is} full")),
            Some(Reason::AccountNearlyFull) => ("account", format!("{is} more than 85 % full")),
            Some(Reason::StoreFull) => ("store", format!("{is} full")),
            Some(Reason::StoreNearlyFull) => ("store", format!("{is} more than 85 % full")),
            Some(Reason::DiskFilledByStreams) => {
                ("disk", format!("{is} more than 90 % full, mostly of streams"))
            }
            Some(Reason::DiskFilledByOtherFiles) => {
                ("disk", format!("{is} more than 90 % full, mostly of files other than streams"))
            }
            _ => ("object", format!("{has} the problem {}", self.reason)),
        }
    }

    /// Returns the effect on applications, as a clause without a final period.
    #[must_use]
    pub fn effect(&self) -> &'static str {
        match self.reason.known() {
            Some(Reason::StreamMissing | Reason::StreamOffline | Reason::StreamLeaderless) => {
                "applications can neither publish nor consume there"
            }
            Some(Reason::StoreFull) => {
                "the streams in that store refuse messages and can lose their leaders, so consumers cannot drain them"
            }
            Some(Reason::AccountFull | Reason::StreamFull | Reason::StreamClosed) => {
                "new messages are refused"
            }
            Some(Reason::StoreNearlyFull | Reason::DiskFilledByStreams | Reason::DiskFilledByOtherFiles) => {
                "when the space runs out, applications can neither publish nor consume there"
            }
            Some(Reason::AccountNearlyFull) => "new messages will be refused when the space runs out",
            Some(Reason::DeclaredConsumerMissing | Reason::ConsumerMissing | Reason::ConsumerUnavailable) => {
                "new messages are not delivered"
            }
            Some(Reason::LimitReached) => "whatever would exceed the limit is refused",
            Some(Reason::ConsumerStuck) => "messages are not processed",
            Some(Reason::JobsFailed) => "these jobs have used up max_deliver, and no worker gets them again",
            Some(Reason::MqttConsumerOrphaned) => "messages that no client will read fill the store",
            Some(
                Reason::OriginMissing
                | Reason::OriginFailing
                | Reason::OriginSilent
                | Reason::StreamSourceStalled
                | Reason::StreamCopyStuck,
            ) => "the copy gets no new messages",
            Some(
                Reason::StreamReplicaDown
                | Reason::ConsumerReplicaDown
                | Reason::StreamUnderReplicated
                | Reason::StreamNotFaultTolerant,
            ) => "applications work, but the failure of one node can stop them",
            Some(Reason::StreamSingleCopy) => "the loss of one machine would lose the messages",
            Some(Reason::ConsumerAhead | Reason::MirrorAhead) => "new messages are skipped",
            Some(Reason::StreamRolledBack) => "new messages can get the sequence numbers of lost ones",
            Some(Reason::StreamDiverged) => "messages can disappear or change when the leader changes",
            Some(Reason::DeclarationDrift) => "applications run with settings that the spec does not declare",
            _ => "applications may be affected",
        }
    }

    /// Returns the remedy for the first object of the problem, on the assumption that all nodes of `forest` are up.
    /// `needs_machine` says whether the operator must name the machine of a new node.
    #[must_use]
    pub fn remedy(&self, forest: &str, needs_machine: bool) -> Remedy {
        let facts = &self.facts;
        let run = |action| Remedy::run(forest, action);
        let manual = |instruction: &str| Remedy::manual(forest, &self.fill_names(instruction));
        let apply_after = |step: &str| run(RemedyAction::Apply).after(step);
        // The next `apply` would undo an edit of a declared object.
        let change = |setting: &str, edit: &str| match &facts.spec_key {
            Some(key) => apply_after(&format!("{setting} under {key} in the spec")),
            None => manual(&format!("{setting} with `nats {edit}`")),
        };

        let Some(reason) = self.reason.known() else { return manual("run `morpheus stream list FOREST`") };
        let first = self.names.first().map(String::as_str);
        match reason {
            Reason::DiskFilledByStreams | Reason::DiskFilledByOtherFiles => manual(reason.remedy()),
            _ if first.is_none() => {
                manual("run `morpheus doctor FOREST` as an operator, who may see the streams")
            }

            _ if facts.drifted && facts.fixed => {
                apply_after(&format!("make the spec agree with `morpheus export {forest} --streams`"))
            }
            Reason::StreamMissing => match facts.backup.clone() {
                Some(backup) => run(RemedyAction::Restore { backup, streams: facts.backed_up.clone() }),
                None => run(RemedyAction::Apply),
            },
            _ if facts.drifted => run(RemedyAction::Apply),

            Reason::StreamUnderReplicated if facts.missing_nodes > 0 => {
                run(RemedyAction::Grow { nodes: facts.missing_nodes, needs_machine })
            }
            Reason::StreamUnderReplicated => {
                manual("wait for the new replica; `morpheus events FOREST` shows what prevents it")
            }
            Reason::StreamNotFaultTolerant => {
                change("set num_replicas to 3", "stream edit STREAM --replicas 3")
            }
            Reason::StreamSingleCopy if facts.fixed => manual(ACCEPT_SINGLE_COPY),
            Reason::StreamSingleCopy if facts.missing_nodes > 0 => {
                manual(&format!("{SCHEDULE_BACKUPS}, or add a third node and give the stream three replicas"))
            }
            Reason::StreamSingleCopy => change("set num_replicas to 3", "stream edit STREAM --replicas 3")
                .followed_by(", also in any application that creates the stream"),

            Reason::StreamFull => change("raise max_bytes", "stream edit STREAM --max-bytes SIZE"),
            Reason::LimitReached => match (facts.limit.as_deref(), &facts.spec_key) {
                (Some(limit), Some(key)) => apply_after(&format!("raise {limit} under {key} in the spec")),
                (Some(MAX_MSGS), None) => manual("raise it with `nats stream edit STREAM --max-msgs N`"),
                (Some(MAX_CONSUMERS), None) => {
                    manual("raise it with `nats stream edit STREAM --max-consumers N`")
                }
                (Some(MAX_CONNECTIONS), None) => apply_after("raise server.max_connections in the spec"),
                (Some(INGRESS_MAX_CONNECTIONS), None) => manual(&format!(
                    "raise ingress.max_connections in that node's agent.yaml, and {RELOAD_AGENT}"
                )),
                _ => manual(reason.remedy()),
            },
            Reason::ConsumerStuck => manual(&self.stuck_consumer_advice()),
            Reason::JobsFailed => manual(&self.failed_jobs_advice()),
            Reason::AccountFull | Reason::AccountNearlyFull => apply_after(&format!(
                "raise {} in the spec",
                facts.spec_key.as_deref().unwrap_or("the limit")
            )),
            Reason::StoreFull | Reason::StoreNearlyFull => match &facts.spec_key {
                Some(key) => {
                    let limit = facts.limit.as_deref().unwrap_or("max_file_store");
                    apply_after(&format!("if the machines have room, raise jetstream.{limit} in the spec"))
                        .followed_by(&format!(
                            "; to delete the oldest messages instead, set a lower max_bytes under {key}, and add \
                             --accept-data-loss"
                        ))
                }
                None => manual(reason.remedy()),
            },

            Reason::OriginMissing if facts.spec_key.is_some() && facts.fixed => {
                apply_after("declare the origin").followed_by(
                    "; if the origin's name is wrong, correct it, rename the mirror and run \
                 `morpheus apply -f FILE --prune`, because a mirror cannot change",
                )
            }
            Reason::OriginMissing if facts.spec_key.is_some() => {
                apply_after("declare the origin or correct its name in the spec")
            }
            Reason::OriginFailing => match &facts.missing_import_from {
                Some(exporter) => apply_after(&format!(
                    "export the service $JS.FC.> from account {exporter} and import it in account {}",
                    crate::nats::account::account_of(first.unwrap_or_default())
                )),
                None => manual(reason.remedy()),
            },
            Reason::StreamSourceStalled if facts.replicated => manual(
                "run `nats stream cluster step-down STREAM`, after which a work queue may repeat or skip jobs",
            ),
            Reason::StreamSourceStalled => match self.nodes.as_slice() {
                [node] => run(RemedyAction::Restart(Some(node.clone()))),
                _ => run(RemedyAction::Restart(None)),
            },

            // A repair copies the majority, which is not intact.
            Reason::StreamDiverged if facts.fixed => run(RemedyAction::Verify { repair: false }).followed_by(
                ", and keep every node, because one replica may have the only copy of some messages",
            ),
            Reason::StreamDiverged => run(RemedyAction::Verify { repair: true }),
            Reason::StreamClosed | Reason::ConsumerAhead => {
                run(RemedyAction::Repair { accept_data_loss: false })
            }
            // The report outlasts a restore, because the backup may be older than the last lost message.
            Reason::StreamRolledBack => run(RemedyAction::Acknowledge).after(&format!(
                "unless the stream has been restored, look for a copy with `morpheus backup list {forest}`; \
                 publish only the messages that it still lacks"
            )),
            Reason::ConsumerMissing => match first {
                Some(RIVER) => manual("wait until the agent has restarted NimsForest"),
                Some(HUMUS) => run(RemedyAction::Restart(None)),
                _ => manual("apply the spec once without clients.mqtt and once with it"),
            },

            // A server has given its reason for not loading the object.
            _ if Self::NOT_RUNNING_REASONS.contains(&reason) && self.detail.is_some() => {
                manual(Reason::ConsumerReplicaDown.remedy())
            }
            // No server takes over a stream that was placed on a removed node, so none responds to its deletion either.
            // A node that was not read may still have the stream.
            Reason::StreamOffline if self.nodes.is_empty() => manual(
                "if it was lost with a removed node, run `nats stream rm STREAM`, which takes effect even if it \
                 times out, and create it again without a placement on that node",
            ),
            _ if Self::NOT_RUNNING_REASONS.contains(&reason) => {
                manual("look for its name in `morpheus logs FOREST`")
            }
            _ => manual(reason.remedy()),
        }
    }

    fn stuck_consumer_advice(&self) -> String {
        const CHECK: &str = "check that its application runs and acknowledges messages";

        if self.names.first().is_some_and(|name| !name.contains(" > ")) {
            let exemption = match &self.facts.spec_key {
                Some(key) => format!("declare the consumer with stuck_after under {key} in the spec"),
                None => "set forest.stuck_after in the stream's metadata".to_owned(),
            };
            return format!(
                "start the application that creates the consumer; if it runs only now and then, {exemption}"
            );
        }

        // The session is connected or unknown, so its client may still want the messages.
        if self.names.first().is_some_and(|name| is_mqtt_stream(name)) {
            return "find its topic with `nats consumer info STREAM CONSUMER`, and check that the MQTT client that \
                    subscribes to it runs and acknowledges messages"
                .to_owned();
        }

        match &self.facts.spec_key {
            Some(key) => {
                format!("{CHECK}; if it runs only now and then, set stuck_after under {key} in the spec")
            }
            None => format!(
                "{CHECK}; if it runs only now and then, set forest.stuck_after in the consumer's metadata; \
                 if nothing needs its messages any more, run `nats consumer rm STREAM CONSUMER`"
            ),
        }
    }

    /// The oldest message of the queue may be a job that still runs, so no deletion is spelled out.
    fn failed_jobs_advice(&self) -> String {
        let oldest = self.facts.failed_seq.or(self.facts.first_seq).unwrap_or(1);
        let urgency = if self.facts.fixed {
            "; do so soon, because nats-server before 2.14 deletes failed jobs when a leader changes"
        } else {
            ""
        };
        format!(
            "read the oldest jobs with `morpheus stream read FOREST STREAM --from {oldest}`, and fix the cause; then run \
             `morpheus stream replay FOREST STREAM`{urgency}"
        )
    }

    /// Makes the commands in `instruction` name the first object, and reach its account.
    fn fill_names(&self, instruction: &str) -> String {
        let mut text = instruction.to_owned();
        let Some(name) = self.names.first() else { return text };
        for (placeholder, value) in ["STREAM", "CONSUMER"].into_iter().zip(name.split(" > ")) {
            // The names of MQTT's streams and consumers are the server's own, and need quotes only for their first character.
            let own_name = unqualified(value);
            text = match own_name.strip_prefix("$MQTT_") {
                Some(rest) if rest.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') => {
                    text.replace(&format!(" {placeholder}"), &format!(" '{own_name}'"))
                }
                _ => fill_placeholder(&text, placeholder, value),
            };
        }
        adapt_to_account(&text, name)
    }
}
