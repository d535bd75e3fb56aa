//! Takes the leaves of a nim that has [copies](forest_core::nimsforest::copies), and has a free copy answer each.
//!
//! A copy gets one leaf at a time and publishes on a subject of its own, so each answer has a known event. Only a failure
//! is read from the log.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_nats::{Message, Subscriber};
use forest_basics::wait::Poller;
use forest_core::nimsforest::relayed_nim::NimCopy;
use forest_core::nimsforest::relayed_nim::RelayedNim;
use forest_jetstream::client::NatsClient;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::batch_log::BatchLog;
use super::fed_process::Completion;
use super::fed_process::FedProcess;
use super::lanes::{Lanes, Ticket};
use super::leaf::Leaf;
use crate::nimsforest::internals::trail::{self, Verdict};

/// Interval at which the log is searched for the failure of a copy, and at which a copy that may be busy is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of leaves of other publishers that may wait in this module. Further ones wait in their subscription.
const MAX_FOREIGN_LEAVES: usize = 1000;

pub(super) struct NimRelay {
    pub(super) nim: RelayedNim,
    /// The subscription to the nim's subject. It is read by the batch that has the turn of its stage.
    intake: Mutex<Subscriber>,
    lanes: Lanes,
    free_copies: Arc<Mutex<Vec<RunningCopy>>>,
    free_count: Arc<Semaphore>,
}

#[derive(Debug)]
struct RunningCopy {
    copy: NimCopy,
    answers: Subscriber,
    /// Whether it has answered its last leaf. An error line is no proof, because a sender can imitate it.
    is_idle: bool,
}

