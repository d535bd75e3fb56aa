//! Tells a member of the meta group that has fallen behind from one that is merely the last to store a change. The leader
//! reports both as not current, and there is often such a member while clients create streams or consumers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forest_jetstream::system::MetaGroup;

/// Time for which a member may be behind. Probes are frequent meanwhile, so some of them find a healthy member current.
const LAG_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// The members that have been current, each with the time since which it no longer is.
#[derive(Debug, Default)]
pub(super) struct MemberLagTracker(BTreeMap<String, Option<Instant>>);

impl MemberLagTracker {
    /// Records the meta group at `now`, and returns the members that have only just fallen behind.
    pub(super) fn briefly_behind(&mut self, group: Option<&MetaGroup>, now: Instant) -> BTreeSet<String> {
        let members = group.iter().flat_map(|group| &group.members).filter_map(|member| {
            let since = if member.current { None } else { self.0.get(&member.name)?.or(Some(now)) };
            Some((member.name.clone(), since))
        });
        self.0 = members.collect();
        let recent =
            self.0.iter().filter(|(_, since)| since.is_some_and(|since| now < since + LAG_GRACE_PERIOD));
        recent.map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forest_jetstream::system::MetaGroupMember;

    #[test]
    fn only_a_member_that_has_been_current_gets_a_grace_period() {
        let mut tracker = MemberLagTracker::default();
        let start = Instant::now();
        let excused = [(0, false), (1, true), (6, false), (8, false), (9, false)].map(|(second, current)| {
            let members = vec![MetaGroupMember { name: "n2".to_owned(), current }];
            let group = MetaGroup { leader: "n1".to_owned(), members };
            tracker.briefly_behind(Some(&group), start + Duration::from_secs(second)).len()
        });
        assert_eq!(excused, [0, 0, 1, 1, 0]);
    }
}
