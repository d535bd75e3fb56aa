//! Examines the contents of a stream for each [`LossRisk`] of its update. A risk counts as a loss unless they rule it out.

use forest_core::nats::monitor::{ConsumerConfig, ConsumerInfo, DiscardPolicy};
use forest_core::nats::subjects::all_covered;
use forest_core::spec::LossRisk;
use forest_core::streams::declared::DeclarationAction;
use forest_core::streams::format_count;

use super::plan::{DeclarationSteps, ExistingStream, ExistingStreams, StreamStep};
use super::promotion::{MirrorEquality, await_equality};
use super::trimming::{describe_trimming, sum_over_subjects};
use crate::client::NatsClient;
use crate::error::NatsResult;
use crate::snapshot::MessageFetcher;

/// The largest stream whose messages a plan reads, which takes a few seconds.
const MAX_READ_MESSAGES: u64 = 50_000;
const MAX_READ_BYTES: u64 = 256 << 20;

/// A description of a loss, or `None` if it was ruled out.
type Finding = NatsResult<Option<String>>;

/// An existing stream and the step of `plan` that changes it.
pub(super) struct ChangedStream<'a> {
    pub(super) nats: &'a NatsClient,
    pub(super) plan: &'a DeclarationSteps,
    pub(super) existing: &'a ExistingStreams,
    pub(super) step: &'a StreamStep,
    pub(super) present: &'a ExistingStream,
}

