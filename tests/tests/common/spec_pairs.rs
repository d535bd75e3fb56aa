//! A property of `apply`, checked with generated pairs of specs on a real node that holds messages.
//!
//! Either the plan refuses and nothing changes, or the change succeeds, leaves nothing to do, and loses only what the plan
//! has named. A refusal must name a fixed field or a loss, unless the server also refuses the target on an empty store.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, Write as _};
use std::ops::Range;
use std::process::Stdio;

use forest_core::nats::subjects::subjects_overlap;
use forest_core::spec::{CONSUMER_FIELDS, ForestSpec, StreamKind};
use forest_core::streams::declared::RemovedDeclaration;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::node::{Node, agent_binary};
use forest_tests::wait::{wait_for_value, wait_until};
use rand::prelude::*;
use serde_json::{Map, Value, json};

/// A stream copies only those before it, so this is also an order in which a client can create them.
const STREAMS: [&str; 3] = ["A", "B", "C"];
const SUBJECTS: [&str; 6] = ["p.a", "p.b", "q.a", "q.b", "r.a", "r.b"];

/// Checks one pair for each of `seeds`, and prints the number of pairs with each outcome.
pub(crate) fn check_pairs(node: &Node, seeds: Range<u64>) {
    let server = Server { node, client: BlockingJetStreamTestClient::connect(&[node.client_address()]) };
    let mut outcomes = BTreeMap::<_, usize>::new();
    for seed in seeds {
        let rng = &mut StdRng::seed_from_u64(seed);
        let before = loop {
            let streams = mutate(&json!({"A": {"subjects": ["p.*"]}, "B": {"subjects": ["q.*"]}}), 14, rng);
            if server.recreate(&parse(&streams).unwrap()).is_ok() {
                break streams;
            }
        };
        let after = mutate(&before, rng.random_range(1..=4), rng);
        println!("seed {seed}\n  before: {before}\n  after:  {after}");
        let [before, after] = [before, after].map(|streams| parse(&streams).unwrap());
        server.fill(&before, rng);
        *outcomes.entry(server.check(&before, &after)).or_default() += 1;
    }
    println!("{outcomes:#?}");
    assert!(outcomes.contains_key("applied"), "{outcomes:?}");
}

/// Checks the change between two `streams` sections, and returns its outcome.
pub(crate) fn check_pair(node: &Node, [before, after]: [&str; 2]) -> &'static str {
    let server = Server { node, client: BlockingJetStreamTestClient::connect(&[node.client_address()]) };
    let [before, after] = [before, after]
        .map(|keys| ForestSpec::parse(&format!("name: grove\nstreams: {{ {keys} }}")).unwrap());
    server.recreate(&before).unwrap();
    server.fill(&before, &mut StdRng::seed_from_u64(0));
    server.check(&before, &after)
}

fn parse(streams: &Value) -> Option<ForestSpec> {
    ForestSpec::parse(&json!({"name": "grove", "streams": streams}).to_string()).ok()
}

/// Returns `streams` after `count` random edits, each of which changes something and leaves a spec that parses.
fn mutate(streams: &Value, count: usize, rng: &mut StdRng) -> Value {
    (0..count).fold(streams.clone(), |streams, _| {
        loop {
            let mut edited = streams.clone();
            edit(&mut edited, rng);
            remove_nulls(&mut edited);
            if edited != streams && parse(&edited).is_some() {
                break edited;
            }
        }
    })
}

