//! Reads the goroutines that run NimsForest's handlers from the text of `/stacksz`. This module does no I/O.

/// The function in which the Go client runs the handler of one subscription.
const DISPATCH_FUNCTION: &str = ".(*Conn).waitForMsgs(";
/// The function in which that one waits for a message, and the state of its goroutine meanwhile. A goroutine that has been
/// woken is still in that function, but has another state.
const WAIT_FUNCTION: &str = "sync.(*Cond).Wait(";
const WAIT_STATE: &str = "[sync.Cond.Wait";

/// The kind of component to which a handler belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::nimsforest) enum HandlerKind {
    Tree,
    BuiltInNim,
    Treehouse,
    /// A nim of forest.yaml, which calls an AI service.
    Nim,
    Songbird,
    Decomposer,
    /// A timed source.
    Source,
}

/// A part of the name of a function that only the handlers of one kind are in.
const HANDLER_FUNCTIONS: [(&str, HandlerKind); 7] = [
    ("/internal/core.(*River).Observe", HandlerKind::Tree),
    ("/internal/nims.", HandlerKind::BuiltInNim),
    ("/pkg/runtime.(*TreeHouse).", HandlerKind::Treehouse),
    ("/pkg/runtime.(*Nim).", HandlerKind::Nim),
    ("/internal/songbirds.", HandlerKind::Songbird),
    ("/internal/core.(*Humus).Decompose", HandlerKind::Decomposer),
    ("/internal/sources.", HandlerKind::Source),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DispatcherState {
    /// It has no message.
    Idle,
    /// It has one. The kind is unknown until the handler has been entered, and for a handler of another build.
    Busy(Option<HandlerKind>),
}

/// The goroutine of one subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Dispatcher {
    pub(super) id: u64,
    pub(super) state: DispatcherState,
}

pub(super) fn parse(stacks: &str) -> Vec<Dispatcher> {
    stacks
        .split("\n\n")
        .filter(|stack| stack.contains(DISPATCH_FUNCTION))
        .filter_map(parse_goroutine)
        .collect()
}

fn parse_goroutine(stack: &str) -> Option<Dispatcher> {
    let mut lines = stack.lines();
    let (id, state) = lines.next()?.strip_prefix("goroutine ")?.split_once(' ')?;

    // The innermost function comes first, and each is followed by an indented line with its file.
    let functions = lines.filter(|line| !line.starts_with('\t'));
    let called: Vec<_> = functions.take_while(|function| !function.contains(DISPATCH_FUNCTION)).collect();

    let is_waiting = called.last().is_some_and(|function| function.starts_with(WAIT_FUNCTION));
    let state = if is_waiting && state.starts_with(WAIT_STATE) {
        DispatcherState::Idle
    } else {
        DispatcherState::Busy(called.into_iter().rev().find_map(handler_kind))
    };
    Some(Dispatcher { id: id.parse().ok()?, state })
}

fn handler_kind(function: &str) -> Option<HandlerKind> {
    HANDLER_FUNCTIONS.iter().find(|(name, _)| function.contains(name)).map(|(_, kind)| *kind)
}
