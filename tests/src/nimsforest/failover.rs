//! Fails NimsForest over from a silent host and records the outcome, for a test and for a benchmark.
//!
//! Everything is observed from outside the agent, so it works with the agent binary of another build.

use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use rustix::process::Signal;

use super::{
    NimsforestFixture, NimsforestLoadPublisher, NimsforestTestPublisherStats, PaymentPublisherOptions,
};
use crate::process;
use crate::wait::{sleep_random, wait_until};

const HOSTS: [usize; 3] = [1, 2, 3];
/// Time in milliseconds for which an operational instance must keep running. Its agent would have stopped it by then if
/// it could not renew the lease.
const SURVIVAL_MILLIS: i64 = 20_000;
/// The interval between lease renewals. The host dies at a random point in it.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
const PUBLISH_INTERVAL: Duration = Duration::from_millis(200);

/// The outcome of one failover. Times count from the death of the host.
#[derive(Debug, Clone, Copy)]
pub struct SilentHostFailoverOutcome {
    /// The number of NimsForest instances that were started. It is 1 if the first instance survived.
    pub starts: usize,
    /// The time until the first instance was started.
    pub first_started_after: Duration,
    /// The time until an instance first reported that it was fully operational.
    pub first_operational_after: Duration,
    /// The time until the instance that was still running 20 s later reported that.
    pub survivor_operational_after: Duration,
}

/// A three-node NimsForest forest whose active host can be killed again and again.
#[derive(Debug)]
pub struct SilentHostFailoverForest {
    /// The forest, whose event log shows all runs.
    pub forest: NimsforestFixture,
    agent_binary: PathBuf,
    /// The host that the last failover left dead.
    dead_host: Option<usize>,
    /// The payments that were acknowledged during all failovers so far.
    payments: NimsforestTestPublisherStats,
}

impl SilentHostFailoverForest {
    /// Starts three nodes with the agent `agent_binary` and its default `poll_interval`.
    #[must_use]
    pub fn start(agent_binary: &Path) -> Self {
        let mut forest = NimsforestFixture::new(HOSTS.len());
        for _ in HOSTS {
            let mut node = forest.next_node().poll_interval("5s").prepare();
            node.start_with_binary(agent_binary);
            forest.nodes.push(node);
            wait_until("NimsForest is operational", || (forest.operational_count() > 0).then_some(()));
        }
        Self {
            forest,
            agent_binary: agent_binary.to_owned(),
            dead_host: None,
            payments: NimsforestTestPublisherStats::default(),
        }
    }

    /// Brings back the dead host, waits until the forest is whole, and kills the active host without a sound. Returns
    /// once a new instance has been operational for 20 s. A client on another host publishes throughout.
    ///
    /// # Panics
    /// Panics if the forest does not recover, or if two instances have ever run at the same time.
    pub fn fail_over(&mut self) -> SilentHostFailoverOutcome {
        if let Some(host) = self.dead_host.take() {
            self.forest.network.reconnect(host).expect("failed to reconnect the host");
            self.forest.nodes[host - 1].start_with_binary(&self.agent_binary);
        }
        let (active_host, publisher) = self.publish_until_random_moment();

        let earlier_runs = self.forest.event_log().runs().len();
        self.forest.network.silence(active_host).expect("failed to silence the host");
        let died_at = Timestamp::now().as_millisecond();
        self.dead_host = Some(active_host);
        let node = &mut self.forest.nodes[active_host - 1];
        node.signal(Signal::KILL);
        node.wait_for_exit();
        node.processes().iter().for_each(|(pid, _)| process::signal(*pid, Signal::KILL));

        let new_runs = || self.forest.event_log().runs().split_off(earlier_runs);
        let first_operational_at = wait_until("NimsForest is operational again", || {
            new_runs().iter().find_map(|run| run.operational_at)
        });
        let (runs, survivor_operational_at) = wait_until("an instance has been operational for 20 s", || {
            let now = Timestamp::now().as_millisecond();
            let runs = new_runs();
            let operational_at = runs.last().filter(|run| process::is_running(run.pid))?.operational_at?;
            (now >= operational_at + SURVIVAL_MILLIS).then_some((runs, operational_at))
        });
        self.payments.acknowledged.extend(publisher.stop().acknowledged);
        assert_eq!(
            self.forest.event_log().overlaps(),
            [""; 0],
            "two NimsForest instances ran at the same time"
        );
        let since_death =
            |time: i64| Duration::from_millis(u64::try_from(time - died_at).unwrap_or_default());
        SilentHostFailoverOutcome {
            starts: runs.len(),
            first_started_after: since_death(runs[0].started_at),
            first_operational_after: since_death(first_operational_at),
            survivor_operational_after: since_death(survivor_operational_at),
        }
    }

