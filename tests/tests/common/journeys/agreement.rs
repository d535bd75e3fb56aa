//! Compares what applications experience with what the forest reports about itself.

use std::time::Instant;

use forest_tests::application_probe::{
    ApplicationProbe, BUCKET_STREAM, ExternalLogin, INTEREST_STREAM, ProbeFailure, REPLICATED_STREAM,
    SINGLE_INTEREST_STREAM, SINGLE_STREAM, wait_for_replicas,
};
use forest_tests::client::{BlockingJetStreamTestClient, retry};
use forest_tests::jetstream_fixture::api;
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use super::accounts::OrderCounts;
use super::forest::{JourneyForest, JourneyHosts, JourneyNode};
use crate::common::schema::assert_matches_schema;
use crate::common::streams::replicated_stream_config;

/// The number of commands within which the remedies of `doctor` must restore health.
pub(super) const MAX_REMEDIES: usize = 3;

/// A planted forest with applications on it.
pub(super) struct Journey {
    pub(super) forest: JourneyForest,
    pub(super) probe: ApplicationProbe,
    /// The probe's record at a backup that a later step restores.
    pub(super) probe_at_backup: Option<ApplicationProbe>,
    /// The probe's login, and the nodes whose URLs it has. The steps for NimsForest add their own users.
    login: Option<(ExternalLogin, Vec<JourneyNode>)>,
    orders: OrderCounts,
    expectation: Expectation,
}

/// The state in which a step has left its forest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expectation {
    /// The probe and `doctor` pass.
    Healthy,
    /// `doctor` fails, although applications may still work.
    Degraded,
    /// `doctor` fails, and so does the probe, at least for this object.
    Broken(&'static str),
    /// `doctor` does not know the forest.
    TornDown,
}

impl Journey {
    pub(super) fn plant(mut forest: JourneyForest, nodes: usize) -> Self {
        forest.plant(nodes);
        let probe = install_probe(&forest, nodes);
        Self {
            forest,
            probe,
            probe_at_backup: None,
            login: None,
            orders: OrderCounts::default(),
            expectation: Expectation::Healthy,
        }
    }

    /// Starts new applications, after the forest was torn down and planted again.
    pub(super) fn install_new_probe(&mut self, nodes: usize) {
        self.probe = install_probe(&self.forest, nodes);
        self.discard_login();
    }

    /// Gives the probe's replicated streams three replicas, as their owner would after the forest has grown.
    pub(super) fn replicate_probe(&self) {
        let client = self.forest.connect();

        // Two new replicas at once can reset a consumer; see `findings/nats-server-resets-a-consumer-when-its-stream-grows.sh`.
        for replicas in [2, 3] {
            let mut grown = Vec::new();
            for stream in [INTEREST_STREAM, REPLICATED_STREAM, BUCKET_STREAM] {
                let mut config = self.forest.stream_info(stream)["config"].take();
                if config["num_replicas"].as_u64() >= Some(replicas as u64) {
                    continue;
                }
                config["num_replicas"] = replicas.into();
                let subject = format!("STREAM.UPDATE.{stream}");
                client.run(async |js| retry("add a replica", || api(&js, &subject, &config)).await);
                grown.push(stream);
            }

            for stream in grown {
                client.run(async |js| wait_for_replicas(&js, stream, replicas).await);
            }
        }
    }

    /// Runs `work` while the probe also has an interest stream whose only replica starts on `node`. Beside NimsForest, whose
    /// server has no tags, it starts on any node.
    pub(super) fn with_single_interest_stream(
        &mut self,
        node: &JourneyNode,
        work: impl FnOnce(&JourneyForest),
    ) {
        let client = self.forest.connect();
        if !self.forest.runs_nimsforest {
            let mut config = json!(replicated_stream_config(SINGLE_INTEREST_STREAM, 1));
            config["retention"] = "interest".into();
            create_stream_on(&client, &node.id, &config);
        }
        self.probe.add_single_interest_stream(&client);
        self.wait_until_streams_work();

        work(&self.forest);

        self.wait_until_streams_work();
        self.probe.forget_single_interest_stream();
        self.forest.delete_streams(&[SINGLE_INTEREST_STREAM]);
    }

    #[track_caller]
    fn wait_until_streams_work(&mut self) {
        let clients = [self.forest.connect()];
        wait_for_value("the probe's streams work", || self.probe.run_streams(&clients), Vec::is_empty);
    }

