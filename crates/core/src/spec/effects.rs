//! What the update of a [`Field`](super::Field) does to an existing object, its messages and its clients.
//!
//! nats-server accepts many updates that do damage later, so each field must name one of the rules in this module. The
//! effects were measured with 2.12.8 and 2.15.1, or follow from `updateWithAdvisory` and `updateConfig` in its source.

use UpdateEffect::{ActsLater, Fixed, Harmless, InterruptsClients, LosesMessages};
use serde_json::{Value, json};

use crate::nats::monitor::{DiscardPolicy, RetentionPolicy};
use crate::nats::subjects::all_covered;

/// The effect of an update. A text explains it to the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpdateEffect {
    /// Messages and clients are not affected.
    Harmless,
    /// The server accepts the update, but does not apply it to everything at once.
    ActsLater(&'static str),
    /// Something that works for clients today fails or waits.
    InterruptsClients(&'static str),
    /// Messages are lost, now or later, unless the contents of the stream rule that out.
    LosesMessages(LossRisk),
    /// The update is refused.
    Fixed,
}

/// A way in which an update can lose messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LossRisk {
    /// The limit with this key in the server's JSON falls below what the stream holds.
    Trimming(&'static str),
    /// New messages take the place of stored ones.
    Displacement,
    /// An interest stream has messages that no consumer needs any longer.
    Interest,
    /// The stream starts to honor the TTLs of messages that it has copied.
    StoredTtl,
    /// Without delete markers, a restart removes `Nats-TTL: never` messages that are older than `max_age`.
    PermanentMessages,
    /// The server deletes a consumer that has no client.
    IdleConsumer,
    /// Messages have had all the deliveries that a consumer now allows.
    Deliveries,
    /// Workers acknowledge messages whose payloads they have not received.
    Payloads,
    /// A mirror stops copying before it has everything.
    Promotion,
}

impl UpdateEffect {
    /// Returns the name of the effect in a plan.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Harmless => "harmless",
            ActsLater(_) => "acts later",
            InterruptsClients(_) => "interrupts clients",
            LosesMessages(_) => "loses messages",
            Fixed => "fixed",
        }
    }

    fn when(self, condition: bool) -> Self {
        if condition { self } else { Harmless }
    }
}

/// The update of one field. Its values are in the server's JSON, and are null if they are not set.
#[derive(Debug, Clone, Copy)]
pub(super) struct FieldUpdate<'a> {
    pub(super) key: &'static str,
    pub(super) old: &'a Value,
    pub(super) new: &'a Value,
    /// The whole object, before and after the update.
    pub(super) objects: &'a [Value; 2],
    /// The retention policy that the stream has afterwards.
    pub(super) retention: &'a RetentionPolicy,
}

