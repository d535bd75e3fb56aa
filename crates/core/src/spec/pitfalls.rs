//! Combinations of fields that nats-server accepts, but that do not work as their names suggest. They were measured with
//! 2.15.1.

use serde_json::{Value, json};

use super::{DeclaredStream, FieldValues, ForestSpec};
use crate::nats::monitor::RetentionPolicy;

impl DeclaredStream<'_> {
    /// Describes the pitfalls of this declaration, which is part of `spec`.
    pub fn pitfalls(&self, spec: &ForestSpec) -> impl Iterator<Item = &'static str> + use<> {
        let config = self.spec.values.to_api(self.kind.fields());
        let has = |key: &str| !config[key].is_null();
        let has_retention = |policy: RetentionPolicy| config["retention"] == json!(policy);
        let has_schedules = has("allow_msg_schedules");
        let has_markers = has("subject_delete_marker_ttl");

        let is_unfiltered = |consumer: &FieldValues| consumer.filters().is_empty();
        let shares_pin = |consumer: &FieldValues| {
            consumer.get("priority_policy").is_some_and(|policy| policy == "pinned_client")
                && consumer.texts("priority_groups").count() > 1
        };
        let origin_names = || {
            let local = self.spec.origins().filter(|origin| origin["external"].is_null());
            local.filter_map(|origin| origin["name"].as_str())
        };
        let of_origins = |key: &str| -> Vec<&Value> {
            origin_names()
                .filter_map(|name| spec.account(self.account)?.streams.get(name)?.values.get(key))
                .collect()
        };
        let is_declared =
            |name: &str| spec.account(self.account).is_some_and(|account| account.declares_stream(name));

        let pitfalls = [
            (
                has_schedules && has_retention(RetentionPolicy::Interest),
                "in an interest stream, a schedule fires only while a consumer covers its subject and has not acknowledged it",
            ),
            (
                has_schedules
                    && has_retention(RetentionPolicy::WorkQueue)
                    && self.spec.consumers.values().any(is_unfiltered),
                "a worker without a filter acknowledges the schedules, which then never fire",
            ),
            (has_schedules && has("max_age"), "a schedule that is due after max_age never fires"),
            (
                has("allow_msg_ttl") && has("max_age") && !has_markers,
                "max_age cuts longer TTLs short, and without subject_delete_marker_ttl a restart removes old `Nats-TTL: never` messages",
            ),
            (has_markers && has("max_bytes"), "at max_bytes, delete markers do not fit, and expiry can stop"),
            (
                has("max_age") && config["subject_delete_marker_ttl"].as_u64() > config["max_age"].as_u64(),
                "delete markers expire with the maximum age of messages, which is shorter than their own",
            ),
            (
                has("allow_msg_counter") && ["max_age", "max_msgs", "max_bytes"].into_iter().any(has),
                "a counter restarts at 0 when a limit removes its last message",
            ),
            (
                has("mirror") && has_retention(RetentionPolicy::Interest),
                "a mirror with interest retention drops what it copies before it has consumers",
            ),
            (
                !has("allow_msg_ttl") && !has_markers && !of_origins("allow_msg_ttl").is_empty(),
                "without allow_msg_ttl, it keeps the messages that have expired in its origin",
            ),
            (
                of_origins("retention").contains(&&json!(RetentionPolicy::WorkQueue)),
                "a copy of a work queue keeps finished jobs, and takes away those that no worker covers",
            ),
            // See `findings/nats-server-cannot-copy-a-stream-that-limits-pending-acks.sh`.
            (
                of_origins("consumer_limits").iter().any(|limits| limits["max_ack_pending"].is_number()),
                "it cannot read an origin that has limits retention and consumer_limits.max_ack_pending",
            ),
            (
                !origin_names().all(is_declared),
                "the spec does not declare its origin, so it stays empty unless an application creates that stream",
            ),
            (
                self.spec.consumers.values().any(shares_pin),
                "the priority groups of a consumer share one pinned client",
            ),
        ];

        pitfalls.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text)
    }
}
