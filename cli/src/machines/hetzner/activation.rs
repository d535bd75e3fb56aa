//! Waits for a new Storage Box subaccount to become usable. Its host name can be missing from DNS for minutes, and its
//! first logins can be refused. The wait has no limit, and refused logins are repeated slowly to avoid a ban.

use std::time::Duration;

use forest_basics::reason::Reason;
use forest_basics::storage_box::login_retry_delay;
use forest_basics::wait::Poller;
use forest_hetzner::HetznerApiTiming;

use super::api_clients;
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::ui::progress::{ProgressReporter, WaitKind};

/// Delay between attempts that did not get as far as a login.
const UNREACHABLE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Repeats `attempt` for as long as it fails in the way that a new subaccount does, and shows the cause under `label`.
/// `HCLOUD_POLL_INTERVAL` scales the delays.
///
/// # Errors
/// Returns any other error of `attempt` immediately.
pub(in crate::machines) async fn retry_until_active<T>(
    env: &EnvironmentVariables,
    label: &str,
    progress: &mut ProgressReporter,
    mut attempt: impl AsyncFnMut(&mut ProgressReporter) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let poll_interval = api_clients::timing_from_env(env)?.poll_interval;
    let scale = poll_interval.div_duration_f64(HetznerApiTiming::default().poll_interval);
    let mut refusals = 0;
    loop {
        let err = match attempt(progress).await {
            Ok(value) => return Ok(value),
            Err(err) => err,
        };
        let delay = match err.reason {
            Reason::RegistryUnreachable | Reason::ShareNameNotResolved => UNREACHABLE_RETRY_DELAY,
            Reason::RegistryWrongPassword | Reason::ShareWrongPassword | Reason::ShareNotFound => {
                refusals += 1;
                login_retry_delay(refusals)
            }
            _ => return Err(err),
        };
        let phase = "waiting for the new subaccount, which can take minutes";
        progress.set_status(label, phase);
        progress.set_wait(label, WaitKind::Normal, &format!("{phase}: {}", err.message));
        Poller::without_timeout(delay.mul_f64(scale)).pause().await;
    }
}