fn edit(streams: &mut Value, rng: &mut StdRng) {
    let [name, other] = [(); 2].map(|()| *STREAMS.choose(rng).unwrap());
    let [consumer, sibling] = [(); 2].map(|()| *["c", "d", "e"].choose(rng).unwrap());
    let stream_values = json!({
        "subjects": [["p.a"], ["p.b", "r.*"], ["q.*"], ["r.a", "q.b"], ["p.*"]],
        "max_msgs": [2, 100], "max_msgs_per_subject": [1, 50], "max_bytes": [200, "1MiB"], "max_age": ["1m", "1d"],
        "max_consumers": [1, 2], "max_msg_size": [1000, 2000], "discard": ["new"], "duplicate_window": ["10s", "1h"],
        "compression": ["s2"], "storage": ["memory"], "allow_msg_ttl": [true], "allow_msg_schedules": [true],
        "allow_atomic": [true], "allow_direct": [true], "allow_rollup_hdrs": [true], "deny_purge": [true],
        "subject_delete_marker_ttl": ["1m"], "republish": [{"src": ">", "dest": "out.>"}],
        "consumer_limits": [{"max_ack_pending": 10}, {"max_ack_pending": 5000}, {"inactive_threshold": "1h"}],
    });
    let consumer_values = json!({
        "ack_policy": ["all"], "deliver_policy": ["new"], "max_ack_pending": [5, 2000], "max_deliver": [1, 5],
        "backoff": [["1m", "2m"]], "inactive_threshold": ["30m", "2h"], "flow_control": [true], "max_batch": [10],
    });
    match rng.random_range(0..20) {
        0 => streams[name] = Value::Null,
        1 => streams[name] = streams[other].take(),
        2 => swap(streams, [name, other], "subjects"),
        3 if other < name => {
            streams[name]["mirror"] = json!({"name": other});
            streams[name]["subjects"] = Value::Null;
        }
        4 if other < name => set_one(
            &mut streams[name],
            &json!({"sources": [[{"name": other}], [{"name": other, "filter_subject": "*.a"}]]}),
            rng,
        ),
        5 => {
            if let Some(origin) = streams[name]["mirror"].take()["name"].as_str() {
                streams[name]["subjects"] = streams[origin]["subjects"].take();
            }
        }
        6 | 7 => {
            set_one(&mut streams[name], &json!({"retention": ["interest", "interest", "workqueue"]}), rng);
        }
        8 => streams[name]["consumers"][consumer] = Value::Null,
        9 | 10 => streams[name]["consumers"][consumer] = streams[name]["consumers"][sibling].take(),
        11 => swap(&mut streams[name]["consumers"], [consumer, sibling], "filter_subject"),
        12..=14 => set_one(
            &mut streams[name]["consumers"][consumer],
            &json!({"filter_subject": ["*.a", "*.b"]}),
            rng,
        ),
        15 => set_one(&mut streams[name]["consumers"][consumer], &consumer_values, rng),
        _ => set_one(&mut streams[name], &stream_values, rng),
    }
}

/// Gives one field of `object` one of its `choices`, or removes it.
fn set_one(object: &mut Value, choices: &Value, rng: &mut StdRng) {
    let (field, values) = choices.as_object().unwrap().iter().choose(rng).unwrap();
    object[field] = values[rng.random_range(0..=values.as_array().unwrap().len())].clone();
}

fn swap(objects: &mut Value, [one, other]: [&str; 2], field: &str) {
    let value = objects[one][field].take();
    objects[one][field] = std::mem::replace(&mut objects[other][field], value);
}

fn remove_nulls(value: &mut Value) {
    if let Some(object) = value.as_object_mut() {
        object.values_mut().for_each(remove_nulls);
        object.retain(|key, value| !value.is_null() && (key != "consumers" || *value != json!({})));
    }
}

struct Server<'a> {
    node: &'a Node,
    client: BlockingJetStreamTestClient,
}

