//! Shows that a mirror has every message of its origin, before it becomes a stream of its own.
//!
//! The mirror's `lag` is no evidence: it is 0 while the origin is down, and after the origin was recreated (measured with
//! 2.12.8 and 2.15.1). The origin itself is therefore asked.

use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::nats::monitor::{StreamInfo, StreamOrigin};
use forest_core::nats::subjects::subjects_overlap;
use serde_json::json;

use super::plan::StreamStep;
use crate::api::API_REQUEST_TIMEOUT;
use crate::client::NatsClient;
use crate::error::NatsResult;

/// Maximum wait for the mirror. One resumed within 16 seconds after an outage of its origin.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a mirror has every message of its origin.
pub(super) enum MirrorEquality {
    Shown,
    /// It could not be shown, for this reason.
    InDoubt(String),
}

/// Waits until the mirror of `step` ends at the same sequence number as its fenced `origin`.
///
/// `planned_subjects` are those that the same plan has yet to give to the origin. It may then still be growing, so the mirror
/// only has to reach its present end.
pub(super) async fn await_equality(
    nats: &NatsClient,
    step: &StreamStep,
    origin: &StreamOrigin,
    planned_subjects: Option<&[String]>,
) -> NatsResult<MirrorEquality> {
    let (account, _) = nats.resolve(&step.stream).await?;
    let api = origin.external.as_ref().and_then(|external| external["api"].as_str()).unwrap_or("$JS.API");
    let subject = format!("{api}.STREAM.INFO.{}", origin.name);

    let poller = Poller::new(CATCH_UP_TIMEOUT, POLL_INTERVAL);
    let mut first_seen_end = None;
    loop {
        let mirror = nats.stream_info(&step.stream).await?.state;
        let response = account.request(&subject, "".into(), API_REQUEST_TIMEOUT).await;
        let StreamInfo { config, state, .. } = match response {
            Ok(response) => account.parse_response(&subject, response)?,
            Err(err) => {
                let doubt = format!("its origin cannot be read at {subject} ({})", err.cause);
                return Ok(MirrorEquality::InDoubt(doubt));
            }
        };

        // The origin's first message shows on which subjects it has been receiving, and whether it is the copied stream.
        let request = json!({"seq": state.first_seq.max(1), "next_by_subj": ">"});
        let copy = nats.find_message(&step.stream, &request).await?.unwrap_or_default();

        let used =
            Vec::from_iter(step.config.subjects.iter().map(String::as_str).chain(copy["subject"].as_str()));
        let mut open = planned_subjects.unwrap_or(&config.subjects).iter();
        if let Some(subject) = open.find(|open| used.iter().any(|used| subjects_overlap(open, used))) {
            return Ok(MirrorEquality::InDoubt(format!(
                "its origin still stores {subject}, so first give that stream an unused subject"
            )));
        } else if config.origins().next().is_some() {
            return Ok(MirrorEquality::InDoubt("its origin still copies other streams".to_owned()));
        } else if copy["seq"] == state.first_seq
            && copy["time"].as_str().and_then(|time| time.parse().ok()) != state.first_ts
        {
            return Ok(MirrorEquality::InDoubt(format!(
                "its origin has another message at sequence {}",
                state.first_seq
            )));
        }

        let first_seen_end = *first_seen_end.get_or_insert(state.last_seq);
        let required = if planned_subjects.is_some() { first_seen_end } else { state.last_seq };
        let has_caught_up = (required..=state.last_seq).contains(&mirror.last_seq);
        // The mirror's own retention or filter may have left messages out.
        if has_caught_up && mirror.messages + (state.last_seq - mirror.last_seq) >= state.messages {
            return Ok(MirrorEquality::Shown);
        } else if !poller.pause().await {
            return Ok(MirrorEquality::InDoubt(format!(
                "it has {} up to sequence {}, and its origin {} up to {}",
                mirror.messages, mirror.last_seq, state.messages, state.last_seq
            )));
        }
    }
}
