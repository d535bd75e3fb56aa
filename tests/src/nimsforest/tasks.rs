//! Finds out what became of the test payments, from facts that the real NimsForest shows too: the tasks in its streams,
//! and its log. Only KV_SOIL proves that a task was not lost, because NimsForest can drop one that has reached HUMUS.

use std::collections::{HashMap, HashSet};

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::StreamExt as _;
use serde_json::{Value, json};

use super::feed::CUSTOMER_PREFIX;
use crate::client::BlockingJetStreamTestClient;

/// The number of messages that are requested at the same time.
const CONCURRENT_READS: usize = 32;

/// Counts the tasks that each payment has produced in HUMUS. It creates no consumer, and reads every message once.
#[derive(Debug, Clone, Default)]
pub struct HumusTaskCounter {
    last_sequence: u64,
    tasks_by_payment: HashMap<u64, usize>,
}

impl HumusTaskCounter {
    /// Reads the messages that HUMUS has gained. Returns `false` if it could not read all of them.
    pub fn refresh(&mut self, client: &BlockingJetStreamTestClient) -> bool {
        let result = client.run(async |jetstream| {
            let info: Value = jetstream.request("STREAM.INFO.HUMUS", &json!({})).await.ok()?;
            let sequences = self.last_sequence + 1..=info["state"]["last_seq"].as_u64()?;
            let read = async |sequence: u64| -> Option<Value> {
                jetstream.request("STREAM.MSG.GET.HUMUS", &json!({ "seq": sequence })).await.ok()
            };
            let mut responses = futures::stream::iter(sequences).map(read).buffered(CONCURRENT_READS);
            while let Some(response) = responses.next().await {
                let response = response?;
                self.last_sequence = response["message"]["seq"].as_u64()?;
                if let Some(number) = task_payment(&response["message"]) {
                    *self.tasks_by_payment.entry(number).or_default() += 1;
                }
            }
            Some(())
        });
        result.is_some()
    }

    /// Returns those of `payments` that have no task.
    #[must_use]
    pub fn missing(&self, payments: &[u64]) -> Vec<u64> {
        payments.iter().filter(|number| !self.tasks_by_payment.contains_key(*number)).copied().collect()
    }

    /// Returns the number of tasks beyond the first of each of `payments`.
    #[must_use]
    pub fn duplicates(&self, payments: &[u64]) -> usize {
        payments.iter().filter_map(|number| self.tasks_by_payment.get(number)).map(|count| count - 1).sum()
    }
}

/// Returns the numbers of the payments that have a task in KV_SOIL. A task's key contains its customer.
///
/// # Errors
/// Fails if the stream does not respond.
pub fn payments_in_soil(client: &BlockingJetStreamTestClient) -> anyhow::Result<HashSet<u64>> {
    let request = json!({"subjects_filter": ">"});
    let info: Value = client.run(async |js| js.request("STREAM.INFO.KV_SOIL", &request).await)?;
    let state = info.get("state").with_context(|| format!("failed to list the keys: {info}"))?;
    let subjects = state["subjects"].as_object().into_iter().flatten();
    Ok(subjects.filter_map(|(subject, _)| payment_number(subject)).collect())
}

/// Returns the number of the payment for which a stored message is the task.
fn task_payment(message: &Value) -> Option<u64> {
    let compost: Value = serde_json::from_slice(&BASE64.decode(message["data"].as_str()?).ok()?).ok()?;
    payment_number(compost["data"]["customer_id"].as_str()?)
}

/// Returns the number in the first customer id in `text`.
fn payment_number(text: &str) -> Option<u64> {
    text.split_once(CUSTOMER_PREFIX)?
        .1
        .split(|character: char| !character.is_ascii_digit())
        .next()?
        .parse()
        .ok()
}

/// Returns the payments whose write to KV_SOIL got no response, according to a node's engine `log`. NimsForest does not repeat
/// such a write.
pub(super) fn unanswered_writes_to_soil(log: &str) -> HashSet<u64> {
    log.lines().filter(|line| is_unanswered_write_to_soil(line)).filter_map(payment_number).collect()
}

fn is_unanswered_write_to_soil(line: &str) -> bool {
    line.contains("Error processing compost")
        && (line.ends_with("nats: timeout") || line.ends_with("nats: no response from stream"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_counter_reports_missing_and_duplicate_tasks_of_the_given_payments() {
        let counter =
            HumusTaskCounter { last_sequence: 6, tasks_by_payment: [(1, 1), (2, 3), (9, 2)].into() };
        assert_eq!(counter.missing(&[1, 2, 3]), [3]);
        assert_eq!(counter.duplicates(&[1, 2, 3]), 2);
    }
}
