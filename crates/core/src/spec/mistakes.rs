//! Values that nats-server accepts, but that cannot do what their author wants, such as a filter that matches nothing.
//! Unlike a [pitfall](super::DeclaredStream::pitfalls), each is hardly ever intended.

mod overridden_limits;
mod placeholders;

use serde_json::Value;

use self::placeholders::{has_placeholder, has_placeholder_besides_mappings};
use super::accounts::SHARING_KINDS;
use super::{DeclaredStream, FieldValues, ForestSpec, StreamKind, UserSpec, account_key};
use crate::nats::names::{InboxPrefix, NatsUserName};
use crate::nats::subjects::{subject_covers, subjects_overlap};

const UNFILLED: &str =
    "has a placeholder that nothing fills in; write the value, or let a template tool write the spec";
/// A `max_bytes` below this number of bytes has probably lost its unit.
const MIN_USEFUL_BYTES: u64 = 1024;

impl FieldValues {
    /// Returns the filters of a consumer. It has none if it gets every message.
    #[must_use]
    pub fn filters(&self) -> Vec<&str> {
        let single = self.get("filter_subject").and_then(Value::as_str);
        single.into_iter().chain(self.texts("filter_subjects")).collect()
    }
}

impl ForestSpec {
    /// Describes the mistakes in this spec, each after its dotted key.
    #[must_use]
    pub fn mistakes(&self) -> Vec<String> {
        let mut mistakes = Mistakes::default();
        for stream in self.declared_streams() {
            mistakes.check_stream(stream);
            mistakes.check_replicas(stream, self.node_count());
            mistakes.check_origins(stream, self);
            mistakes.0.extend(overridden_limits::find(stream, self));
        }

        for (account_name, account) in self.all_accounts() {
            for (name, user) in &account.users {
                let key = account_key(account_name, &format!("users.{name}"));
                mistakes.check_permissions(&key, name, user);
                for grant in &user.consume {
                    let consumer = account
                        .streams
                        .get(&grant.stream)
                        .and_then(|stream| stream.consumers.get(&grant.consumer));
                    if consumer.is_some_and(|consumer| consumer.get("deliver_subject").is_some()) {
                        mistakes.add(
                            &key,
                            &format!("{grant} is a push consumer, from which `consume` cannot fetch"),
                        );
                    }
                }
            }

            let exported =
                account.exports.iter().flat_map(|export| SHARING_KINDS.map(|kind| export.get(kind)));
            for subject in exported.flatten().filter_map(Value::as_str) {
                mistakes.check_spelling(&account_key(account_name, "exports"), subject);
            }
            for import in &account.imports {
                for key in ["prefix", "to"] {
                    mistakes.check_destination(&account_key(account_name, "imports"), import.get(key));
                }
            }
        }

        for (source, destination) in
            self.server.0.get("mappings").and_then(Value::as_object).into_iter().flatten()
        {
            mistakes.check_spelling("server.mappings", source);
            mistakes.check_destination("server.mappings", Some(destination));
        }
        mistakes.0
    }
}

impl DeclaredStream<'_> {
    /// Returns the subjects that its messages can have, or `None` if they depend on an origin or a transform.
    fn stored_subjects(&self) -> Option<Vec<String>> {
        if self.spec.has_origin() || self.spec.values.get("subject_transform").is_some() {
            return None;
        }
        Some(self.subjects())
    }
}

#[derive(Default)]
struct Mistakes(Vec<String>);

impl Mistakes {
    fn add(&mut self, key: &str, problem: &str) {
        self.0.push(format!("{key}: {problem}"));
    }

    /// Checks for the syntax of other programs, which NATS takes literally. Returns whether there is none.
    fn check_spelling(&mut self, key: &str, subject: &str) -> bool {
        let has_partial_wildcard =
            subject.split('.').any(|token| token.len() > 1 && token.contains(['*', '>']));
        let problem = if has_placeholder(subject) {
            UNFILLED
        } else if subject.contains(',') {
            "is one subject with a comma in it; write each subject as its own item of a list"
        } else if subject.contains(['“', '”', '‘', '’']) {
            "has typographic quotes, which are part of the subject; write straight ones"
        } else if has_partial_wildcard {
            "matches only itself there, because a wildcard must be a whole token between dots"
        } else if subject.split(['.', '/']).any(|token| matches!(token, "#" | "+")) {
            "takes # and + literally; the wildcards of NATS are * and >"
        } else {
            return true;
        };
        self.add(key, &format!("\"{subject}\" {problem}"));
        false
    }

    /// Checks a subject to which others are mapped, if there is one.
    fn check_destination(&mut self, key: &str, subject: Option<&Value>) {
        if let Some(subject) =
            subject.and_then(Value::as_str).filter(|it| has_placeholder_besides_mappings(it))
        {
            self.add(key, &format!("\"{subject}\" {UNFILLED}"));
        }
    }

