//! Counts the votes of the meta group, for morpheus and the agent alike. The module is pure.
//!
//! Every node's server has one vote, and so has a witness. A voter that is down still counts towards the size of the
//! group, until a leader removes it. Only the leader lists the voters, so an observer that must also work without a
//! leader [estimates](MetaVoters::estimate) them.

/// What an observer knows about a server's membership of the meta group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VoterState {
    /// The server is a voter.
    Member,
    /// Nothing shows that the server is a voter, as with a node that is joining.
    Unconfirmed,
    /// The server has been a voter, and a leader may have removed it.
    Leaving,
}

/// A node's server or a witness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Voter {
    /// What is known about its membership.
    pub state: VoterState,
    /// Whether it works, so that it can vote.
    pub is_up: bool,
}

/// The voters of a meta group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetaVoters {
    /// The number of voters that can vote.
    pub up: usize,
    /// The size of the group, including the voters that are down.
    pub total: usize,
}

impl MetaVoters {
    /// Counts a complete list of `voters`, such as the leader's.
    #[must_use]
    pub fn count<T>(voters: impl IntoIterator<Item = T>, is_up: impl Fn(T) -> bool) -> Self {
        let mut counted = Self { up: 0, total: 0 };
        for voter in voters {
            counted.up += usize::from(is_up(voter));
            counted.total += 1;
        }
        counted
    }

    /// Returns a group with the `cluster_size` that a server reports in `/jsz`, of which `up` voters can vote.
    #[must_use]
    pub fn of_reported_size(up: usize, cluster_size: u64) -> Self {
        Self { up, total: usize::try_from(cluster_size).unwrap_or(usize::MAX) }
    }

    /// Counts those of `servers` that are likely to be voters. `has_leader` says whether any node reports a meta leader.
    #[must_use]
    pub fn estimate(servers: &[Voter], has_leader: bool) -> Self {
        let is_voter_down =
            servers.iter().any(|server| !server.is_up && server.state != VoterState::Unconfirmed);
        let voters = servers.iter().filter(|server| match server.state {
            VoterState::Member => true,
            // Only a leader can add a voter, so a new server cannot stand in for one that is down.
            VoterState::Unconfirmed => server.is_up && (has_leader || !is_voter_down),
            // Only a leader can remove a voter.
            VoterState::Leaving => server.is_up || !has_leader,
        });
        Self::count(voters, |voter| voter.is_up)
    }

    /// Returns whether enough voters are up to elect a leader and to commit.
    #[must_use]
    pub fn has_quorum(self) -> bool {
        self.up >= majority_of(self.total)
    }

    /// Returns whether the group keeps its quorum while one of the voters that are up restarts.
    #[must_use]
    pub fn tolerates_restart(self) -> bool {
        self.up > majority_of(self.total)
    }

    /// Returns the quorum that a rescue sets: a majority of the voters that are up, so that they cannot elect two leaders.
    #[must_use]
    pub fn rescue_quorum(self) -> usize {
        majority_of(self.up)
    }

    /// Returns whether the [quorum of a rescue](Self::rescue_quorum) overlaps every majority of the group. A leader that
    /// it elects then has every committed entry, and the other servers are too few to elect one of their own.
    ///
    /// Returns `false` for a size of 0, which a server reports if it does not know the group.
    #[must_use]
    pub fn is_rescue_lossless(self) -> bool {
        self.total > 0 && self.rescue_quorum() + majority_of(self.total) > self.total
    }
}

fn majority_of(voters: usize) -> usize {
    voters / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_needs_more_than_half_of_the_voters_and_a_restart_needs_one_more() {
        for (up, total, expected) in [
            (0, 0, (false, false)),
            (1, 1, (true, false)),
            (1, 2, (false, false)),
            (2, 2, (true, false)),
            (2, 3, (true, false)),
            (3, 3, (true, true)),
            (2, 4, (false, false)),
            (3, 4, (true, false)),
            (4, 5, (true, true)),
            (4, 6, (true, false)),
        ] {
            let voters = MetaVoters { up, total };
            assert_eq!((voters.has_quorum(), voters.tolerates_restart()), expected, "{voters:?}");
        }
    }

    #[test]
    fn rescue_is_lossless_only_if_its_quorum_overlaps_every_majority() {
        for (up, total, expected) in [
            (1, 0, (1, false)),
            (1, 2, (1, true)),
            (1, 3, (1, false)),
            (2, 4, (2, true)),
            (2, 5, (2, false)),
            (3, 6, (2, false)),
        ] {
            let voters = MetaVoters { up, total };
            assert_eq!((voters.rescue_quorum(), voters.is_rescue_lossless()), expected, "{voters:?}");
        }
    }
}
