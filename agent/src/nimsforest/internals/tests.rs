//! The recordings are responses of the real NimsForest e437216 with [`CONFIG`], cut down to its NATS client and a few other
//! goroutines. In `chat`, the nim waits for the AI service. In `busy`, the songbird waits for Telegram too, and a built-in
//! nim and the decomposer work through a burst of payments.

use super::completion::{CompletionTracker, WorkStatus};
use super::stacks::DispatcherState;
use super::wiring::{MAX_BATCH_SIZE, Reach, Wiring};
use super::*;
use forest_core::nimsforest::forest_yaml::ForestYaml;

const IDLE: &str = include_str!("recordings/idle.txt");
const CHAT: &str = include_str!("recordings/chat.txt");
const BUSY: &str = include_str!("recordings/busy.txt");
const CONFIG: &str = "
trees: {chat: {watches: river.telegram, publishes: song.incoming}}
treehouses: {unfence: {subscribes: song.answer, publishes: song.telegram.reply}}
nims: {chat: {subscribes: song.incoming, publishes: song.answer}}
songbirds: {telegram: {listens: song.telegram.>}}
";
const PAYMENTS: &str = "river.stripe.webhook";
const CHATS: &str = "river.telegram";

fn connection() -> ConnzEntry {
    serde_json::from_str(include_str!("recordings/connection.json")).unwrap()
}

fn reach(config: &str, tree: &str) -> Reach {
    Wiring::new(&ForestYaml::parse(config).unwrap()).reach(tree)
}

/// Returns a sample during which no message has arrived.
fn sample(stacks: &str) -> Sample {
    let counters = counters_of(&connection());
    Sample { before: counters.clone(), dispatchers: stacks::parse(stacks), after: counters }
}

fn with_message_on(subject: &str, mut sample: Sample) -> Sample {
    *sample.after.entry(subject.to_owned()).or_default() += 1;
    sample
}

fn status(reach: &Reach, sample: &Sample) -> WorkStatus {
    CompletionTracker::new(reach).record(sample)
}

#[test]
fn each_subscription_has_one_goroutine() {
    for stacks in [IDLE, CHAT, BUSY] {
        assert_eq!(stacks::parse(stacks).len(), connection().subscriptions_list_detail.len());
    }
}

#[test]
fn busy_handlers_are_told_apart() {
    use HandlerKind::{BuiltInNim, Decomposer, Nim, Songbird};

    let states = stacks::parse(BUSY).into_iter().map(|dispatcher| dispatcher.state);
    let busy: Vec<_> = states.filter(|state| *state != DispatcherState::Idle).collect();

    assert_eq!(busy, [Decomposer, BuiltInNim, Nim, Songbird].map(|kind| DispatcherState::Busy(Some(kind))));
}

#[test]
fn work_is_finished_when_the_handlers_that_it_can_reach_are_idle() {
    use WorkStatus::{Busy, Finished};

    let statuses = |tree| [IDLE, CHAT, BUSY].map(|stacks| status(&reach(CONFIG, tree), &sample(stacks)));

    assert_eq!(statuses(PAYMENTS), [Finished, Finished, Busy]);
    assert_eq!(statuses(CHATS), [Finished, Busy, Busy]);
}

#[test]
fn goroutine_that_has_been_woken_is_not_idle() {
    let woken = IDLE.replacen("[sync.Cond.Wait]", "[runnable]", 1);

    assert_eq!(status(&reach(CONFIG, PAYMENTS), &sample(&woken)), WorkStatus::Busy);
}

#[test]
fn goroutine_that_has_waited_for_minutes_is_idle() {
    let waiting = IDLE.replace("[sync.Cond.Wait]", "[sync.Cond.Wait, 12 minutes]");

    assert_eq!(status(&Reach::Everything, &sample(&waiting)), WorkStatus::Finished);
}

#[test]
fn message_between_two_handlers_is_unfinished_work_only_of_a_tree_that_reaches_them() {
    let in_transit = with_message_on("song.answer", sample(IDLE));

    assert_eq!(status(&reach(CONFIG, CHATS), &in_transit), WorkStatus::Advanced);
    assert_eq!(status(&reach(CONFIG, PAYMENTS), &in_transit), WorkStatus::Finished);
}

#[test]
fn steady_messages_of_another_sender_delay_the_end_by_one_round_for_each_subscription() {
    let reach = reach(CONFIG, PAYMENTS);
    let mut tracker = CompletionTracker::new(&reach);
    let noisy = with_message_on("payment.completed", sample(IDLE));

    let rounds = (0..100).position(|_| tracker.record(&noisy) == WorkStatus::Finished);

    assert_eq!(rounds, Some(noisy.dispatchers.len()));
}

#[test]
fn hung_handler_makes_no_progress_beside_other_messages() {
    let reach = reach(CONFIG, CHATS);
    let mut tracker = CompletionTracker::new(&reach);

    for stacks in [CHAT, BUSY].repeat(50) {
        assert_eq!(tracker.record(&with_message_on("song.answer", sample(stacks))), WorkStatus::Busy);
    }
}

#[test]
fn subscription_that_the_configuration_does_not_explain_may_have_any_work() {
    assert_eq!(status(&reach("", PAYMENTS), &sample(CHAT)), WorkStatus::Busy);
}

#[test]
fn tree_gets_single_events_if_they_can_reach_an_outside_service_or_their_way_is_unclear() {
    let followup = "nims: {mail: {subscribes: followup.*, publishes: mail.out}}";
    let template = "trees: {a: {watches: a, publishes: x}}\n\
                    treehouses: {b: {subscribes: x, publishes: 'song.{kind}'}}\n\
                    songbirds: {c: {listens: song.telegram.>}}";
    let diamond = "trees: {a: {watches: a, publishes: x}}\n\
                   treehouses: {b: {subscribes: x, publishes: payment.failed}, c: {subscribes: x, publishes: payment.failed}}";

    assert_eq!(reach(CONFIG, PAYMENTS).max_batch_size(), MAX_BATCH_SIZE);
    for (config, tree) in [
        (CONFIG, CHATS),
        (CONFIG, "river.other"),
        (followup, PAYMENTS),
        (template, "river.a"),
        (diamond, "river.a"),
    ] {
        assert_eq!(reach(config, tree).max_batch_size(), 1, "{tree} in {config}");
    }
}

#[test]
fn only_an_envelope_with_a_json_object_is_usable() {
    for message in [r#"{"subject": "river.a", "data": "e30="}"#, r#"{"Data": "e30=\n"}"#] {
        assert!(has_usable_payload(message.as_bytes()), "{message}");
    }

    // The last three have the payloads `hi`, `null` and `{`.
    for message in
        ["hi", r#"{"text": "hi"}"#, r#"{"data": "aGk="}"#, r#"{"data": "bnVsbA=="}"#, r#"{"data": "ew=="}"#]
    {
        assert!(!has_usable_payload(message.as_bytes()), "{message}");
    }
}
