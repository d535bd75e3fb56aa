//! The defaults that keep a limit from deleting unfinished work, and that only new streams get.
//!
//! A stored spec without a key has the server's default. So a file's explicit key is stored even if it has that value, and
//! [`ForestSpec::protect_unfinished_work`] adds the omitted ones by comparing the file with the stored spec.

use serde_json::Value;

use super::{ForestSpec, StreamSpec};

const DISCARD: &str = "discard";
const PER_SUBJECT: &str = "discard_new_per_subject";

impl StreamSpec {
    fn sets(&self, key: &str) -> bool {
        self.values.get(key).is_some()
    }

    /// Returns whether a limit would delete messages that a declared consumer has yet to read. The server refuses
    /// `discard: new` with schedules or counters, and the origin of a copy keeps its messages.
    fn has_limit_and_reader(&self) -> bool {
        (self.sets("max_bytes") || self.sets("max_msgs"))
            && !self.consumers.is_empty()
            && !self.has_origin()
            && !["retention", "allow_msg_schedules", "allow_msg_counter"].iter().any(|key| self.sets(key))
    }

    fn is_queue_with_subject_limit(&self) -> bool {
        self.sets("retention")
            && self.sets("max_msgs_per_subject")
            && self.values.get(DISCARD).is_some_and(|policy| policy == "new")
    }

    fn is_limited_queue_with_schedules(&self) -> bool {
        self.sets("retention")
            && self.sets("allow_msg_schedules")
            && ["max_bytes", "max_msgs", "max_msgs_per_subject"].iter().any(|key| self.sets(key))
    }

    /// Writes out the server's default for each key that `is_stated`, if omitting the key could mean something else.
    pub fn spell_out_discard_policy(&mut self, is_stated: impl Fn(&str) -> bool) {
        if is_stated(DISCARD) && (self.has_limit_and_reader() || self.is_limited_queue_with_schedules()) {
            self.values.0.entry(DISCARD).or_insert("old".into());
        }
        if is_stated(PER_SUBJECT) && self.is_queue_with_subject_limit() {
            self.values.0.entry(PER_SUBJECT).or_insert(false.into());
        }
    }

    /// Adds the defaults, given the `stored` declaration. Returns `false` if the operator must choose a policy.
    fn protect_unfinished_work(&mut self, stored: Option<&Self>) -> bool {
        if self.has_limit_and_reader() {
            if stored.is_some_and(|stored| !stored.sets(DISCARD)) {
                self.omit(DISCARD, &"old".into());
            } else {
                self.values.0.entry(DISCARD).or_insert("new".into());
            }
        }
        if self.is_queue_with_subject_limit() {
            if stored.is_some_and(|stored| stored.sets("max_msgs_per_subject") && !stored.sets(PER_SUBJECT)) {
                self.omit(PER_SUBJECT, &false.into());
            } else {
                self.values.0.entry(PER_SUBJECT).or_insert(true.into());
            }
        }
        if !self.is_limited_queue_with_schedules() {
            return true;
        }

        let is_known =
            stored.is_some_and(|stored| stored.is_limited_queue_with_schedules() && !stored.sets(DISCARD));
        if is_known {
            self.omit(DISCARD, &"old".into());
        }
        is_known || self.sets(DISCARD)
    }

    /// Removes a key that only repeats the server's `default`, so that an unchanged file plans no change.
    fn omit(&mut self, key: &str, default: &Value) {
        if self.values.get(key) == Some(default) {
            self.values.0.shift_remove(key);
        }
    }
}

impl ForestSpec {
    /// Makes the streams that are not in the `stored` spec refuse messages at their limits, unless they say otherwise.
    /// Returns the keys of the new queues that cannot, because they have schedules, and that do not accept the loss.
    #[must_use]
    pub fn protect_unfinished_work(&mut self, stored: &Self) -> Vec<String> {
        let mut changed = Vec::new();
        let mut refused = Vec::new();
        for stream in self.declared_streams().filter(|stream| stream.kind == super::StreamKind::Stream) {
            let earlier = stored.account(stream.account).and_then(|account| account.streams.get(stream.name));
            let mut protected = stream.spec.clone();
            if !protected.protect_unfinished_work(earlier) {
                refused.push(stream.key());
            } else if protected != *stream.spec {
                changed.push((stream.account.to_owned(), stream.name.to_owned(), protected));
            }
        }

        for (account, name, protected) in changed {
            if let Some(account) = self.account_mut(&account) {
                account.streams.insert(name, protected);
            }
        }
        refused
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const READ: &str = "max_bytes: 1GiB, consumers: { billing: {} }";
    const QUEUE: &str = "retention: workqueue, max_msgs_per_subject: 10";
    const SCHEDULED: &str = "retention: workqueue, max_msgs: 10, allow_msg_schedules: true";

    fn spec(keys: &str) -> ForestSpec {
        ForestSpec::parse(&format!("name: grove\nstreams: {{ A: {{ {keys} }} }}")).unwrap()
    }

    /// Returns the two policies that a stream with `keys` gets, or `None` if it is refused.
    fn policies(keys: &str, stored: &ForestSpec) -> Option<Value> {
        let mut first = spec(keys);
        if !first.protect_unfinished_work(stored).is_empty() {
            return None;
        }
        let mut second = spec(keys);
        assert_eq!(second.protect_unfinished_work(&first), [""; 0]);
        assert_eq!(first, second, "the same file should plan no further change");

        let values = &first.default_account.streams["A"].values;
        Some(json!([values.get(DISCARD), values.get(PER_SUBJECT)]))
    }

    #[test]
    fn limit_of_a_new_stream_deletes_no_unfinished_work_unless_the_file_says_so() {
        let empty = ForestSpec::parse("name: grove").unwrap();
        for (keys, expected) in [
            (READ.to_owned(), Some(json!(["new", null]))),
            (format!("{READ}, discard: old"), Some(json!(["old", null]))),
            (format!("{READ}, allow_msg_counter: true"), Some(json!([null, null]))),
            ("max_bytes: 1GiB".to_owned(), Some(json!([null, null]))),
            (QUEUE.to_owned(), Some(json!(["new", true]))),
            (format!("{QUEUE}, discard_new_per_subject: false"), Some(json!(["new", false]))),
            (format!("{QUEUE}, discard: old"), Some(json!(["old", null]))),
            (SCHEDULED.to_owned(), None),
            (format!("{SCHEDULED}, discard: old"), Some(json!(["old", null]))),
        ] {
            assert_eq!(policies(&keys, &empty), expected, "{keys}");
        }
    }

    #[test]
    fn stream_that_was_stored_without_the_defaults_keeps_its_policy() {
        for (keys, expected) in
            [(READ, json!([null, null])), (QUEUE, json!(["new", null])), (SCHEDULED, json!([null, null]))]
        {
            assert_eq!(policies(keys, &spec(keys)), Some(expected), "{keys}");
        }
        assert_eq!(policies(&format!("{READ}, discard: old"), &spec(READ)), Some(json!([null, null])));
    }
}
