//! Emulates the goroutines in which the Go client runs the handler of each subscription, and their text in `/stacksz`.

use std::fmt::Write as _;
use std::sync::{Arc, Mutex, PoisonError};

use async_nats::{Client, Message, Subscriber};
use futures::StreamExt as _;

/// The functions of the real program's handlers.
pub(super) const TREE: &str = "internal/core.(*River).ObserveWithConsumer.func1";
pub(super) const DECOMPOSER: &str = "internal/core.(*Humus).DecomposeWithConsumer.func1";
pub(super) const BUILT_IN_NIM: &str = "internal/nims.(*AfterSalesNim).Handle";
pub(super) const TREEHOUSE: &str = "pkg/runtime.(*TreeHouse).handleLeaf";
pub(super) const NIM: &str = "pkg/runtime.(*Nim).handleLeaf";
pub(super) const SONGBIRD: &str = "internal/songbirds.(*TelegramSongbird).handleLeaf";

/// For each subscription, the function that is handling a message.
#[derive(Debug, Clone, Default)]
pub(super) struct Goroutines(Arc<Mutex<Vec<Option<&'static str>>>>);

impl Goroutines {
    fn with<T>(&self, work: impl FnOnce(&mut Vec<Option<&'static str>>) -> T) -> T {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Adds an idle goroutine, and returns its index.
    pub(super) fn add(&self) -> usize {
        self.with(|all| {
            all.push(None);
            all.len() - 1
        })
    }

    /// Returns the `messages` of a subscription of `client`, which `function` handles.
    pub(super) fn dispatch(
        &self,
        client: &Client,
        messages: Subscriber,
        function: &'static str,
    ) -> Dispatcher {
        Dispatcher { goroutines: self.clone(), index: self.add(), client: client.clone(), messages, function }
    }

    pub(super) fn render_stacks(&self) -> String {
        let mut text = String::new();
        for (index, function) in self.with(|all| all.clone()).into_iter().enumerate() {
            let (state, function) = match function {
                Some(function) => ("select", format!("github.com/yourusername/nimsforest/{function}")),
                None => ("sync.Cond.Wait", "sync.(*Cond).Wait".to_owned()),
            };
            let caller = "github.com/nats-io/nats%2ego.(*Conn).waitForMsgs";
            let _ = write!(
                text,
                "goroutine {index} [{state}]:\n{function}(0x1)\n\tfile\n{caller}(0x1)\n\tfile\n\n"
            );
        }
        text
    }
}

/// One subscription. It counts as busy from one call of [`Self::next`] to the next.
#[derive(Debug)]
pub(super) struct Dispatcher {
    goroutines: Goroutines,
    index: usize,
    client: Client,
    messages: Subscriber,
    function: &'static str,
}

impl Dispatcher {
    /// Returns the next message. Like the Go client, it replies to requests for flow control by itself.
    pub(super) async fn next(&mut self) -> Option<Message> {
        loop {
            self.goroutines.with(|all| all[self.index] = None);
            // A forced yield would look idle although messages wait.
            let message = tokio::task::unconstrained(self.messages.next()).await?;
            self.goroutines.with(|all| all[self.index] = Some(self.function));

            let status = message.headers.as_ref().and_then(|headers| headers.get("Status"));
            match message.reply.clone().filter(|_| status.is_some_and(|status| status.as_str() == "100")) {
                Some(reply) => drop(self.client.publish(reply, "".into()).await),
                None => return Some(message),
            }
        }
    }
}