impl Server<'_> {
    /// Checks the property for the change from `before` to `after`, and returns the outcome.
    fn check(&self, before: &ForestSpec, after: &ForestSpec) -> &'static str {
        let configs = self.configs();
        let messages = self.messages();
        let removed = RemovedDeclaration::between(before, after, Vec::new());
        let planned = json!({"spec": after, "removed": removed, "nodes": 1, "pending": {"nodes": false, "engine": false}});
        let plan = self.call(&json!({"plan_declarations/2": planned}));
        println!("  plan:   {plan}");
        let refusals =
            self.call(&json!({"apply_declarations/2": {"planned": planned, "accepted": plan["effects"]}}));
        assert_eq!(refusals == json!([]), plan["refusals"] == json!([]), "{refusals}");
        if refusals != json!([]) {
            assert_eq!((self.configs(), self.messages()), (configs, messages));
            let text = refusals.to_string();
            return match self.recreate(after) {
                Err(_) => "refused, as by the server",
                Ok(()) if text.contains("is fixed") => "refused for a fixed field",
                Ok(()) if text.contains("remove its messages") => "refused for a loss",
                Ok(()) => panic!("a valid spec was refused: {text}"),
            };
        }
        assert_eq!(self.call(&json!({"plan_declarations/2": planned}))["changes"], json!([]));
        self.await_copies();
        let effects = plan["effects"]["effects"].as_array().unwrap();
        for (stream, sequence) in messages.difference(&self.messages()) {
            let is_named = |effect: &Value| {
                effect["kind"] == "lost" && effect["stream"] == *stream && effect["consumer"].is_null()
            };
            assert!(effects.iter().any(is_named), "message {sequence} of {stream} was lost");
        }
        self.assert_jobs_reach_their_workers();
        if effects.is_empty() { "applied" } else { "applied with a named loss" }
    }

    /// The server deletes a job that its worker has skipped only minutes later.
    fn assert_jobs_reach_their_workers(&self) {
        for queue in self.streams().iter().filter(|info| info["config"]["retention"] == "workqueue") {
            let name = queue["config"]["name"].as_str().unwrap();
            for (worker, config) in self.consumers(name) {
                let count = || {
                    let filter = json!({"subjects_filter": config["filter_subject"].as_str().unwrap_or(">")});
                    let subjects =
                        self.client.request(&format!("STREAM.INFO.{name}"), &filter)["state"]["subjects"]
                            .take();
                    let jobs: u64 = subjects
                        .as_object()
                        .into_iter()
                        .flat_map(Map::values)
                        .filter_map(Value::as_u64)
                        .sum();
                    (jobs, self.client.request(&format!("CONSUMER.INFO.{name}.{worker}"), &Value::Null)["num_pending"].take())
                };
                wait_for_value(
                    &format!("all jobs of {name} > {worker} are pending"),
                    count,
                    |(jobs, pending)| pending == jobs,
                );
            }
        }
    }

    /// Empties the store, and creates the streams of `spec` as a client would. Fails with the server's first refusal.
    fn recreate(&self, spec: &ForestSpec) -> Result<(), Value> {
        for info in self.streams() {
            self.client.request(
                &format!("STREAM.DELETE.{}", info["config"]["name"].as_str().unwrap()),
                &Value::Null,
            );
        }
        let send = |subject: String, body: Value| {
            let reply = self.client.run(async |jetstream| jetstream.request(subject, &body).await);
            let reply: Value = reply.unwrap();
            if reply["error"].is_null() { Ok(()) } else { Err(reply) }
        };
        for (name, stream) in &*spec.default_account.streams {
            let mut config = stream.values.to_api(StreamKind::Stream.fields());
            config["name"] = name.as_str().into();
            send(format!("STREAM.CREATE.{name}"), config)?;
            for (consumer, values) in &stream.consumers {
                let mut config = values.to_api(CONSUMER_FIELDS);
                config["durable_name"] = consumer.as_str().into();
                send(
                    format!("CONSUMER.CREATE.{name}.{consumer}"),
                    json!({"stream_name": name, "config": config}),
                )?;
            }
        }
        Ok(())
    }

    /// Publishes to all streams, and lets each consumer finish up to two messages.
    fn fill(&self, spec: &ForestSpec, rng: &mut StdRng) {
        let stored = Vec::from_iter(spec.declared_streams().flat_map(|stream| stream.subjects()));
        for subject in SUBJECTS
            .repeat(3)
            .into_iter()
            .filter(|subject| stored.iter().any(|own| subjects_overlap(own, subject)))
        {
            // A full stream responds with a refusal, which is as good.
            wait_until("the stream responds", || {
                self.client.run(async |jetstream| jetstream.client().request(subject, "x".into()).await.ok())
            });
        }
        self.await_copies();
        for (name, stream) in &*spec.default_account.streams {
            for consumer in stream.consumers.keys() {
                let info = self.client.request(&format!("CONSUMER.INFO.{name}.{consumer}"), &Value::Null);
                for _ in 0..info["num_pending"].as_u64().unwrap().min(rng.random_range(0..=2)) {
                    let message = self.client.fetch_one(name, consumer);
                    self.client.run(async |_| message.double_ack().await).unwrap();
                }
            }
        }
        self.await_copies();
    }

    /// Waits until the copies have read their origins, and the origins have removed what nobody needs any longer.
    fn await_copies(&self) {
        let mut previous = None;
        wait_until("the streams are at rest", || {
            let streams = self.streams();
            let is_waiting = |copy: &Value| {
                let name = copy["config"]["name"].as_str().unwrap();
                let mut origins = copy["sources"].as_array().into_iter().flatten().chain([&copy["mirror"]]);
                origins.any(|origin| {
                    let exists = streams.iter().any(|other| other["config"]["name"] == origin["name"]);
                    exists
                        && origin["name"].as_str() < Some(name)
                        && origin["error"].is_null()
                        && origin["active"] == -1
                        && copy["config"]["discard"] == "old"
                })
            };
            // The server's own consumers acknowledge with their heartbeats.
            let is_unacknowledged = |origin: &Value| {
                let list = self.client.request(
                    &format!("CONSUMER.LIST.{}", origin["config"]["name"].as_str().unwrap()),
                    &json!({}),
                );
                list["consumers"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .any(|consumer| consumer["num_ack_pending"] != 0 && consumer["push_bound"] == true)
            };
            let is_blocked = streams.iter().any(|copy| {
                copy["config"]["discard"] == "new"
                    && (copy["sources"].is_array() || copy["mirror"].is_object())
            });
            let is_busy =
                streams.iter().any(is_waiting) || !is_blocked && streams.iter().any(is_unacknowledged);
            let messages = self.messages();
            (previous.replace(messages.clone()) == Some(messages) && !is_busy).then_some(())
        });
    }

    fn streams(&self) -> Vec<Value> {
        let mut streams =
            self.client.request("STREAM.LIST", &json!({}))["streams"].as_array().cloned().unwrap_or_default();
        streams.retain(|info| STREAMS.iter().any(|name| info["config"]["name"] == *name));
        streams
    }

    /// Returns the configurations of the consumers of `stream` by name, without those of its copies.
    fn consumers(&self, stream: &str) -> BTreeMap<String, Value> {
        let list = self.client.request(&format!("CONSUMER.LIST.{stream}"), &json!({}));
        let consumers = list["consumers"].as_array().unwrap().iter();
        let named = consumers.map(|info| (info["name"].as_str().unwrap().to_owned(), info["config"].clone()));
        named.filter(|(name, _)| name.len() == 1).collect()
    }

    fn configs(&self) -> Vec<Value> {
        let describe =
            |info: &Value| json!([info["config"], self.consumers(info["config"]["name"].as_str().unwrap())]);
        self.streams().iter().map(describe).collect()
    }

    /// Returns the stream and the sequence number of each stored message.
    fn messages(&self) -> BTreeSet<(String, u64)> {
        let mut messages = BTreeSet::new();
        for info in self.streams() {
            let name = info["config"]["name"].as_str().unwrap();
            let state = self
                .client
                .request(&format!("STREAM.INFO.{name}"), &json!({"deleted_details": true}))["state"]
                .take();
            let deleted = state["deleted"].as_array().cloned().unwrap_or_default();
            let range = state["first_seq"].as_u64().unwrap().max(1)..=state["last_seq"].as_u64().unwrap();
            messages
                .extend(range.filter(|seq| !deleted.contains(&json!(seq))).map(|seq| (name.to_owned(), seq)));
        }
        messages
    }

    /// Sends a request as morpheus does, and returns its result.
    #[track_caller]
    fn call(&self, request: &Value) -> Value {
        let mut command = self.node.command_with_binary(&agent_binary(), &["rpc"]);
        let mut agent = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // The end of the input would cancel the request.
        let mut input = agent.stdin.take().unwrap();
        writeln!(input, "{request}").unwrap();
        let mut reply: Value =
            agent.wait_with_output().unwrap().stdout.lines().last().unwrap().unwrap().parse().unwrap();
        assert!(reply["error"].is_null(), "{reply}");
        reply["result"].take()
    }
}
