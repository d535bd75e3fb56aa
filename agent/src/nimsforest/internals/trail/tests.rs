//! The lines are those of NimsForest e437216.

use forest_core::nimsforest::forest_yaml::ForestYaml;

use super::super::wiring::Wiring;
use super::*;

const CONFIG: &str = "
trees:
  shop: {watches: river.shop, publishes: payment.completed}
  chat: {watches: river.telegram, publishes: song.incoming}
nims: {chat: {subscribes: song.incoming, publishes: song.answer}}
treehouses: {reply: {subscribes: song.answer, publishes: song.telegram.reply}}
songbirds: {bot: {listens: song.telegram.>}}
";
const PASSED: &str = "[Tree:shop] Dropped leaf to payment.completed";
const THROWN: &str = "[Tree:shop] Error in process(): process function error: <string>:2: no amount";
const NOTHING: &str = "[Tree:shop] Error in process(): process function must return a table, got nil";
const TASK: &str = "[AfterSalesNim] Created followup task: task-a-1";
const REJECTED: &str = "[AfterSalesNim] Error handling payment.completed: failed to unmarshal payment: json";
const ANSWERED: [&str; 3] = [
    "[Tree:chat] Dropped leaf to song.incoming",
    "[Nim:chat] Dropped leaf to song.answer",
    "[TreeHouse:reply] Dropped leaf to song.telegram.reply",
];

fn reach(tree: &str) -> Reach {
    Wiring::new(&ForestYaml::parse(CONFIG).unwrap()).reach(tree)
}

fn judge_trail(mut trail: Trail<'_>, messages: &[&str]) -> Vec<Verdict> {
    for message in messages {
        trail.read(&format!("2027/01/05 09:00:00 {message}"), &Redactor::default());
    }
    trail.judge()
}

fn judge(tree: &str, event_count: usize, messages: &[&str]) -> Vec<Verdict> {
    judge_trail(Trail::new(&reach(tree), event_count), messages)
}

fn failed(error: &str) -> Verdict {
    Verdict::Failed(error.to_owned())
}

#[test]
fn each_failure_in_a_batch_is_traced_to_its_event() {
    // The nim may log its outcome before the tree does.
    let lines = [TASK, PASSED, THROWN, PASSED, NOTHING, PASSED, REJECTED, TASK];

    assert_eq!(
        judge("river.shop", 5, &lines),
        [Verdict::Finished, failed(THROWN), failed(REJECTED), Verdict::Ignored, Verdict::Finished]
    );
}

#[test]
fn error_of_another_tree_or_subscription_is_not_held_against_an_event() {
    let others = [
        "[Tree:chat] Error in process(): process function error",
        "[AfterSalesNim] Error handling payment.failed: failed to unmarshal payment",
        "[Nim:chat] Error processing: error rendering prompt",
    ];

    assert_eq!(judge("river.shop", 1, &[&[PASSED, TASK], &others[..]].concat()), [Verdict::Finished]);
}

#[test]
fn event_without_a_logged_success_is_not_finished() {
    assert_eq!(judge("river.shop", 1, &[]), [Verdict::Missing]);
    assert_eq!(judge("river.shop", 2, &[THROWN, PASSED]), [failed(THROWN), Verdict::Missing]);
    assert_eq!(judge("river.unknown", 1, &[TASK]), [Verdict::Missing]);
}

#[test]
fn unknown_error_is_a_failure_also_in_a_built_in_component() {
    let error = "[GeneralNim] ❌ Out of ideas";
    let passed = "[Tree:general-tree] Dropped leaf: data.received";

    assert_eq!(judge("river.general.>", 1, &[passed, error]), [failed(error)]);
    assert_eq!(judge("river.unknown", 1, &[passed, error]), [failed(error)]);
}

#[test]
fn senders_word_for_an_error_is_none() {
    let lines = [
        "[Tree:general-tree] Dropped leaf: status.update",
        "[GeneralNim] 📊 Status update for 7: failed - Error",
        "[GeneralNim] 💾 Updated entity entity-7 status to: failed (slot: 1)",
    ];

    assert_eq!(judge("river.general.>", 1, &lines), [Verdict::Finished]);
}

#[test]
fn imitated_line_never_finishes_or_ignores_a_failed_event() {
    let real = [PASSED, THROWN, PASSED, PASSED, TASK, REJECTED, TASK];
    let imitations = [PASSED, NOTHING, THROWN, TASK, REJECTED];

    for (first, second) in imitations.into_iter().flat_map(|first| imitations.map(|second| (first, second))) {
        for (early, late) in (0..=real.len()).flat_map(|late| (0..=late).map(move |early| (early, late))) {
            let lines = [&real[..early], &[first], &real[early..late], &[second], &real[late..]].concat();

            let verdicts = judge("river.shop", 4, &lines);

            assert!(verdicts[1] > Verdict::Ignored && verdicts[2] > Verdict::Ignored, "{lines:#?}");
        }
    }
}

#[test]
fn leaf_of_another_publisher_leaves_only_the_neighbours_of_an_error_unclear() {
    let lines = [PASSED, PASSED, PASSED, PASSED, TASK, TASK, REJECTED, TASK, TASK];
    let unclear = Verdict::Unclear(REJECTED.to_owned());

    assert_eq!(
        judge("river.shop", 4, &lines),
        [Verdict::Finished, unclear.clone(), unclear, Verdict::Finished]
    );
    assert_eq!(judge("river.shop", 1, &[PASSED, TASK, TASK]), [Verdict::Finished]);
}

#[test]
fn failed_connection_to_telegram_is_an_outage_whose_error_has_no_token() {
    let refused = r#"[TelegramSongbird] bot: Failed to send message: failed to send request: Post "https://api.telegram.org/botcanary/sendMessage""#;

    let verdict = judge("river.telegram", 1, &[&ANSWERED[..], &[refused]].concat()).remove(0);

    assert!(matches!(&verdict, Verdict::Outage(_, stage) if stage == "songbird bot"), "{verdict:?}");
    assert!(!format!("{verdict:?}").contains("canary"));
}

#[test]
fn resumed_reply_needs_only_the_songbirds_line() {
    let reach = reach("river.telegram");
    let resume = || Trail::resume(&reach, vec!["song.telegram.reply".to_owned()]);

    assert!(!resume().is_complete());
    assert_eq!(judge_trail(resume(), &["[TelegramSongbird] bot: Chirped to chat 7"]), [Verdict::Finished]);
}

#[test]
fn answer_that_a_nim_could_not_record_is_no_success() {
    let warning = "[Nim:chat] Warning: failed to record to humus: failed to publish compost: nats: timeout";
    let lines = [&[warning], &ANSWERED[..], &["[TelegramSongbird] bot: Chirped to chat 7"]].concat();

    assert!(matches!(judge("river.telegram", 1, &lines)[..], [Verdict::Outage(..)]));
}
