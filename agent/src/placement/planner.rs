//! The loop that ranks the wishes of all rules, and has them fulfilled one step at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use super::pauses::Pauses;
use super::wish::{Rule, Wish, WishOutcome};

/// Pause between two steps for the wishes of one rule.
const STEP_INTERVAL: Duration = Duration::from_millis(500);

/// Changes the forest.
pub trait WishExecutor {
    /// The state that it keeps between the steps for one set of wishes.
    type Progress: Default;

    /// Takes one step for the `wishes`, and returns the outcome of each. The step may be abandoned at any point.
    async fn step(&self, rule: Rule, wishes: &[Wish], progress: &mut Self::Progress) -> Vec<WishOutcome>;
}

/// The reason why each stream has not changed as wished, by its name.
pub type UnfulfilledWishes = BTreeMap<String, String>;

/// The watchers' access to the planner.
#[derive(Debug, Clone)]
pub struct PlacementPlanner {
    requests: mpsc::UnboundedSender<WishRequest>,
    pauses: Arc<Mutex<Pauses>>,
    events: mpsc::UnboundedSender<String>,
}

/// The planner's task. No wish is fulfilled unless it [runs](Self::run).
pub struct PlannerLoop {
    planner: PlacementPlanner,
    requests: mpsc::UnboundedReceiver<WishRequest>,
}

#[derive(Debug)]
struct WishRequest {
    rule: Rule,
    wishes: Vec<Wish>,
    unfulfilled: UnfulfilledWishes,
    next_step_at: Instant,
    reply: oneshot::Sender<UnfulfilledWishes>,
}

impl PlacementPlanner {
    /// Creates a planner that sends the failures which concern the operator to `events`.
    pub fn new(events: mpsc::UnboundedSender<String>) -> (Self, PlannerLoop) {
        let (sender, requests) = mpsc::unbounded_channel();
        let planner = Self { requests: sender, pauses: Arc::default(), events };
        (planner.clone(), PlannerLoop { planner, requests })
    }