    /// Waits until the probe passes through `nodes`, whatever the state of the other nodes.
    #[track_caller]
    pub(super) fn assert_applications_work_on(&mut self, nodes: &[JourneyNode]) {
        let clients: Vec<_> = nodes.iter().map(|node| self.forest.connect_to(node)).collect();
        wait_for_value("the probe passes", || self.probe.run(&clients, None), Vec::is_empty);
    }

    /// Makes the probe fetch its login again, as clients must after their forest was recreated.
    pub(super) fn discard_login(&mut self) {
        self.login = None;
    }

    /// Sets what all later checks expect, including the one that ends the step.
    pub(super) fn expect(&mut self, expectation: Expectation) {
        self.expectation = expectation;
    }

    /// Waits until the probe meets the expectation. One run of `doctor` must then meet it too, and name every object that
    /// keeps failing the probe.
    #[track_caller]
    pub(super) fn assert_agreement(&mut self) {
        if self.expectation == Expectation::TornDown {
            self.forest.run("doctor grove").assert_exit_code(3);
            return;
        }
        let clients = self.connect_probe();
        let expectation = self.expectation;
        let is_expected = |failures: &Vec<ProbeFailure>| match expectation {
            Expectation::Healthy => failures.is_empty(),
            Expectation::Broken(object) => failures.iter().any(|failure| failure.object == object),
            Expectation::Degraded | Expectation::TornDown => true,
        };
        let failures =
            wait_for_value("the probe's result is as expected", || self.run_probe(&clients), is_expected);

        let findings = doctor_findings(&self.forest);

        assert_eq!(
            findings.is_empty(),
            expectation == Expectation::Healthy,
            "doctor has found {:#}",
            json!(findings)
        );
        let are_named = |failures: &Vec<ProbeFailure>| {
            failures.iter().all(|failure| findings.iter().any(|finding| names(finding, &failure.object)))
        };
        // An election can fail the probe for an object that has no problem.
        if !are_named(&failures) {
            let description = format!("the probe fails only for the objects in {:#}", json!(findings));
            wait_for_value(&description, || self.run_probe(&clients), are_named);
        }
        if self.forest.has_accounts && expectation == Expectation::Healthy {
            self.orders.assert_applications_work(&self.forest);
        }
    }

    /// Returns a client of each node, and brings the probe's login up to date.
    pub(super) fn connect_probe(&mut self) -> Vec<BlockingJetStreamTestClient> {
        let nodes = self.forest.nodes();
        self.update_login(&nodes);
        nodes.iter().map(|node| self.forest.connect_to(node)).collect()
    }

    /// Runs the probe once, and returns its failures.
    pub(super) fn run_probe(&mut self, clients: &[BlockingJetStreamTestClient]) -> Vec<ProbeFailure> {
        let failures = self.probe.run(clients, self.login.as_ref().map(|(login, _)| login));
        println!("{} probe failures: {failures:?}", jiff::Timestamp::now());
        failures
    }

    /// Asserts that a healthy forest still passes once the agents have seen the probe's last work.
    pub(super) fn assert_no_late_alarm(&self) {
        if self.expectation == Expectation::Healthy {
            self.forest.wait_until_sequence_is_recorded(SINGLE_STREAM);
            assert_eq!(doctor_findings(&self.forest), [Value::Null; 0]);
        }
    }

    /// Waits until `/health` and a metric report `reason` for `object`, which is a stream, a consumer as
    /// `STREAM > CONSUMER`, or a node. Prints the seconds from `since` until each did. One run of `doctor` must then
    /// report it too, as a problem or a symptom.
    #[track_caller]
    pub(super) fn assert_reported(&self, reason: &str, object: &str, since: Instant) {
        let forest = &self.forest;
        let nodes = forest.nodes();
        let is_match = |report: &Value| report["reason"] == reason && names(report, object);
        let print_delay =
            |source| println!("{source} reported {reason} after {:.1} s", since.elapsed().as_secs_f64());

        let problems = || nodes.iter().flat_map(|node| health_problems(forest, node)).collect::<Vec<_>>();
        wait_for_value(&format!("/health reports {reason}"), problems, |all| all.iter().any(is_match));
        print_delay("/health");

        let label = format!("reason=\"{reason}\"");
        let samples = || {
            let metrics: String = nodes.iter().map(|node| forest.get(node, "/metrics")).collect();
            metrics.lines().filter(|line| line.contains(&label)).map(str::to_owned).collect::<Vec<_>>()
        };
        let is_raised = |sample: &String| sample.rsplit(' ').next().unwrap().parse::<f64>().unwrap() > 0.0;
        wait_for_value(&format!("a metric reports {reason}"), samples, |all| all.iter().any(is_raised));
        print_delay("a metric");

        let doctor = forest.run("doctor grove").assert_exit_code(4).json();
        let findings = doctor["findings"].as_array().unwrap();
        let symptoms = findings.iter().flat_map(|finding| finding["symptoms"].as_array().unwrap());
        assert!(findings.iter().chain(symptoms).any(is_match), "doctor should report {reason}: {doctor:#}");
        assert_matches_schema("doctor", &doctor);
    }

