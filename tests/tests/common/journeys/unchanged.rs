//! Overhears the requests that would change a stream or a consumer.

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::wait::wait_until;
use futures::stream::SelectAll;
use futures::{FutureExt as _, StreamExt as _};

use super::forest::JourneyForest;

const CHANGE_SUBJECTS: [&str; 5] = [
    "$JS.API.*.CREATE.>",
    "$JS.API.*.DELETE.>",
    "$JS.API.STREAM.UPDATE.>",
    "$JS.API.STREAM.PEER.REMOVE.>",
    "$JS.API.CONSUMER.DURABLE.CREATE.>",
];

/// Runs `work`, and asserts that nobody asks to change a stream that `is_watched`, or one of its consumers. It listens in
/// the default account and in those of `clients`.
pub(super) fn assert_no_change_requests(
    forest: &JourneyForest,
    mut clients: Vec<BlockingJetStreamTestClient>,
    is_watched: impl Fn(&str) -> bool,
    work: impl FnOnce(),
) {
    // While one server restarts, the clients of the others listen.
    clients.extend(forest.nodes().iter().map(|node| forest.connect_to(node)));
    let subscriptions = Vec::from_iter(clients.iter().map(|client| {
        client.run(async |js| {
            let mut requests = SelectAll::new();
            for subject in CHANGE_SUBJECTS {
                requests.push(js.client().subscribe(subject).await.unwrap());
            }
            js.client().flush().await.unwrap();
            requests
        })
    }));

    work();

    for (client, mut requests) in clients.iter().zip(subscriptions) {
        let marker = "$JS.API.STREAM.UPDATE.NO_SUCH_STREAM".to_owned();
        let mut subjects = Vec::new();
        wait_until("the client still overhears requests", || {
            client.run(async |js| js.client().publish(marker.clone(), "".into()).await.unwrap());
            while let Some(request) = requests.next().now_or_never().flatten() {
                subjects.push(request.subject.to_string());
            }
            subjects.contains(&marker).then_some(())
        });
        // Unsubscribing needs the client's runtime.
        client.run(async move |_| drop(requests));
        subjects.retain(|subject| subject.split('.').any(&is_watched));
        assert!(subjects.is_empty(), "streams or consumers were changed: {subjects:#?}");
    }
}