/// A copy that nobody else gets until this is dropped.
#[derive(Debug)]
pub(super) struct ReservedCopy {
    copy: Option<RunningCopy>,
    pool: Arc<Mutex<Vec<RunningCopy>>>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for ReservedCopy {
    fn drop(&mut self) {
        self.pool.lock().extend(self.copy.take());
    }
}

/// Counts a copy as busy until it is dropped.
struct OpenCall<'a>(&'a AtomicUsize);

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl NimRelay {
    pub(super) async fn start(nats: &NatsClient, nim: &RelayedNim) -> anyhow::Result<Self> {
        let mut copies = Vec::new();
        for copy in nim.copies() {
            let answers = nats.client().subscribe(format!("{}>", copy.output_prefix)).await?;
            // An earlier agent may have given it a leaf.
            copies.push(RunningCopy { copy, answers, is_idle: false });
        }
        Ok(Self {
            nim: nim.clone(),
            intake: Mutex::new(nats.client().subscribe(nim.subscribes.clone()).await?),
            lanes: Lanes::default(),
            free_count: Arc::new(Semaphore::new(copies.len())),
            free_copies: Arc::new(Mutex::new(copies)),
        })
    }

    /// Returns the leaves that have arrived for the nim.
    pub(super) fn take_leaves(&self) -> Vec<Leaf> {
        let mut intake = self.intake.lock();
        let to_leaf = |message: Message| Leaf {
            subject: message.subject.to_string(),
            payload: message.payload,
            nim: Some(self.nim.label()),
        };
        std::iter::from_fn(|| intake.next().now_or_never().flatten()).map(to_leaf).collect()
    }

    /// Puts `leaf` in line behind the earlier ones that it must not overtake. Those without the field share one line.
    pub(super) fn join_line(&self, leaf: &Leaf) -> Option<Ticket<'_>> {
        let key = match &self.nim.spec.order_by {
            Some(path) => field(&parse(&leaf.payload)["data"], path).to_string(),
            None if self.nim.spec.count() == 1 => String::new(),
            None => return None,
        };
        Some(self.lanes.join(key))
    }

    pub(super) async fn reserve_copy(&self) -> anyhow::Result<ReservedCopy> {
        let permit = Arc::clone(&self.free_count).acquire_owned().await?;
        Ok(ReservedCopy {
            copy: self.free_copies.lock().pop(),
            pool: Arc::clone(&self.free_copies),
            _permit: permit,
        })
    }

    /// Gives `leaf` to the `reserved` copy. Returns the verdict, and the answer as the nim itself would have published it.
    pub(super) async fn call(
        &self,
        process: &FedProcess<'_>,
        reserved: &mut ReservedCopy,
        leaf: &Leaf,
    ) -> anyhow::Result<(Verdict, Option<Leaf>)> {
        let Some(RunningCopy { copy, answers, is_idle }) = &mut reserved.copy else {
            anyhow::bail!("no copy is free")
        };
        if !std::mem::take(is_idle) {
            wait_for_unknown_calls(process).await?;
        }
        while answers.next().now_or_never().flatten().is_some() {}

        let input = parse(&leaf.payload);
        let source = input["source"].as_str().filter(|source| !source.is_empty()).unwrap_or("unknown");
        // A nim logs no outcome for a leaf that it cannot decode, so the agent writes the envelope.
        let envelope = json!({"subject": leaf.subject, "data": input["data"], "source": source, "ts": jiff::Timestamp::now()});
        let mut log = BatchLog::open(process).await;
        process.open_calls.fetch_add(1, Ordering::Relaxed);
        let _call = OpenCall(&process.open_calls);
        // The server replies if the copy has not started.
        let reply = format!("{}unheard", copy.output_prefix);
        process
            .nats
            .client()
            .publish_with_reply(copy.input.clone(), reply, envelope.to_string().into())
            .await?;

        let label = self.nim.label();
        let redactor = &process.log_filter.redactor;
        let mut error = None;
        loop {
            let message = timeout(POLL_INTERVAL, answers.next()).await;
            log.read(|line| {
                error = trail::find_error_of_copy(line, &copy.name, &label, redactor).or(error.take());
            })
            .await;
            match (message, &error) {
                (Ok(Some(message)), _) if message.status.is_none() => {
                    *is_idle = true;
                    let verdict =
                        error.filter(|(_, has_answer)| *has_answer).map_or(Verdict::Finished, |it| it.0);
                    return Ok((verdict, Some(self.restore_answer(&message, copy, &input["data"]))));
                }
                (Ok(_), _) => return Ok((Verdict::Missing, None)),
                (Err(_), Some((verdict, false))) => return Ok((verdict.clone(), None)),
                (Err(_), _) => {}
            }
        }
    }

    /// Undoes what tells the answer of `copy` from the nim's own, and adds the field of `input` that orders the events.
    fn restore_answer(&self, message: &Message, copy: &NimCopy, input: &Value) -> Leaf {
        let subject = message.subject.trim_start_matches(&copy.output_prefix).to_owned();
        let mut answer = parse(&message.payload);
        *field_mut(&mut answer, "subject") = subject.clone().into();
        *field_mut(&mut answer, "source") = format!("nim:{}", self.nim.name).into();
        if let Some(path) = &self.nim.spec.order_by {
            // This replaces any value that the model has chosen.
            *field_mut(&mut answer["data"], path) = field(input, path).clone();
        }
        Leaf { subject, payload: answer.to_string().into(), nim: None }
    }

    /// Answers the leaves that no event of the queue has caused. Like the nim itself, it keeps them only in memory.
    pub(super) async fn serve_foreign_leaves(&self, process: &FedProcess<'_>) -> ! {
        let label = self.nim.label();
        let mut calls = FuturesUnordered::new();
        loop {
            let take = async {
                Poller::without_timeout(POLL_INTERVAL).pause().await;
                process.turns.between_batches(&label, || self.take_leaves()).await
            };
            tokio::select! {
                leaves = take, if calls.len() < MAX_FOREIGN_LEAVES => for leaf in leaves {
                    let ticket = self.join_line(&leaf);
                    calls.push(self.serve_foreign_leaf(process, leaf, ticket));
                },
                Some(result) = calls.next() => if let Err(err) = result {
                    tracing::debug!(nim = self.nim.name, "failed to pass a client's leaf on: {err:#}");
                },
            }
        }
    }

    async fn serve_foreign_leaf(
        &self,
        process: &FedProcess<'_>,
        leaf: Leaf,
        ticket: Option<Ticket<'_>>,
    ) -> anyhow::Result<()> {
        if let Some(ticket) = &ticket {
            ticket.wait_until_behind(0).await;
        }
        if let (_, Some(answer)) = self.call(process, &mut self.reserve_copy().await?, &leaf).await? {
            process.nats.client().publish(answer.subject, answer.payload).await?;
        }
        Ok(())
    }
}

/// Waits until no more nims are busy than the agent has given a leaf. A later answer would count for the wrong event.
async fn wait_for_unknown_calls(process: &FedProcess<'_>) -> anyhow::Result<()> {
    let Completion::Observed(sampler) = process.wait_for_completion().await? else { return Ok(()) };
    let poller = Poller::without_timeout(POLL_INTERVAL);
    while sampler.count_busy_nims().await.inspect_err(|err| process.check_connection(err))?
        > process.open_calls.load(Ordering::Relaxed)
    {
        poller.pause().await;
    }
    Ok(())
}

fn parse(payload: &[u8]) -> Value {
    serde_json::from_slice(payload).unwrap_or_default()
}

fn field<'a>(value: &'a Value, path: &str) -> &'a Value {
    path.split('.').fold(value, |value, name| &value[name])
}

/// Returns the field at `path`, and makes an object of everything on the way.
fn field_mut<'a>(value: &'a mut Value, path: &str) -> &'a mut Value {
    path.split('.').fold(value, |value, name| {
        if !value.is_object() {
            *value = json!({});
        }
        &mut value[name]
    })
}
