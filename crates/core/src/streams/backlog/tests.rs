//! Runs applications on a simulated clock. The reports change as those of nats-server 2.12.8 and 2.15.1 do.

use serde_json::json;

use super::*;
use crate::streams::{
    AssignedStreams, StreamHealthInputs, StreamHealthReport, StreamProblem, StreamProblemTracker,
};

const INVENTORY_INTERVAL: Duration = Duration::from_secs(30);
const MINUTE_NANOS: u64 = 60_000_000_000;
const NOTHING: [&str; 0] = [];
const STUCK_WORKER: [&str; 1] = ["consumer_stuck: JOBS > worker"];

/// One server, and the agent that monitors it.
struct Forest {
    /// The server's reports. The first is the work queue `JOBS`, in which 30 jobs wait for the consumer `worker`.
    streams: Vec<Value>,
    server_id: &'static str,
    api_level: u32,
    account: &'static str,
    /// The keys of the spec besides its name.
    spec: &'static str,
    /// The result of looking up any MQTT session, or `None` if the request fails.
    mqtt_session: Option<MqttSessionKind>,
    backlogs: BacklogTracker,
    problems: StreamProblemTracker,
    report: StreamHealthReport,
    start: Instant,
    elapsed: Duration,
}

impl Forest {
    fn new() -> Self {
        let jobs = json!({
            "name": "JOBS",
            "config": {"retention": "workqueue"},
            "state": {"messages": 30, "last_seq": 1000},
            "consumer_detail": [{
                "name": "worker",
                "config": {"durable_name": "worker", "ack_wait": MINUTE_NANOS / 2, "max_ack_pending": 1000},
                "num_pending": 30,
            }],
        });
        Self {
            streams: vec![jobs],
            server_id: "first",
            api_level: 3,
            account: "$G",
            spec: "",
            mqtt_session: None,
            backlogs: BacklogTracker::default(),
            problems: StreamProblemTracker::default(),
            report: StreamHealthReport::default(),
            start: Instant::now(),
            elapsed: Duration::ZERO,
        }
    }

    /// Returns a forest without consumers, whose second stream has `origins` under the key `sources` or `mirror`.
    fn with_copy(key: &str, origins: Value) -> Self {
        let mut forest = Self::new();
        forest.streams[0]["consumer_detail"] = json!([]);
        forest.streams[0]["config"]["retention"] = "limits".into();
        forest.streams.push(json!({"name": "COPY", "state": {"messages": 3, "last_seq": 3}}));
        forest.streams[1][key] = origins;
        forest
    }

    fn with_mqtt_session(session: Option<MqttSessionKind>) -> Self {
        let mut forest = Self { mqtt_session: session, ..Self::new() };
        forest.streams[0]["name"] = "$MQTT_msgs".into();
        forest.streams[0]["config"]["retention"] = "interest".into();
        forest
    }

    fn worker(&mut self) -> &mut Value {
        &mut self.streams[0]["consumer_detail"][0]
    }

    fn report_in_progress(&mut self) {
        self.worker()["delivered"]["last_active"] = json!(Timestamp::UNIX_EPOCH + self.elapsed);
    }

    fn redeliver(&mut self) {
        add(&mut self.worker()["delivered"]["consumer_seq"], 1);
        self.report_in_progress();
    }

    fn deliver(&mut self) {
        add(&mut self.worker()["delivered"]["stream_seq"], 1);
        add(&mut self.worker()["num_pending"], -1);
        add(&mut self.worker()["num_ack_pending"], 1);
        self.redeliver();
    }

    fn acknowledge(&mut self) {
        add(&mut self.worker()["num_ack_pending"], -1);
    }

