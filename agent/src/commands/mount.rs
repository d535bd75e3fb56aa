//! `forest-agent mount`: the mount helper that `forest-share.service` runs for an agent that is not allowed to mount.
//! It mounts the share on each connection to the listening socket that is its standard input. It exits when idle, and
//! systemd starts it again on the next connection.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::process::ExitCode;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::share::{ShareMountStep, ShareSettings, mount_helper};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{AgentCliCommandError, CommandResult, ProcessEnv, block_on};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::logging;

/// Idle time after which the helper process that mounts the share exits. An agent whose mount failed retries sooner
/// than this.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

pub(super) fn run(common: &CommonArgs, environment: &ProcessEnv) -> CommandResult {
    logging::init(&environment.log);
    let listener = listener_from_stdin().map_err(|err| {
        let error = format!(
            "standard input is not a socket ({err}); this command must be started by systemd \
                 through forest-share.socket"
        );
        AgentCliCommandError::new(Reason::Usage, error)
    })?;

    let mut cached_step = None;
    while wait_for_request(&listener)? {
        let (mut connection, _) =
            listener.accept().map_err(|err| AgentCliCommandError::new(Reason::NoSocket, err))?;
        // Reload `agent.yaml` for every request, so that the helper never uses outdated settings.
        let result = load_share_settings(common).and_then(|share| mount(share, &mut cached_step));
        if let Err(err) = mount_helper::send_response(&mut connection, result) {
            tracing::warn!(%err, "failed to send the mount result to the agent");
        }
    }

    Ok(ExitCode::SUCCESS)
}

fn listener_from_stdin() -> io::Result<UnixListener> {
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    listener.local_addr()?;
    Ok(listener)
}

/// Returns whether a request has arrived within [`IDLE_TIMEOUT`].
fn wait_for_request(listener: &UnixListener) -> CommandResult<bool> {
    let timeout = Timespec::try_from(IDLE_TIMEOUT).ok();
    let ready = poll(&mut [PollFd::new(listener, PollFlags::IN)], timeout.as_ref());
    ready.map(|ready| ready > 0).map_err(|err| AgentCliCommandError::new(Reason::NoSocket, err))
}

fn load_share_settings(common: &CommonArgs) -> Result<ShareSettings, Fault> {
    let settings = AgentSettings::load(&common.config);
    let settings = settings.map_err(|err| Fault::new(err.reason(), err.to_string()))?;
    settings.share.ok_or_else(|| {
        Fault::new(Reason::ShareNotMounted, "nothing to mount: agent.yaml has no `share` section")
    })
}

/// Mounts `share`. `cached_step` is reused while the share is unchanged, because the reconcile step's I/O workers may
/// still be blocked and must not be duplicated.
fn mount(
    share: ShareSettings,
    cached_step: &mut Option<(ShareSettings, ShareMountStep)>,
) -> Result<String, Fault> {
    let (_, step) = match cached_step.take().filter(|(cached, _)| *cached == share) {
        Some(cached) => cached_step.insert(cached),
        None => cached_step.insert((share.clone(), ShareMountStep::new(share))),
    };
    let probe = block_on(step.apply())
        .map_err(|err| Fault::new(Reason::ShareMountFailed, err.reported.message))??;
    Ok(probe.describe())
}
