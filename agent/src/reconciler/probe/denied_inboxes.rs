//! Tracks the limited users whose clients have been refused their inbox on this node's ingress server.
//!
//! Only the log shows such a refusal, and a client library subscribes just once. A user is therefore reported for as long
//! as that connection is open, and for at least a minute, because some clients connect for a single request.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use forest_core::signed_document::{ExternalNatsUser, ForestDocument};
use forest_host::supervisor::ChildProcessStatus;

use crate::servers::denied_inbox::DeniedInbox;

const MIN_REPORT_TIME: Duration = Duration::from_mins(1);
/// Number of a user's latest refusals that are remembered.
const MAX_REFUSALS_PER_USER: usize = 16;

#[derive(Debug, Clone, Copy)]
struct Refusal {
    cid: u64,
    /// The time until which the user is reported even if the connection is closed.
    reported_until: Instant,
    has_default_prefix: bool,
}

#[derive(Debug, Default)]
pub(super) struct DeniedInboxTracker {
    pid: Option<u32>,
    /// The connections that the log named at the last update, or `None` before the first.
    logged: Option<BTreeSet<u64>>,
    /// The refusals by user name, the oldest first.
    refusals: BTreeMap<String, VecDeque<Refusal>>,
}

impl DeniedInboxTracker {
    /// Records the refusals that are new in the log of the `ingress` server.
    pub(super) fn read_log(&mut self, ingress: &ChildProcessStatus, document: &ForestDocument, now: Instant) {
        if std::mem::replace(&mut self.pid, ingress.pid()) != ingress.pid() {
            self.refusals.clear();
            self.logged.iter_mut().for_each(BTreeSet::clear);
        }
        // The lines that a new agent finds may be of any age.
        let reported_until = if self.logged.is_some() { now + MIN_REPORT_TIME } else { now };
        let earlier = self.logged.replace(BTreeSet::new()).unwrap_or_default();
        let Some(pid) = self.pid else { return };

        // The tail can still have lines of the previous process, whose connections had the same numbers.
        let own_prefix = format!("[{pid}] ");
        let lines = ingress.log_tail.iter().chain(ingress.run_log.lines.iter().map(|line| &line.raw));
        let denials =
            lines.filter(|line| line.starts_with(&own_prefix)).filter_map(|line| DeniedInbox::parse(line));
        for denial in denials {
            let is_first_line = self.logged.get_or_insert_default().insert(denial.cid);
            if is_first_line
                && !earlier.contains(&denial.cid)
                && let Some(user) = document.clients().find_by_login(denial.login)
                && has_wrong_prefix(user, denial)
            {
                let refusals = self.refusals.entry(user.name.to_string()).or_default();
                refusals.push_back(Refusal {
                    cid: denial.cid,
                    reported_until,
                    has_default_prefix: denial.prefix == "_INBOX",
                });
                if refusals.len() > MAX_REFUSALS_PER_USER {
                    refusals.pop_front();
                }
            }
        }

        // Once the user has the permission, only a connection that is still open lacks its inbox.
        for (name, refusals) in &mut self.refusals {
            if document.clients().user(name).is_some_and(|user| user.spec.may_use_default_inbox()) {
                for refusal in refusals.iter_mut().filter(|refusal| refusal.has_default_prefix) {
                    refusal.reported_until = now;
                }
            }
        }
    }

    /// Returns the users to report. `is_closed` says whether a connection is known to have ended. Cancel safe.
    pub(super) async fn users<F>(&mut self, is_closed: impl Fn(u64) -> F, now: Instant) -> Vec<String>
    where
        F: Future<Output = bool>,
    {
        for refusals in self.refusals.values_mut() {
            while let Some(&Refusal { cid, reported_until, .. }) = refusals.front()
                && now >= reported_until
                && is_closed(cid).await
            {
                refusals.pop_front();
            }
        }
        self.refusals.retain(|_, refusals| !refusals.is_empty());
        self.refusals.keys().cloned().collect()
    }
}

/// Returns whether the `denial` of `user` would not have happened with that user's own prefix.
fn has_wrong_prefix(user: &ExternalNatsUser, denial: DeniedInbox<'_>) -> bool {
    user.spec.is_limited() && user.inbox().as_str() != denial.prefix
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use forest_core::keys::OperatorKey;
    use forest_core::keys::ca::RootCa;
    use forest_core::spec::ForestSpec;
    use forest_host::supervisor::ChildProcessPhase;

    use super::*;

    fn document() -> ForestDocument {
        let operator = OperatorKey::generate().unwrap().public_key().clone();
        let root = RootCa::generate(&"grove".parse().unwrap(), jiff::Timestamp::now()).unwrap();
        let mut document = ForestDocument::new("grove".parse().unwrap(), "a".to_owned(), operator, root);
        let spec = "name: grove\nusers: { shop: { password: '${A}', publish: [orders] } }";
        document.set_spec(ForestSpec::parse(spec).unwrap());
        document
    }

    /// Returns the status of process 7, whose log has a refusal of `prefix` by process `pid`.
    fn ingress(pid: u32, prefix: &str) -> ChildProcessStatus {
        let line = format!(
            "[{pid}] [ERR] [::1]:5 - cid:6 - \"$G/user:shop\" - Subscription Violation - Subject \"{prefix}.a.*\", SID 1"
        );
        ChildProcessStatus {
            phase: ChildProcessPhase::Running { pid: 7 },
            log_tail: vec![line],
            ..ChildProcessStatus::default()
        }
    }

    #[tokio::test]
    async fn user_is_reported_for_a_minute_and_then_while_its_connection_is_open() {
        let start = Instant::now();
        let later = start + MIN_REPORT_TIME;
        let mut tracker = DeniedInboxTracker::default();
        tracker.read_log(&ChildProcessStatus::default(), &document(), start);
        tracker.read_log(&ingress(7, "_INBOX"), &document(), start);

        assert_eq!(tracker.users(|_| ready(true), start).await, ["shop"]);
        assert_eq!(tracker.users(|_| ready(false), later).await, ["shop"]);
        assert_eq!(tracker.users(|_| ready(true), later).await, [""; 0]);

        tracker.read_log(&ingress(7, "_INBOX"), &document(), later);
        assert_eq!(tracker.users(|_| ready(false), later).await, [""; 0]);
    }

    #[tokio::test]
    async fn own_prefix_earlier_process_and_closed_connection_from_before_the_agent_are_not_reported() {
        for (status, is_closed) in
            [(ingress(7, "_INBOX_shop"), false), (ingress(6, "_INBOX"), false), (ingress(7, "_INBOX"), true)]
        {
            let mut tracker = DeniedInboxTracker::default();
            tracker.read_log(&status, &document(), Instant::now());

            assert_eq!(tracker.users(|_| ready(is_closed), Instant::now()).await, [""; 0], "{status:?}");
        }
    }
}
