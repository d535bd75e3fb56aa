//! `forest-agent mount`: the mount helper that `forest-share.service` runs for an agent that is not allowed to mount.
//! It mounts the share on each connection to the listening socket that is its standard input. It exits when idle, and
//! systemd starts it again on the next connection.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use forest_core::reason::Reason;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{CommandResult, Environment, Failure, block_on};
use crate::cli::Common;
use crate::fault::Fault;
use crate::logging;
use crate::settings::{Settings, Share};
use crate::share::{ShareStep, request};

/// Idle time after which the helper exits. An agent whose mount failed retries sooner than this.
const IDLE: Duration = Duration::from_secs(90);

pub(super) fn run(common: &Common, environment: &Environment) -> CommandResult {
    logging::init(&environment.log);
    let listener = listener().map_err(|err| {
        let error =
            anyhow!("standard input is not a socket ({err}); this command must be started by systemd \
                 through forest-share.socket");
        Failure::new(Reason::Usage.code(), error).exiting(2)
    })?;
    let mut last = None;
    while is_asked(&listener)? {
        let (mut asker, _) = listener.accept().map_err(|err| Failure::new("no_socket", err))?;
        // Reload `agent.yaml` for every request, so that the helper never uses outdated settings.
        let mounted = share(common).and_then(|share| mount(share, &mut last));
        if let Err(err) = request::answer(&mut asker, mounted) {
            tracing::warn!(%err, "failed to send the mount result to the agent");
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn listener() -> io::Result<UnixListener> {
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    listener.local_addr()?;
    Ok(listener)
}

fn is_asked(listener: &UnixListener) -> Result<bool, Failure> {
    let wait = Timespec::try_from(IDLE).ok();
    let ready = poll(&mut [PollFd::new(listener, PollFlags::IN)], wait.as_ref());
    ready.map(|ready| ready > 0).map_err(|err| Failure::new("no_socket", err))
}

fn share(common: &Common) -> Result<Share, Fault> {
    let settings = Settings::load(&common.config);
    let settings = settings.map_err(|err| Fault::new(err.reason(), err.to_string()))?;
    settings.share.ok_or_else(|| Fault::new(Reason::ShareNotMounted, "nothing to mount: agent.yaml has no `share` section"))
}

/// Mounts `share`. `cached_step` is reused while the share is unchanged, because the step's I/O workers may
/// still be blocked and must not be duplicated.
fn mount(share: Share, last: &mut Option<(Share, ShareStep)>) -> Result<String, Fault> {
    let (_, step) = match last.take().filter(|(known, _)| *known == share) {
        Some(known) => last.insert(known),
        None => last.insert((share.clone(), ShareStep::new(share))),
    };
    let look =
        block_on(step.act()).map_err(|err| Fault::new(Reason::ShareMountFailed, err.error.to_string()))??;
    Ok(look.in_words())
}