    fn take_inventory(&mut self) {
        let account = json!({"name": self.account, "stream_detail": self.streams});
        let jsz = json!({"server_id": self.server_id, "api": {"level": self.api_level}, "account_details": [account]});
        let servers = [("n1".to_owned(), serde_json::from_value(jsz).unwrap())].into();
        let responses = StreamServerResponses { servers, ..StreamServerResponses::default() };
        let mut inventory = StreamInventory::build(&responses, &AssignedStreams::Listed(BTreeMap::new()));
        inventory.count_failed_jobs(&responses, Some(&responses), &[]);
        let spec = ForestSpec::parse(&format!("name: grove\n{}", self.spec)).unwrap();
        let now = self.start + self.elapsed;

        self.backlogs.observe(&inventory, &responses, Some(&spec), now);
        if let Some(session) = self.mqtt_session {
            for (stream, consumer) in self.backlogs.unidentified_mqtt_consumers() {
                self.backlogs.identify_mqtt_consumer(&stream, &consumer, session);
            }
        }

        let inputs = StreamHealthInputs {
            responses,
            spec: Some(&spec),
            backlogs: self.backlogs.stuck(),
            time: Timestamp::UNIX_EPOCH + self.elapsed,
            ..StreamHealthInputs::default()
        };
        self.report = self.problems.observe(&inventory, &inputs, now);
    }

    /// Lets `minutes` pass, with `activity` before each inventory. Returns everything that was reported in that time.
    fn run_with(&mut self, minutes: u32, activity: impl Fn(&mut Self)) -> Vec<String> {
        let mut reported = BTreeSet::new();
        for _ in 0..minutes * 2 {
            activity(self);
            self.take_inventory();
            for problem in &self.report.problems {
                reported.insert(format!("{}: {}", problem.reason, problem.names.join(", ")));
            }
            self.elapsed += INVENTORY_INTERVAL;
        }
        reported.into_iter().collect()
    }

    fn run(&mut self, minutes: u32) -> Vec<String> {
        self.run_with(minutes, |_| {})
    }

    fn problem(&self) -> &StreamProblem {
        &self.report.problems[0]
    }

    fn remedy(&self) -> String {
        self.problem().remedy("grove", false).next
    }
}

fn add(number: &mut Value, change: i64) {
    *number = (number.as_i64().unwrap_or(0) + change).into();
}

#[test]
fn stopped_worker_is_reported_after_ten_minutes_and_resolved_when_it_returns() {
    let mut forest = Forest::new();
    assert_eq!(forest.run(10), NOTHING);
    assert!(!forest.report.settling && forest.report.unconfirmed.is_empty());

    assert_eq!(forest.run(1), STUCK_WORKER);
    assert_eq!(forest.problem().since, Some(Timestamp::UNIX_EPOCH));
    assert_eq!(
        ["JOBS", "JOBS > worker", "JOB"].map(|row| forest.problem().afflicts(row)),
        [true, true, false]
    );

    (0..30).for_each(|_| forest.deliver());
    forest.run(1);
    assert_eq!(forest.run(1), STUCK_WORKER);

    forest.acknowledge();
    assert_eq!(forest.run(1), NOTHING);
    assert!(forest.report.unconfirmed.is_empty());
}

#[test]
fn slow_worker_raises_nothing() {
    let mut forest = Forest::new();
    for _ in 0..3 {
        forest.deliver();
        assert_eq!(forest.run(9), NOTHING);
        forest.acknowledge();
    }

    // It now works through a batch, and fetches nothing meanwhile.
    (0..3).for_each(|_| forest.deliver());
    for _ in 0..3 {
        assert_eq!(forest.run(9), NOTHING);
        forest.acknowledge();
    }
}

#[test]
fn idle_worker_raises_nothing_and_has_ten_minutes_for_the_next_job() {
    let mut forest = Forest::new();
    forest.worker()["num_pending"] = 0.into();
    assert_eq!(forest.run(30), NOTHING);

    forest.worker()["num_pending"] = 1.into();
    assert_eq!(forest.run(10), NOTHING);
    assert_eq!(forest.run(1), STUCK_WORKER);
}

#[test]
fn long_job_raises_nothing_while_its_worker_reports_progress() {
    let mut forest = Forest::new();
    forest.deliver();
    assert_eq!(forest.run_with(30, Forest::report_in_progress), NOTHING);
    assert_eq!(forest.run(11), STUCK_WORKER);
}

#[test]
fn failed_or_delayed_job_raises_nothing() {
    let mut forest = Forest::new();
    forest.worker()["num_pending"] = 1.into();
    forest.deliver();
    forest.redeliver();
    assert_eq!(forest.run(30), NOTHING);

    // The next pull makes the server give the job up, but the work queue keeps it.
    forest.worker()["num_ack_pending"] = 0.into();
    assert_eq!(forest.run(30), NOTHING);
}