    /// Waits until the forest is whole, and kills only the NimsForest process while a client on another host publishes.
    /// Returns the number of starts and the time until one of them was operational.
    ///
    /// # Panics
    /// Panics if the forest does not recover.
    pub fn kill_process(&mut self) -> (usize, Duration) {
        let (active_host, publisher) = self.publish_until_random_moment();
        let pid = self.forest.nodes[active_host - 1].engine_pid();
        let earlier_runs = self.forest.event_log().runs().len();
        let died_at = Timestamp::now().as_millisecond();
        process::signal(pid, Signal::KILL);
        let (starts, operational_at) = wait_until("NimsForest is operational again", || {
            let runs = self.forest.event_log().runs().split_off(earlier_runs);
            Some((runs.len(), runs.last()?.operational_at?))
        });
        self.payments.acknowledged.extend(publisher.stop().acknowledged);
        (starts, Duration::from_millis(operational_at.abs_diff(died_at)))
    }

    /// Returns the active host of the whole forest, and a publisher that has been running on another one for a while.
    fn publish_until_random_moment(&self) -> (usize, NimsforestLoadPublisher) {
        let active_host =
            wait_until("every stream has three current replicas", || self.settled_active_host());
        let options =
            PaymentPublisherOptions { interval: PUBLISH_INTERVAL, ..PaymentPublisherOptions::default() };
        let publisher =
            NimsforestLoadPublisher::start_with(&self.forest.network, active_host % HOSTS.len() + 1, options);
        wait_until("payments are acknowledged", || (publisher.acknowledged_count() >= 10).then_some(()));
        sleep_random(RENEWAL_INTERVAL);
        (active_host, publisher)
    }

    /// Waits until every payment that was acknowledged so far has a task.
    ///
    /// # Panics
    /// Panics if a payment is lost.
    #[track_caller]
    pub fn assert_no_messages_lost(&self) {
        let live_host = self.dead_host.unwrap_or_default() % HOSTS.len() + 1;
        self.forest.assert_no_messages_lost(live_host, &self.payments);
    }

    /// Returns the active host if all nodes are healthy and every stream has three current replicas.
    fn settled_active_host(&self) -> Option<usize> {
        let is_healthy = |n: usize| {
            let health = self.forest.nodes[n - 1].health();
            (health["status"] == "pass").then(|| health["role"] == "active")
        };
        let roles: Vec<bool> = HOSTS.into_iter().map(is_healthy).collect::<Option<_>>()?;
        let active_host = roles.iter().position(|is_active| *is_active)? + 1;
        let is_replicated = |n: usize| {
            let jsz = self.forest.get_json(n, 8222, "/jsz?acc=$G&streams=true");
            let streams = jsz["account_details"][0]["stream_detail"].as_array().cloned().unwrap_or_default();
            // NimsForest has three streams and the agents have at least one. Only a leader knows who is current.
            streams.len() >= 4
                && streams.iter().all(|stream| {
                    let followers = stream["cluster"]["replicas"].as_array().cloned().unwrap_or_default();
                    let is_led_here = stream["cluster"]["leader"] == self.forest.nodes[n - 1].id.as_str();
                    stream["cluster"]["leader"].is_string()
                        && followers.len() >= 2
                        && (!is_led_here || followers.iter().all(|follower| follower["current"] == true))
                })
        };
        HOSTS.into_iter().all(is_replicated).then_some(active_host)
    }
}
