//! Chooses the subject and the consumer of a user's program, from its permissions and the declared streams.

use forest_core::nats::subjects::{subject_covers, subjects_overlap};
use forest_core::signed_document::ExternalNatsUser;
use forest_core::spec::{
    CONSUMER_FIELDS, ConsumerGrant, DeclaredStream, FieldValues, ForestSpec, StreamKind, UserSpec,
};

/// The token that takes the place of a wildcard.
const EXAMPLE_TOKEN: &str = "example";
/// The time for which the workers' pull requests wait, in nanoseconds.
const PULL_EXPIRY_NANOS: i64 = 1_000_000_000;

/// The subject of a publisher, which has no wildcards.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PublishSubject {
    pub(super) name: String,
    /// Whether a declared stream stores it. If not, a client may have created one that does.
    pub(super) has_declared_stream: bool,
}

/// What a user's program does besides connecting.
#[derive(Debug)]
pub(super) struct Workload {
    /// The publisher's subject, or `None` if the program has no publisher.
    pub(super) subject: Option<PublishSubject>,
    /// The worker's consumer, or `None` if the program has no worker.
    pub(super) consumer: Option<ConsumerGrant>,
}

impl Workload {
    pub(super) fn of(user: &ExternalNatsUser, spec: &ForestSpec) -> Self {
        let streams: Vec<_> = spec
            .declared_streams()
            .filter(|stream| stream.account == user.account && stream.kind == StreamKind::Stream)
            .collect();
        let consumer = choose_consumer(&user.spec, &streams);

        // The subjects that reach the program's own worker come first.
        let mut patterns = Vec::new();
        if let Some(grant) = &consumer
            && let Some((stream, values)) = find_declaration(grant, &streams)
        {
            patterns.extend(values.get("filter_subject").and_then(|value| value.as_str().map(str::to_owned)));
            patterns.extend(values.texts("filter_subjects").map(str::to_owned));
            patterns.extend(stream.subjects());
        }
        patterns.extend(streams.iter().flat_map(DeclaredStream::subjects));
        patterns.push(">".to_owned());

        Self { subject: choose_subject(&user.spec, &patterns, &streams), consumer }
    }
}

fn choose_consumer(user: &UserSpec, streams: &[DeclaredStream<'_>]) -> Option<ConsumerGrant> {
    let mut grants = user.consume.clone();
    if user.unrestricted {
        for stream in streams {
            for consumer in stream.spec.consumers.keys() {
                grants.push(ConsumerGrant { stream: stream.name.to_owned(), consumer: consumer.clone() });
            }
        }
        // Such a user can create its own consumers, whose names the spec does not have.
        grants.push(ConsumerGrant { stream: "YOUR_STREAM".to_owned(), consumer: "YOUR_CONSUMER".to_owned() });
    }

    grants.into_iter().find(|grant| match find_declaration(grant, streams) {
        Some((_, values)) => suits_worker(values),
        None => true,
    })
}

fn find_declaration<'a>(
    grant: &ConsumerGrant,
    streams: &[DeclaredStream<'a>],
) -> Option<(DeclaredStream<'a>, &'a FieldValues)> {
    let stream = *streams.iter().find(|stream| stream.name == grant.stream)?;
    Some((stream, stream.spec.consumers.get(&grant.consumer)?))
}

/// Returns whether a consumer accepts the workers' pull requests, and keeps a failed job when they acknowledge the next.
fn suits_worker(consumer: &FieldValues) -> bool {
    let config = consumer.to_api(CONSUMER_FIELDS);
    let max_expires = config["max_expires"].as_i64().unwrap_or_default();

    config["deliver_subject"].is_null()
        && config["priority_groups"].is_null()
        && config["ack_policy"] != "all"
        && (max_expires <= 0 || max_expires >= PULL_EXPIRY_NANOS)
}

/// Returns a subject that `user` may publish to, from the earliest of `patterns` for which a stream is declared, or else
/// from any of them.
fn choose_subject(
    user: &UserSpec,
    patterns: &[String],
    streams: &[DeclaredStream<'_>],
) -> Option<PublishSubject> {
    let allowed_patterns = if user.unrestricted { vec![">".to_owned()] } else { user.publish.allow.clone() };
    let mut undeclared = None;

    for pattern in patterns {
        for allowed in &allowed_patterns {
            let Some(name) = common_subject(pattern, allowed) else { continue };
            let covers_name = |outer: &String| subject_covers(outer, &name);
            // The subjects of the server's APIs and of replies start with these characters.
            if name.starts_with(['$', '_']) || user.publish.deny.iter().any(covers_name) {
                continue;
            }

            match streams.iter().find(|stream| stream.subjects().iter().any(covers_name)) {
                // The publisher would wait for an acknowledgement in vain.
                Some(stream) if stream.spec.values.get("no_ack").is_some() => {}
                Some(_) => return Some(PublishSubject { name, has_declared_stream: true }),
                None => undeclared = undeclared.or(Some(name)),
            }
        }
    }
    undeclared.map(|name| PublishSubject { name, has_declared_stream: false })
}

/// Returns a subject without wildcards that matches both patterns, or `None` if they do not overlap.
fn common_subject(one: &str, other: &str) -> Option<String> {
    if !subjects_overlap(one, other) {
        return None;
    }

    let mut one = one.split('.');
    let mut other = other.split('.');
    let mut tokens = Vec::new();
    loop {
        let pair = [one.next(), other.next()];
        if pair == [None, None] {
            return Some(tokens.join("."));
        }
        let literal = pair.into_iter().flatten().find(|token| !matches!(*token, "*" | ">"));
        tokens.push(literal.unwrap_or(EXAMPLE_TOKEN));
    }
}
