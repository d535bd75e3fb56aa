//! Finds the limited users whose clients get no replies, because they have not set their inbox prefix.

use std::collections::BTreeSet;

use forest_basics::reason::Reason;

use super::{ForestState, Problem, ProblemSubject};
use crate::nats::names::{InboxPrefix, NatsUserName};
use crate::streams::format_name_list;

const EFFECT: &str =
    "they get no replies, so requests and fetches time out, and so do publishes although they are stored";

/// Returns one problem for all such users.
pub(super) fn find(state: &ForestState<'_>) -> Option<Problem> {
    let names = state.reports().flat_map(|report| &report.users_with_denied_inbox);
    let users: BTreeSet<NatsUserName> = names.filter_map(|name| name.parse().ok()).collect();
    let first = users.first()?;

    let names: Vec<_> = users.iter().map(ToString::to_string).collect();
    let noun = if names.len() == 1 { "user" } else { "users" };
    let message = format!(
        "clients of {noun} {} use an inbox to which they may not subscribe",
        format_name_list(&names)
    );
    let others = if names.len() == 1 { "" } else { ", and likewise for the other users" };
    let next = format!(
        "set the inbox prefix of {first}'s clients to {}{others}; if they have no such setting, add \"_INBOX.>\" to the \
         user's `subscribe` in the spec, which lets it read the replies to other clients of its account",
        InboxPrefix::of_user(first)
    );
    Some(Problem::new(ProblemSubject::Forest, Reason::InboxDenied, &message, EFFECT, state.instruct(&next)))
}
