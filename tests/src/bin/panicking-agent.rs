//! forest-agent in which a test can make any task or thread panic. While the file `panic` next to agent.yaml names a log
//! target, such as a module, the code that logs to that target panics. The agent itself contains no fault injection.

use std::path::PathBuf;
use std::process::ExitCode;

use forest_agent::ProcessEnv;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

struct PanicOnEvent {
    trigger: PathBuf,
}

impl<S: Subscriber> Layer<S> for PanicOnEvent {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if let Ok(target) = std::fs::read_to_string(&self.trigger) {
            assert!(target != event.metadata().target(), "the test has requested a panic");
        }
    }
}

fn main() -> ExitCode {
    if let Some(config) = std::env::args_os().skip_while(|argument| argument != "--config").nth(1) {
        let trigger = PathBuf::from(config).with_file_name("panic");
        let targets = Targets::new()
            .with_target("forest_agent", Level::TRACE)
            .with_target("forest_host", Level::TRACE)
            .with_target("engine", Level::INFO);
        let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false);

        // The agent keeps a subscriber that is already installed.
        tracing_subscriber::registry().with(targets).with(log).with(PanicOnEvent { trigger }).init();
    }
    forest_agent::main(&ProcessEnv::from_process())
}