    /// Checks that `filter` can match a message of a stream with the subjects `stored`, if those are known.
    fn check_filter(&mut self, key: &str, filter: &str, stored: Option<&[String]>) {
        if self.check_spelling(key, filter)
            && let Some(stored) = stored
            && !stored.iter().any(|subject| subjects_overlap(filter, subject))
        {
            self.add(
                key,
                &format!(
                    "\"{filter}\" matches nothing, because the stream stores only {}",
                    stored.join(" and ")
                ),
            );
        }
    }

    fn check_stream(&mut self, stream: DeclaredStream<'_>) {
        let key = stream.key();
        let config = stream.spec.values.to_api(stream.kind.fields());
        let mut stored = stream.stored_subjects();
        for subject in stream.spec.values.texts("subjects") {
            // The filters may be right, so one cause gives one mistake.
            if !self.check_spelling(&format!("{key}.subjects"), subject) {
                stored = None;
            }
        }

        for name in std::iter::once(stream.name).chain(stream.spec.consumers.keys().map(String::as_str)) {
            if has_placeholder(name) {
                self.add(&key, &format!("the name \"{name}\" {UNFILLED}"));
            }
        }
        for field in ["republish", "subject_transform"] {
            self.check_destination(&format!("{key}.{field}"), config[field].get("dest"));
        }

        if let Some(bytes) = config["max_bytes"].as_u64().filter(|bytes| *bytes < MIN_USEFUL_BYTES) {
            self.add(
                &format!("{key}.max_bytes"),
                &format!("{bytes} bytes hold hardly any message; add a unit, such as MiB"),
            );
        }
        if let Some(source) = config["republish"]["src"].as_str() {
            self.check_filter(&format!("{key}.republish"), source, stored.as_deref());
        }
        if let Some(source) = config["subject_transform"]["src"].as_str() {
            let subjects = (!stream.spec.has_origin()).then(|| stream.subjects());
            self.check_filter(&format!("{key}.subject_transform"), source, subjects.as_deref());
        }

        for (name, consumer) in &stream.spec.consumers {
            let key = stream.consumer_key(name);
            for filter in consumer.filters() {
                self.check_filter(&key, filter, stored.as_deref());
            }
            self.check_destination(&key, consumer.get("deliver_subject"));
            if consumer.get("deliver_group").is_some() && consumer.get("deliver_subject").is_none() {
                self.add(&key, "deliver_group has no effect without deliver_subject");
            }
        }
    }

    fn check_replicas(&mut self, stream: DeclaredStream<'_>, nodes: Option<u8>) {
        let replicas = stream.spec.values.get("num_replicas").and_then(Value::as_u64);
        if let Some((replicas, nodes)) = replicas.zip(nodes)
            && replicas > u64::from(nodes)
        {
            let problem = format!("{replicas} replicas need as many nodes, but the spec has {nodes}");
            self.add(&format!("{}.num_replicas", stream.key()), &problem);
        }
    }

    fn check_origins(&mut self, stream: DeclaredStream<'_>, spec: &ForestSpec) {
        for origin in stream.spec.origins().filter(|origin| origin["external"].is_null()) {
            let name = origin["name"].as_str().unwrap_or_default();
            let declared = spec.account(stream.account).and_then(|account| account.streams.get(name));
            let kind = StreamKind::Stream;
            let stored =
                declared.and_then(|spec| DeclaredStream { kind, name, spec, ..stream }.stored_subjects());

            let transforms = origin["subject_transforms"].as_array().into_iter().flatten();
            let filters = transforms.map(|transform| &transform["src"]).chain([&origin["filter_subject"]]);
            for filter in filters.filter_map(Value::as_str) {
                self.check_filter(&format!("{}, from {name}", stream.key()), filter, stored.as_deref());
            }
        }
    }

    fn check_permissions(&mut self, key: &str, name: &NatsUserName, user: &UserSpec) {
        let Some(granted) = user.subject_permissions(&InboxPrefix::of_user(name)) else { return };
        for (direction, written, granted) in
            [("publish", &user.publish, &granted.publish), ("subscribe", &user.subscribe, &granted.subscribe)]
        {
            let key = format!("{key}.{direction}");
            for allowed in &written.allow {
                if self.check_spelling(&key, without_queue_group(allowed))
                    && let Some(denied) = written.deny.iter().find(|denied| subject_covers(denied, allowed))
                {
                    self.add(&key, &format!("\"{allowed}\" allows nothing, because \"{denied}\" is denied"));
                }
            }

            for denied in written.deny.iter().map(|denied| without_queue_group(denied)) {
                let has_effect = granted
                    .allow
                    .iter()
                    .any(|allowed| subjects_overlap(without_queue_group(allowed), denied));
                if self.check_spelling(&key, denied) && !has_effect {
                    self.add(
                        &key,
                        &format!("\"{denied}\" denies nothing, because it matches no allowed subject"),
                    );
                }
            }
        }
    }
}