/// Returns the effect of an update.
pub(super) type UpdateRule = fn(FieldUpdate<'_>) -> UpdateEffect;

impl FieldUpdate<'_> {
    /// Returns whether a flag is turned on, or a limit is new or lower.
    fn tightens(self) -> bool {
        let limit = |value: &Value| value.as_u64().unwrap_or(u64::MAX);
        *self.new == true || limit(self.new) < limit(self.old)
    }

    fn of_key(self, key: &str) -> Self {
        Self { old: &self.old[key], new: &self.new[key], ..self }
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn harmless(_: FieldUpdate<'_>) -> UpdateEffect {
    Harmless
}

pub(super) fn fixed(_: FieldUpdate<'_>) -> UpdateEffect {
    Fixed
}

pub(super) fn trims(update: FieldUpdate<'_>) -> UpdateEffect {
    LosesMessages(LossRisk::Trimming(update.key)).when(update.tightens())
}

pub(super) fn restricts(update: FieldUpdate<'_>) -> UpdateEffect {
    InterruptsClients("what it no longer allows is refused or held back").when(update.tightens())
}

pub(super) fn restricts_permanently(update: FieldUpdate<'_>) -> UpdateEffect {
    if update.new.is_null() { Fixed } else { restricts(update) }
}

pub(super) fn enables(update: FieldUpdate<'_>) -> UpdateEffect {
    changes_protocol(update).when(!update.old.is_null())
}

pub(super) fn enables_permanently(update: FieldUpdate<'_>) -> UpdateEffect {
    Fixed.when(update.new.is_null())
}

pub(super) fn changes_protocol(_: FieldUpdate<'_>) -> UpdateEffect {
    InterruptsClients("those that rely on the old value must be changed too")
}

/// The rule for the exports or the imports of an account.
pub(super) fn shares(update: FieldUpdate<'_>) -> UpdateEffect {
    changes_protocol(update).when(items(update.old).any(|old| items(update.new).all(|new| new != old)))
}

pub(super) fn sets_timer(_: FieldUpdate<'_>) -> UpdateEffect {
    ActsLater("a timer that is running keeps the old value")
}

pub(super) fn subjects(update: FieldUpdate<'_>) -> UpdateEffect {
    let [old, new] =
        [update.old, update.new].map(|list| Vec::from_iter(items(list).filter_map(Value::as_str)));
    InterruptsClients("the stream no longer takes messages on the removed subjects")
        .when(!all_covered(&old, &new))
}

pub(super) fn retention(update: FieldUpdate<'_>) -> UpdateEffect {
    if [update.old, update.new].contains(&&json!(RetentionPolicy::WorkQueue)) {
        return Fixed;
    }
    LosesMessages(LossRisk::Interest).when(*update.new == json!(RetentionPolicy::Interest))
}

pub(super) fn replicas(_: FieldUpdate<'_>) -> UpdateEffect {
    InterruptsClients("they wait while a leader is elected")
}

pub(super) fn discard(update: FieldUpdate<'_>) -> UpdateEffect {
    if *update.new == json!(DiscardPolicy::New) || update.tightens() {
        InterruptsClients("messages are refused once the limit is reached")
    } else {
        LosesMessages(LossRisk::Displacement)
    }
}

pub(super) fn duplicate_window(update: FieldUpdate<'_>) -> UpdateEffect {
    if update.new.as_u64() < update.old.as_u64() {
        InterruptsClients("a message that is sent again after that time is stored twice")
    } else {
        ActsLater("message IDs that are already forgotten return at the server's next start")
            .when(!update.old.is_null())
    }
}

pub(super) fn compression(_: FieldUpdate<'_>) -> UpdateEffect {
    ActsLater("it applies to the blocks that a server writes after its next restart")
}

pub(super) fn message_ttl(update: FieldUpdate<'_>) -> UpdateEffect {
    if update.new.is_null() { Fixed } else { LosesMessages(LossRisk::StoredTtl) }
}

pub(super) fn delete_markers(update: FieldUpdate<'_>) -> UpdateEffect {
    if update.new.is_null() {
        LosesMessages(LossRisk::PermanentMessages)
    } else {
        // Markers turn on `allow_msg_ttl`.
        LosesMessages(LossRisk::StoredTtl).when(update.old.is_null())
    }
}

pub(super) fn consumer_limits(update: FieldUpdate<'_>) -> UpdateEffect {
    match inactive_threshold(update.of_key("inactive_threshold")) {
        Harmless => restricts(update.of_key("max_ack_pending")),
        effect => effect,
    }
}

pub(super) fn sources(update: FieldUpdate<'_>) -> UpdateEffect {
    let adds_source = items(update.new).any(|new| items(update.old).all(|old| old != new));
    if adds_source { LosesMessages(LossRisk::Displacement) } else { shares(update) }
}

pub(super) fn mirror(update: FieldUpdate<'_>) -> UpdateEffect {
    if update.new.is_null() { LosesMessages(LossRisk::Promotion) } else { Fixed }
}

pub(super) fn filters(update: FieldUpdate<'_>) -> UpdateEffect {
    let [old, new] = update.objects.each_ref().map(|consumer| {
        let filters = items(&consumer["filter_subjects"]).chain([&consumer["filter_subject"]]);
        let filters = Vec::from_iter(filters.filter_map(Value::as_str));
        if filters.is_empty() { vec![">"] } else { filters }
    });
    let narrows = !all_covered(&old, &new);
    let widens = !all_covered(&new, &old);
    match update.retention {
        RetentionPolicy::WorkQueue if widens || narrows => InterruptsClients(
            "the consumer is recreated to get the waiting jobs, so its workers must pull again, and unfinished jobs are redelivered",
        ),
        RetentionPolicy::Interest if narrows => LosesMessages(LossRisk::Interest),
        _ if narrows => InterruptsClients("the removed subjects are no longer delivered"),
        _ => ActsLater("the added subjects are delivered only from the consumer's position on").when(widens),
    }
}

pub(super) fn ack_wait(update: FieldUpdate<'_>) -> UpdateEffect {
    InterruptsClients("a message that takes longer is delivered again").when(update.tightens())
}

pub(super) fn max_deliver(update: FieldUpdate<'_>) -> UpdateEffect {
    if update.tightens() {
        LosesMessages(LossRisk::Deliveries)
    } else {
        ActsLater("messages that have reached the old limit are not delivered again")
    }
}

pub(super) fn headers_only(update: FieldUpdate<'_>) -> UpdateEffect {
    match update.retention {
        RetentionPolicy::Limits => changes_protocol(update).when(update.tightens()),
        _ => LosesMessages(LossRisk::Payloads).when(update.tightens()),
    }
}

pub(super) fn inactive_threshold(update: FieldUpdate<'_>) -> UpdateEffect {
    LosesMessages(LossRisk::IdleConsumer).when(update.tightens())
}

pub(super) fn sampling(update: FieldUpdate<'_>) -> UpdateEffect {
    ActsLater("sampling continues until the server's next restart").when(update.new.is_null())
}

pub(super) fn priority_policy(update: FieldUpdate<'_>) -> UpdateEffect {
    if update.old == "pinned_client" {
        InterruptsClients("pull requests get nothing until the old priority_timeout has passed")
    } else {
        changes_protocol(update)
    }
}

pub(super) fn deliver_subject(update: FieldUpdate<'_>) -> UpdateEffect {
    if update.old.is_null() || update.new.is_null() { Fixed } else { changes_protocol(update) }
}