    /// Fetches the login only if the nodes have changed, because clients keep theirs through every other operation.
    fn update_login(&mut self, nodes: &[JourneyNode]) {
        let has_user =
            !self.forest.runs_nimsforest && !matches!(self.forest.hosts, JourneyHosts::HandMade(_));
        if has_user && self.login.as_ref().is_none_or(|(_, known)| known != nodes) {
            let printed = self.forest.run_ok("user add grove probe --no-test")["details"].take();
            self.login = Some((serde_json::from_value(printed).unwrap(), nodes.to_vec()));
        }
    }
}

fn install_probe(forest: &JourneyForest, nodes: usize) -> ApplicationProbe {
    let client = forest.connect();
    // The single replica is kept off the share's host, so that the steps which lose a node lose that one. The server
    // that NimsForest embeds has no tags.
    if forest.has_built_in_share() && nodes > 1 && !forest.runs_nimsforest {
        create_stream_on(&client, "grove-node-2", &json!(replicated_stream_config(SINGLE_STREAM, 1)));
    }
    ApplicationProbe::install(&client, nodes.min(3), forest.runs_nimsforest)
}

/// Creates a stream with one replica on `node`, from which it is free to move.
fn create_stream_on(client: &BlockingJetStreamTestClient, node: &str, config: &Value) {
    let name = config["name"].as_str().unwrap();
    let mut placed = config.clone();
    placed["placement"] = json!({"tags": [format!("node:{node}")]});
    client.request(&format!("STREAM.CREATE.{name}"), &placed);
    client.request(&format!("STREAM.UPDATE.{name}"), config);
}

/// Runs `doctor`, asserts that it fails exactly if it has findings, and returns them.
pub(super) fn doctor_findings(forest: &JourneyForest) -> Vec<Value> {
    let output = forest.run("doctor grove");
    let mut findings = output.json()["findings"].as_array().cloned().unwrap_or_default();
    output.assert_exit_code(if findings.is_empty() { 0 } else { 4 });
    // The other tests on this machine can make a server slow, which is a true report that no step has caused.
    findings.retain(|finding| finding["reason"] != "server_slow");
    findings.retain(|finding| !is_single_copy(finding));
    findings
}

/// The probe has a stream with one replica on purpose. That finding follows those that concern the forest itself.
pub(super) fn is_single_copy(finding: &Value) -> bool {
    finding["reason"] == "stream_single_copy"
}

/// Returns the arguments of the command that cures `finding`, if it has one.
pub(super) fn remedy_line(finding: &Value) -> Option<String> {
    let arguments = finding["command"]["arguments"].as_array()?;
    Some(arguments.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" "))
}

/// Returns the stream problems in the `/health` of `node`, and the check of its server.
fn health_problems(forest: &JourneyForest, node: &JourneyNode) -> Vec<Value> {
    let health = forest.health(node);
    let mut problems =
        health["jetstream"]["stream_health"]["problems"].as_array().cloned().unwrap_or_default();
    let mut server_check = health["checks"]["nats:server"][0].clone();
    server_check["nodes"] = vec![node.id.as_str()].into();
    problems.push(server_check);
    problems
}

/// Returns whether a finding or a problem is about `object`. A mention in its remedy does not count.
pub(super) fn names(report: &Value, object: &str) -> bool {
    ["message", "names", "nodes", "effect", "symptoms"]
        .iter()
        .any(|key| report[key].to_string().contains(object))
}