#[test]
fn ack_wait_backoff_and_stuck_after_give_a_worker_more_time() {
    for (key, value) in [
        ("ack_wait", json!(15 * MINUTE_NANOS)),
        ("backoff", json!([MINUTE_NANOS, 15 * MINUTE_NANOS, MINUTE_NANOS])),
        ("metadata", json!({STUCK_AFTER_KEY: "30m"})),
    ] {
        let mut forest = Forest::new();
        forest.worker()["config"][key] = value;
        assert_eq!(forest.run(30), NOTHING, "{key}");
        assert_eq!(forest.run(1), STUCK_WORKER, "{key}");
    }
}

#[test]
fn paused_or_exempt_consumer_raises_nothing() {
    let mut forest = Forest::new();
    forest.worker()["paused"] = true.into();
    assert_eq!(forest.run(20), NOTHING);

    forest.worker()["paused"] = false.into();
    assert_eq!(forest.run(10), NOTHING);

    forest.worker()["config"]["metadata"] = json!({STUCK_AFTER_KEY: "never"});
    assert_eq!(forest.run(20), NOTHING);
}

#[test]
fn redeliveries_new_jobs_and_expiring_jobs_are_no_progress() {
    let activities: [fn(&mut Forest); 3] = [
        Forest::redeliver,
        |forest| add(&mut forest.worker()["num_pending"], 1),
        |forest| add(&mut forest.worker()["delivered"]["stream_seq"], 1),
    ];
    for activity in activities {
        assert_eq!(Forest::new().run_with(11, activity), STUCK_WORKER);
    }
}

#[test]
fn consumer_that_holds_no_messages_is_reported_only_if_it_is_declared_or_at_max_ack_pending() {
    let mut forest = Forest::new();
    forest.streams[0]["config"]["retention"] = "limits".into();
    assert_eq!(forest.run(11), NOTHING);

    forest.spec = "streams: { JOBS: { consumers: { worker: {} } } }";
    assert_eq!(forest.run(11), STUCK_WORKER);
    assert!(forest.remedy().contains("stuck_after under streams.JOBS.consumers.worker"));

    forest.spec = "";
    forest.worker()["num_ack_pending"] = 1000.into();
    assert_eq!(forest.run(11), STUCK_WORKER);
    assert!(forest.remedy().contains("`nats consumer rm JOBS worker`"));
    assert!(forest.remedy().contains("forest.stuck_after in the consumer's metadata"));
}

#[test]
fn restart_of_the_agent_and_the_server_neither_counts_as_waiting_nor_resolves_the_problem() {
    let restart = |forest: &mut Forest, server_id| {
        forest.backlogs = serde_json::from_str(&serde_json::to_string(&forest.backlogs).unwrap()).unwrap();
        forest.problems = StreamProblemTracker::default();
        forest.elapsed += Duration::from_hours(1);
        forest.server_id = server_id;
        // A server that replays its log records the deliveries in it as recent.
        forest.report_in_progress();
    };
    let mut forest = Forest::new();
    forest.run(5);

    restart(&mut forest, "second");
    assert_eq!(forest.run(5), NOTHING);
    assert_eq!(forest.run(2), STUCK_WORKER);

    restart(&mut forest, "third");
    forest.take_inventory();
    assert!(forest.report.has_problem(Reason::ConsumerStuck));
}

#[test]
fn consumer_without_a_leader_is_reported_only_for_that_and_is_not_resolved() {
    let mut forest = Forest::new();
    forest.run(11);

    forest.worker()["cluster"] = json!({"leader": ""});
    forest.worker()["num_pending"] = 0.into();
    assert_eq!(forest.run(2), ["consumer_unavailable: JOBS > worker"]);
    assert!(forest.report.unconfirmed.contains(&Reason::ConsumerStuck.into()));

    forest.worker()["cluster"] = json!({"leader": "n1"});
    forest.worker()["num_pending"] = 30.into();
    assert_eq!(forest.run(1), STUCK_WORKER);
}

#[test]
fn source_or_mirror_is_stuck_only_while_it_is_behind_and_copies_nothing() {
    let origin = json!({"name": "JOBS", "lag": 5});
    for (key, origins) in [("sources", json!([origin])), ("mirror", origin)] {
        let mut forest = Forest::with_copy(key, origins);
        assert_eq!(
            forest.run_with(11, |forest| add(&mut forest.streams[1]["state"]["last_seq"], 1)),
            NOTHING
        );
        assert_eq!(forest.run(11), ["stream_copy_stuck: COPY"]);

        forest.streams[0]["state"]["messages"] = 0.into();
        assert_eq!(forest.run(1), NOTHING);
    }
}