fn without_queue_group(rule: &str) -> &str {
    rule.split_once(' ').map_or(rule, |(subject, _)| subject)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mistakes(keys: &str) -> Vec<String> {
        ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap().mistakes()
    }

    #[test]
    fn value_that_cannot_work_is_named_once() {
        for (keys, expected) in [
            (
                "streams: { A: { subjects: ['orders.*,refunds.*'], consumers: { c: { filter_subject: orders.new } } } }",
                "streams.A.subjects: \"orders.*,refunds.*\" is one subject with a comma",
            ),
            ("streams: { A: { subjects: [“orders.*”] } }", "has typographic quotes"),
            (
                "nodes: 1\nstreams: { A: { num_replicas: 3 } }",
                "streams.A.num_replicas: 3 replicas need as many",
            ),
            ("streams: { A: { subjects: ['orders*'] } }", "must be a whole token"),
            ("streams: { A: { subjects: ['sensors/#'] } }", "takes # and + literally"),
            (
                "streams: { A: { subjects: ['orders.*'], consumers: { c: { filter_subject: order.new } } } }",
                "streams.A.consumers.c: \"order.new\" matches nothing, because the stream stores only orders.*",
            ),
            ("streams: { A: { consumers: { c: { filter_subjects: [A, b] } } } }", "\"b\" matches nothing"),
            (
                "streams: { A: { consumers: { c: { deliver_group: g } } } }",
                "no effect without deliver_subject",
            ),
            ("streams: { A: { republish: { src: b, dest: c } } }", "streams.A.republish: \"b\" matches"),
            (
                "streams: { A: { subject_transform: { src: b, dest: c } } }",
                "subject_transform: \"b\" matches",
            ),
            (
                "streams: { A: {}, B: { mirror: { name: A, filter_subject: b } } }",
                "streams.B, from A: \"b\" matches",
            ),
            ("kv: { a: { max_bytes: 10 } }", "kv.a.max_bytes: 10 bytes"),
            ("users: { a: { subscribe: ['a,b'] } }", "users.a.subscribe: \"a,b\" is one subject"),
            ("users: { a: { publish: { allow: [a.b], deny: ['>'] } } }", "\"a.b\" allows nothing"),
            ("users: { a: { publish: { allow: ['orders.>'], deny: [order.paid] } } }", "denies nothing"),
            (
                "users: { a: { consume: [A/c] } }\nstreams: { A: { consumers: { c: { deliver_subject: d } } } }",
                "users.a: A/c is a push consumer",
            ),
            ("streams: { A: { subjects: ['{{env}}.orders.>'] } }", "\"{{env}}.orders.>\" has a placeholder"),
            ("streams: { '${ENV}_ORDERS': {} }", "the name \"${ENV}_ORDERS\" has a placeholder"),
            (
                "streams: { A: { subjects: ['a.*'], republish: { src: 'a.*', dest: '${ENV}.$1' } } }",
                "placeholder",
            ),
            ("users: { a: { publish: ['$TENANT.>'] } }", "users.a.publish: \"$TENANT.>\" has a placeholder"),
            ("streams: { A: { max_msg_size: 4MB } }", "streams.A.max_msg_size: server.max_payload is lower"),
            (
                "kv: { a: { max_value_size: 9MB } }\nserver: { max_payload: 8MB }",
                "kv.a.max_value_size: server",
            ),
            ("streams: { A: { max_msg_size: 1MiB, max_bytes: 64KiB } }", "max_msg_size: max_bytes is lower"),
            ("streams: { A: { max_msgs: 5, max_msgs_per_subject: 6 } }", "per_subject: max_msgs is lower"),
            ("streams: { A: { max_consumers: 6 } }\nlimits: { max_consumers: 5 }", "limits.max_consumers is"),
            (
                "streams: { A: { consumers: { c: { max_batch: 20, max_ack_pending: 10 } } } }",
                "streams.A.consumers.c.max_batch: max_ack_pending is lower",
            ),
            (
                "streams: { A: { max_age: 1m, consumers: { c: { ack_wait: 2m } } } }",
                "c.ack_wait: the stream's max_age is lower",
            ),
            ("exports: [{ stream: 'a.>b' }]", "exports: \"a.>b\" matches only itself"),
        ] {
            let found = mistakes(keys);
            assert!(found.len() == 1 && found[0].contains(expected), "{keys}: {found:?}");
        }
    }

    #[test]
    fn filters_and_exceptions_that_can_match_are_no_mistakes() {
        let found = mistakes(
            "streams:
  A: { subjects: ['a.*'], subject_transform: { src: 'a.*', dest: b }, consumers: { c: { filter_subject: b } } }
  B: { sources: [{ name: A, filter_subject: b }, { name: OTHER, filter_subject: x }], consumers: { c: { filter_subject: x } } }
  D: { subjects: ['$JS.EVENT.ADVISORY.>', 'price.$', 'd.*'], max_msg_size: 1MiB, republish: { src: 'd.*', dest: 'e.{{wildcard(1)}}' } }
  C: { subjects: ['c.*.new'], consumers: { c: { filter_subject: 'c.eu.>' } } }
users:
  a: { kv: { config: write }, publish: { allow: [a], deny: ['$KV.config.secret'] } }
  b: { subscribe: { allow: ['jobs.* workers', 'mail.*'], deny: [jobs.secret, 'mail.* others'] } }",
        );
        assert_eq!(found, [""; 0]);
    }
}