    /// Returns when each of the `wishes` is fulfilled, has failed or must wait. Dropping the future withdraws them.
    pub async fn fulfil(&self, rule: Rule, wishes: Vec<Wish>) -> UnfulfilledWishes {
        let (reply, response) = oneshot::channel();
        let mut request =
            WishRequest { rule, wishes, unfulfilled: BTreeMap::new(), next_step_at: Instant::now(), reply };
        request.postpone(|wish| self.pause_cause(rule, wish));
        if request.wishes.is_empty() {
            return request.unfulfilled;
        }

        // The loop ends only with the agent, which then drops the watchers too.
        let _ = self.requests.send(request);
        match response.await {
            Ok(unfulfilled) => unfulfilled,
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns the failure after which `wish` is paused. A watcher asks before it makes a costly preparation.
    pub fn pause_cause(&self, rule: Rule, wish: &Wish) -> Option<String> {
        self.pauses.lock().cause(rule, wish, Instant::now()).map(str::to_owned)
    }

    /// Pauses `wish`, and reports a new `cause`. A watcher calls this if its preparation fails.
    pub fn record_failure(&self, rule: Rule, wish: &Wish, cause: &str) {
        let is_new = self.pauses.lock().begin(rule, wish, cause, Instant::now());
        match describe_failure(rule, &wish.stream, cause) {
            Some(message) if is_new => {
                tracing::warn!("{message}");
                // Sending fails only while the agent stops.
                let _ = self.events.send(message);
            }
            _ => tracing::debug!(?rule, ?wish, "failed to change a stream: {cause}"),
        }
    }

    /// Keeps only the pending wishes in `request`.
    fn record_outcomes(&self, request: &mut WishRequest, outcomes: Vec<WishOutcome>) {
        self.pauses.lock().forget_old(Instant::now());
        for (wish, outcome) in std::mem::take(&mut request.wishes).into_iter().zip(outcomes) {
            match outcome {
                WishOutcome::Fulfilled => self.pauses.lock().end(request.rule, &wish),
                WishOutcome::Pending => request.wishes.push(wish),
                WishOutcome::Postponed(cause) => {
                    request.unfulfilled.insert(wish.stream, cause);
                }
                WishOutcome::Failed(cause) => {
                    self.record_failure(request.rule, &wish, &cause);
                    request.unfulfilled.insert(wish.stream, cause);
                }
            }
        }
    }
}

/// Returns the event for a failure, or `None` if the operator need not act on it or `/health` reports it.
fn describe_failure(rule: Rule, stream: &str, cause: &str) -> Option<String> {
    match rule {
        Rule::OutputLeaders | Rule::StoppingStandby => Some(format!(
            "failed to move the leader of {stream}, so a write of NimsForest can fail if a standby node stops; \
             retrying: {cause}"
        )),
        Rule::ReplicaRestore => {
            Some(format!("failed to restore the replica count of stream {stream}, retrying: {cause}"))
        }
        Rule::SuspectLeaders | Rule::StalledOrigins | Rule::WitnessReplicas | Rule::WebhookLeader => None,
    }
}

impl WishRequest {
    /// Gives up the wishes for which `obstacle` returns a reason.
    fn postpone(&mut self, obstacle: impl Fn(&Wish) -> Option<String>) {
        self.wishes.retain(|wish| {
            let Some(reason) = obstacle(wish) else { return true };
            self.unfulfilled.insert(wish.stream.clone(), reason);
            false
        });
    }
}

impl PlannerLoop {
    /// Fulfils wishes until the task is aborted.
    pub async fn run<E: WishExecutor>(mut self, executor: E) {
        let mut open: Vec<(WishRequest, E::Progress)> = Vec::new();
        loop {
            let next_step_at = open.iter().map(|(request, _)| request.next_step_at).min();
            open.extend(
                self.receive(next_step_at).await.into_iter().map(|new| (new, E::Progress::default())),
            );
            open.retain(|(request, _)| !request.reply.is_closed());
            rank(&mut open);

            let is_due =
                |request: &WishRequest| !request.wishes.is_empty() && request.next_step_at <= Instant::now();
            if let Some((request, progress)) = open.iter_mut().find(|(request, _)| is_due(request)) {
                let outcomes = tokio::select! {
                    biased;
                    () = request.reply.closed() => Vec::new(),
                    outcomes = executor.step(request.rule, &request.wishes, progress) => outcomes,
                };
                self.planner.record_outcomes(request, outcomes);
                request.next_step_at = Instant::now() + STEP_INTERVAL;
            }

            for (request, _) in open.extract_if(.., |(request, _)| request.wishes.is_empty()) {
                // The watcher may have withdrawn its wishes.
                let _ = request.reply.send(request.unfulfilled);
            }
        }
    }

    /// Returns the new requests. If there are none, it waits for one until `deadline`.
    async fn receive(&mut self, deadline: Option<Instant>) -> Vec<WishRequest> {
        let mut requests = Vec::new();
        let arrival = self.requests.recv_many(&mut requests, usize::MAX);
        match deadline {
            Some(deadline) => drop(timeout_at(deadline, arrival).await),
            None => drop(arrival.await),
        }
        requests
    }
}

/// Sorts the requests by their rules, and leaves each stream to the first that wants to change it. The watchers of the
/// others ask again after a new look at that stream.
fn rank<P>(open: &mut [(WishRequest, P)]) {
    open.sort_by_key(|(request, _)| request.rule);

    let mut taken = BTreeSet::new();
    for (request, _) in open {
        request
            .postpone(|wish| taken.contains(&wish.stream).then(|| "another change comes first".to_owned()));
        taken.extend(request.wishes.iter().map(|wish| wish.stream.clone()));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, timeout};

    use super::*;

    /// Records its steps. The name of a stream says how its wish ends.
    #[derive(Clone, Default)]
    struct Recorder(Arc<Mutex<Vec<(Rule, String)>>>);

    impl WishExecutor for Recorder {
        type Progress = ();

        async fn step(&self, rule: Rule, wishes: &[Wish], (): &mut ()) -> Vec<WishOutcome> {
            self.0.lock().extend(wishes.iter().map(|wish| (rule, wish.stream.clone())));
            let outcomes = wishes.iter().map(|wish| match wish.stream.as_str() {
                "FAILS" => WishOutcome::Failed("timed out".to_owned()),
                "ENDLESS" => WishOutcome::Pending,
                _ => WishOutcome::Fulfilled,
            });
            outcomes.collect()
        }
    }

    fn start() -> (PlacementPlanner, Recorder, mpsc::UnboundedReceiver<String>) {
        let (sender, events) = mpsc::unbounded_channel();
        let (planner, planner_loop) = PlacementPlanner::new(sender);
        let recorder = Recorder::default();
        tokio::spawn(planner_loop.run(recorder.clone()));
        (planner, recorder, events)
    }

    fn wishes(streams: &[&str]) -> Vec<Wish> {
        streams.iter().map(|stream| Wish::for_leader(stream, "n1", "n2")).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn stream_that_two_rules_want_to_change_goes_to_the_first() {
        let (planner, steps, _) = start();

        let (lower, higher) = tokio::join!(
            planner.fulfil(Rule::ReplicaRestore, wishes(&["A", "B"])),
            planner.fulfil(Rule::SuspectLeaders, wishes(&["A"]))
        );

        assert_eq!(*steps.0.lock(), [(Rule::SuspectLeaders, "A".into()), (Rule::ReplicaRestore, "B".into())]);
        assert!(higher.is_empty());
        assert_eq!(lower.keys().collect::<Vec<_>>(), ["A"]);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_wish_pauses_alone_and_its_cause_becomes_one_event() {
        let (planner, steps, events) = start();
        planner.fulfil(Rule::ReplicaRestore, wishes(&["FAILS"])).await;

        let paused = planner.fulfil(Rule::ReplicaRestore, wishes(&["FAILS", "B"])).await;
        advance(Duration::from_secs(2)).await;
        planner.fulfil(Rule::ReplicaRestore, wishes(&["FAILS"])).await;

        assert_eq!(paused, [("FAILS".to_owned(), "timed out".to_owned())].into());
        assert_eq!(
            steps.0.lock().iter().map(|(_, stream)| stream).collect::<Vec<_>>(),
            ["FAILS", "B", "FAILS"]
        );
        assert_eq!(events.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn long_move_lets_later_rules_act_and_ends_when_it_is_withdrawn() {
        let (planner, steps, _) = start();

        let (endless, later) = tokio::join!(
            timeout(STEP_INTERVAL * 10, planner.fulfil(Rule::ReplicaRestore, wishes(&["ENDLESS"]))),
            timeout(STEP_INTERVAL, planner.fulfil(Rule::WebhookLeader, wishes(&["B"])))
        );
        steps.0.lock().clear();
        advance(STEP_INTERVAL * 10).await;
        planner.fulfil(Rule::WebhookLeader, wishes(&["B"])).await;

        assert!(endless.is_err());
        assert_eq!(later, Ok(BTreeMap::new()));
        assert_eq!(*steps.0.lock(), [(Rule::WebhookLeader, "B".into())]);
    }
}