#[test]
fn stuck_source_is_not_hidden_by_other_messages_but_yields_to_its_error() {
    let mut forest = Forest::with_copy("sources", json!([{"name": "JOBS", "lag": 5, "seq": 3}]));
    let reported = forest.run_with(11, |forest| add(&mut forest.streams[1]["state"]["last_seq"], 1));
    assert_eq!(reported, ["stream_copy_stuck: COPY"]);

    forest.streams[1]["sources"][0]["error"] = json!({"err_code": 10026});
    assert_eq!(forest.run(2), ["origin_failing: COPY"]);
}

#[test]
fn mqtt_consumer_is_to_be_deleted_only_if_its_session_is_clean_and_has_no_client() {
    let mut orphaned = Forest::with_mqtt_session(Some(MqttSessionKind::Clean));
    orphaned.account = "shop";
    assert_eq!(orphaned.run(11), ["mqtt_consumer_orphaned: shop/$MQTT_msgs > worker"]);
    assert!(orphaned.remedy().contains("`nats --context CONTEXT consumer rm '$MQTT_msgs' worker`"));

    let mut connected = Forest::with_mqtt_session(Some(MqttSessionKind::Clean));
    connected.worker()["push_bound"] = true.into();
    for mut forest in [connected, Forest::with_mqtt_session(Some(MqttSessionKind::Unknown))] {
        assert_eq!(forest.run(11), ["consumer_stuck: $MQTT_msgs > worker"]);
        assert!(!forest.remedy().contains(" rm "), "{}", forest.remedy());
    }

    for session in [Some(MqttSessionKind::Persistent), None] {
        assert_eq!(Forest::with_mqtt_session(session).run(20), NOTHING);
    }
}

#[test]
fn full_queue_is_reported_after_a_minute_and_also_beside_its_stopped_worker() {
    let mut forest = Forest::new();
    forest.streams[0]["config"]["max_msgs"] = 30.into();
    forest.streams[0]["config"]["discard"] = "old".into();
    assert_eq!(forest.run(2), NOTHING);

    forest.streams[0]["config"]["discard"] = "new".into();
    assert_eq!(forest.run(1), NOTHING);
    assert!(!forest.report.settling);
    assert_eq!(forest.run(7), ["limit_reached: JOBS"]);
    assert_eq!(forest.run(1), [STUCK_WORKER[0], "limit_reached: JOBS"]);
    assert!(!forest.report.may_hide_limit_of("JOBS"));

    forest.streams[0]["cluster"] = json!({"leader": ""});
    forest.take_inventory();
    assert!(forest.report.may_hide_limit_of("JOBS"));
    forest.run(2);
    assert!(forest.report.may_hide_limit_of("JOBS") && !forest.report.may_hide_limit_of("OTHER"));
}

#[test]
fn work_queue_without_a_consumer_is_reported_unless_jobs_leave_it_or_it_is_exempt() {
    let mut forest = Forest::new();
    forest.streams[0]["consumer_detail"] = json!([]);
    assert_eq!(forest.run(10), NOTHING);
    assert_eq!(forest.run(1), ["consumer_stuck: JOBS"]);
    assert!(forest.remedy().contains("creates the consumer"));
    assert_eq!(forest.run_with(11, |forest| add(&mut forest.streams[0]["state"]["last_seq"], 1)), NOTHING);

    for name in ["HELD", "RIVER", "$MQTT_out"] {
        forest.streams[0]["name"] = name.into();
        forest.run(11);
        assert!(forest.backlogs.stuck().is_empty(), "{name}");
    }

    forest.streams[0]["name"] = "JOBS".into();
    forest.streams[0]["config"]["metadata"] = json!({STUCK_AFTER_KEY: "never"});
    assert_eq!(forest.run(11), NOTHING);
}

fn take_new_job(forest: &mut Forest) {
    add(&mut forest.worker()["num_pending"], 1);
    forest.deliver();
}