impl ChangedStream<'_> {
    /// Examines a risk of the stream, or of its `consumer`.
    pub(super) async fn examine(&self, risk: LossRisk, consumer: Option<&str>) -> Finding {
        let Self { nats, step, present, .. } = *self;
        let config = &present.info.config;
        Ok(match risk {
            LossRisk::Trimming(key) => describe_trimming(nats, &step.stream, present.info.state, &step.config, key).await?,
            LossRisk::Displacement => self.examine_displacement(),
            LossRisk::Interest => self.examine_interest().await?,
            LossRisk::StoredTtl if config.allow_msg_ttl => None,
            LossRisk::StoredTtl => self.find_header("Nats-TTL:").await?.map(|found| {
                format!("copied messages with a TTL expire, at once if it has passed, and {found}")
            }),
            LossRisk::PermanentMessages if step.config.max_age == 0 => None,
            LossRisk::PermanentMessages => self.find_header("Nats-TTL: never").await?.map(|found| {
                format!("a restart removes the messages with `Nats-TTL: never` that are older than max_age, and {found}")
            }),
            LossRisk::IdleConsumer => self.examine_idle_consumers(consumer).await?,
            LossRisk::Deliveries => consumer.and_then(|name| self.examine_deliveries(name)),
            LossRisk::Payloads => Some("an acknowledgement removes a message whose payload was not delivered".to_owned()),
            LossRisk::Promotion => self.examine_promotion().await?,
        })
    }

    fn examine_deliveries(&self, consumer: &str) -> Option<String> {
        let state = &self.present.consumers[consumer];
        let is_single = self.step.consumers[consumer].1.other["max_deliver"] == 1;
        let count = if is_single { state.num_ack_pending } else { state.num_redelivered };
        if count == 0 {
            return None;
        }
        Some(format!("it gives up on up to {}", format_count(count, "unacknowledged message")))
    }

    fn examine_displacement(&self) -> Option<String> {
        let config = &self.step.config;
        let info = &self.present.info;

        // The next message is assumed to be of average size.
        let mut bytes = info.state.bytes + info.state.bytes.checked_div(info.state.messages)?;
        let mut messages = info.state.messages + 1;
        let added =
            Vec::from_iter(config.sources.iter().filter(|source| !info.config.sources.contains(source)));
        for source in &added {
            let origin = self.step.local_name(source).and_then(|name| self.existing.get(&name));
            if config.allow_rollup_hdrs && origin.is_none_or(|origin| origin.info.config.allow_rollup_hdrs) {
                return Some(format!(
                    "a rollup or a delete marker that it copies from {} erases its own messages",
                    source.name
                ));
            }
            messages = messages.saturating_add(origin.map_or(u64::MAX, |origin| origin.info.state.messages));
            bytes = bytes.saturating_add(origin.map_or(u64::MAX, |origin| origin.info.state.bytes));
        }

        let exceeds = |amount: u64, limit: i64| limit > 0 && amount > limit.unsigned_abs();
        let is_full = exceeds(messages, config.max_msgs) || exceeds(bytes, config.max_bytes);
        let [protected_subjects, protects_subjects] = [&info.config, config]
            .map(|config| config.other.get("discard_new_per_subject").is_some_and(|flag| flag == true));
        let replaces_subjects = config.max_msgs_per_subject > 0
            && !protects_subjects
            && (protected_subjects || !added.is_empty());
        if is_full && config.discard == Some(DiscardPolicy::Old) || replaces_subjects {
            return Some(
                "it can reach a limit at once, and new or copied messages then replace the oldest".to_owned(),
            );
        }
        None
    }

    /// Counts the messages that lose a consumer, and that no other consumer is known to need.
    async fn examine_interest(&self) -> Finding {
        let Self { step, present, .. } = *self;
        let state = present.info.state;
        let matches =
            |config: &ConsumerConfig, subject: &str| all_covered(&[subject], &config.selected_subjects());
        let keeps = |consumer: &ConsumerInfo, subjects: &[&str]| {
            step.config_after(consumer)
                .is_some_and(|config| all_covered(subjects, &config.selected_subjects()))
        };
        let consumers = || present.consumers.values();

        let at_risk = |subject: &str, count: u64| {
            let (staying, leaving): (Vec<_>, Vec<_>) = consumers()
                .filter(|consumer| matches(&consumer.config, subject))
                .partition(|consumer| keeps(consumer, &[subject]));
            let is_unread = staying.iter().any(|consumer| {
                consumer.config.is_declarable() && consumer.delivered.stream_seq < state.first_seq
            });
            let has_successor = step.consumers.values().any(|(action, config)| {
                *action == DeclarationAction::Create
                    && config.deliver_policy.as_deref() == Some("all")
                    && config.inactive_threshold == 0
                    && matches(config, subject)
            });
            let is_unaffected = present.info.config.has_interest_retention()
                && !staying.is_empty()
                && leaving.iter().all(|consumer| consumer.backlog() + consumer.num_redelivered == 0);

            if is_unread || is_unaffected || has_successor && !step.creates_consumers_last {
                0
            } else {
                count
            }
        };

        let intact = consumers().filter(|consumer| {
            consumer.config.is_declarable() && keeps(consumer, &consumer.config.selected_subjects())
        });
        let unneeded = state.messages.saturating_sub(intact.map(ConsumerInfo::backlog).max().unwrap_or(0));
        let dropped = sum_over_subjects(self.nats, &step.stream, at_risk).await?.min(unneeded);
        if dropped == 0 {
            return Ok(None);
        }

        let total = format_count(state.messages, "message");
        Ok(Some(format!("interest retention removes up to {dropped} of {total}")))
    }

    async fn examine_idle_consumers(&self, consumer: Option<&str>) -> Finding {
        let loss =
            "without a client for the inactive_threshold is deleted, with the messages that only it needs";
        if consumer.is_some() {
            return Ok(Some(format!("a consumer {loss}")));
        }

        // A declared consumer gets the threshold at once, and has a risk of its own.
        let inherits = |consumer: &ConsumerInfo| {
            self.step.config_after(consumer).is_some_and(|config| config.inactive_threshold == 0)
        };
        // The reading lacks a consumer whose server is silent.
        let (nats, stream) = self.nats.resolve(&self.step.stream).await?;
        let mut names: Vec<String> = nats.fetch_all_pages(&format!("CONSUMER.NAMES.{stream}")).await?;
        names.retain(|name| self.present.consumers.get(name).is_none_or(inherits));
        if names.is_empty() {
            return Ok(None);
        }

        let list = names.join(", ");
        Ok(Some(format!(
            "the consumers of applications ({list}) inherit the limit at a restore, and one {loss}"
        )))
    }

    async fn examine_promotion(&self) -> Finding {
        let Some(origin) = &self.step.promoted_from else { return Ok(None) };
        let name = self.step.local_name(origin).unwrap_or_default();
        let planned_subjects = match self.plan.deletions.contains_key(&name) {
            true if self.plan.needs_room => {
                return Ok(Some(
                    "its origin would be deleted first, so promote it before you add other streams"
                        .to_owned(),
                ));
            }
            true => Some(&[][..]),
            false => self.plan.step(&name).map(|origin| &origin.config.subjects[..]),
        };
        match await_equality(self.nats, self.step, origin, planned_subjects).await? {
            MirrorEquality::Shown => Ok(None),
            MirrorEquality::InDoubt(doubt) => {
                Ok(Some(format!("the mirror may lack messages, because {doubt}")))
            }
        }
    }

    /// Looks for a stored message with a header line that starts with `prefix`. The configuration cannot rule one out,
    /// because it does not show what a stream has copied in the past.
    async fn find_header(&self, prefix: &str) -> Finding {
        let state = self.present.info.state;
        if state.messages > MAX_READ_MESSAGES || state.bytes > MAX_READ_BYTES {
            return Ok(Some("the stream is too large to check whether it has any".to_owned()));
        }
        let (nats, name) = self.nats.resolve(&self.step.stream).await?;
        let fetcher = MessageFetcher::new(&nats, name);
        let mut range = state.first_seq.max(1)..=state.last_seq;
        while !range.is_empty() {
            for message in fetcher.next_batch(&mut range).await? {
                if String::from_utf8_lossy(&message.hdrs).lines().any(|line| line.starts_with(prefix)) {
                    return Ok(Some(format!("message {} is the first of them", message.seq)));
                }
            }
        }
        Ok(None)
    }
}