fn fail_new_job(forest: &mut Forest) {
    take_new_job(forest);
    forest.redeliver();
    add(&mut forest.worker()["num_redelivered"], 1);
}

#[test]
fn worker_that_fails_every_job_is_reported() {
    for undelivered in [0, 30] {
        let mut forest = Forest::new();
        forest.worker()["num_pending"] = undelivered.into();
        assert_eq!(forest.run_with(10, fail_new_job), NOTHING);
        assert_eq!(forest.run_with(4, fail_new_job), STUCK_WORKER);
    }

    let mut forest = Forest::new();
    forest.worker()["config"]["filter_subject"] = "jobs.a".into();
    let reported = forest.run_with(14, |forest| {
        add(&mut forest.worker()["delivered"]["stream_seq"], 7);
        fail_new_job(forest);
    });
    assert_eq!(reported, STUCK_WORKER);
}

#[test]
fn worker_that_delays_every_job_or_fails_only_some_raises_nothing() {
    assert_eq!(Forest::new().run_with(30, take_new_job), NOTHING);

    let reported = Forest::new().run_with(30, |forest| {
        fail_new_job(forest);
        take_new_job(forest);
        forest.acknowledge();
    });
    assert_eq!(reported, NOTHING);
}

#[test]
fn source_stays_stuck_while_a_restarted_server_reports_no_lag() {
    let stuck = json!({"name": "JOBS", "lag": 5, "seq": 3});
    let mut forest = Forest::with_copy("sources", json!([stuck]));
    forest.run(11);

    for source in [json!({"name": "JOBS", "active": -1}), json!({"name": "JOBS", "seq": 3}), stuck] {
        forest.streams[1]["sources"][0] = source;
        forest.run(1);
        assert_eq!(forest.backlogs.stuck().len(), 1);
    }

    forest.streams[1]["sources"][0] = json!({"name": "JOBS", "seq": 8});
    assert_eq!(forest.run(1), NOTHING);
}

#[test]
fn source_that_is_stuck_at_its_first_message_is_not_hidden_by_a_busy_one() {
    let sources = json!([{"name": "JOBS", "lag": 5}, {"name": "BUSY", "seq": 3}]);
    let mut forest = Forest::with_copy("sources", sources);
    forest.streams.push(json!({"name": "BUSY"}));

    let reported = forest.run_with(11, |forest| {
        add(&mut forest.streams[1]["sources"][1]["seq"], 1);
        add(&mut forest.streams[1]["state"]["last_seq"], 1);
    });
    assert_eq!(reported, ["stream_copy_stuck: COPY"]);
}

/// Returns a forest whose queue holds only 30 failed jobs, from sequence 17.
fn forest_with_failed_jobs() -> Forest {
    let mut forest = Forest::new();
    forest.streams[0]["state"]["first_seq"] = 17.into();
    forest.worker()["config"]["max_deliver"] = 3.into();
    forest.worker()["num_pending"] = 0.into();
    forest
}

#[test]
fn failed_jobs_are_reported_after_a_minute_and_resolved_when_they_are_replayed() {
    let mut forest = forest_with_failed_jobs();
    assert_eq!(forest.run(1), NOTHING);
    assert_eq!(forest.report.failed_jobs, 30);

    assert_eq!(forest.run(1), ["jobs_failed: JOBS"]);
    assert_eq!(forest.problem().describe(), "1 work queue has failed jobs: JOBS (at least 30 jobs)");

    forest.worker()["num_pending"] = 30.into();
    assert_eq!(forest.run(1), NOTHING);
}

#[test]
fn failed_jobs_stay_reported_while_their_consumer_elects_a_leader() {
    let mut forest = forest_with_failed_jobs();
    forest.run(2);

    forest.worker()["cluster"] = json!({"leader": ""});
    forest.run(1);

    assert!(forest.report.has_problem(Reason::JobsFailed));
}

#[test]
fn remedy_for_failed_jobs_replays_them_and_is_urgent_on_servers_that_delete_them() {
    let mut forest = forest_with_failed_jobs();
    forest.run(2);
    assert!(forest.remedy().contains("do so soon"), "{}", forest.remedy());

    forest.api_level = 4;
    forest.run(1);
    let remedy = forest.remedy();
    assert!(remedy.contains(" JOBS --from 17`") && remedy.ends_with(" JOBS`"), "{remedy}");
}
