//! Host names of Hetzner Storage Boxes, and the pace of retries after a refused login. The module is pure.
//!
//! Users report that the host name of a new subaccount is missing from DNS for minutes, that its first logins are
//! refused, and that a Storage Box bans an address after repeated failed logins.

use std::time::Duration;

/// Amount by which the delay before the next login grows with each refusal.
pub const LOGIN_RETRY_STEP: Duration = Duration::from_secs(30);
/// Maximum delay between refused logins.
pub const MAX_LOGIN_RETRY_DELAY: Duration = Duration::from_secs(300);

/// Returns the delay before the next login after `refusals` consecutive refused ones.
#[must_use]
pub fn login_retry_delay(refusals: u32) -> Duration {
    LOGIN_RETRY_STEP.saturating_mul(refusals).min(MAX_LOGIN_RETRY_DELAY)
}

/// Returns the host name of the Storage Box that has the subaccount host `host`, such as `u1.your-storagebox.de` for
/// `u1-sub2.your-storagebox.de`. Returns `None` for any other host. The result contains only ASCII letters, digits and
/// dots, and the hyphen of the domain.
///
/// Hetzner does not document that both names lead to the same server, so use the result only while `host` does not
/// resolve.
#[must_use]
pub fn main_host(host: &str) -> Option<String> {
    let (account, top_level_domain) = host.split_once(".your-storagebox.")?;
    let (main_account, number) = account.split_once("-sub")?;
    let is_word = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    if ![main_account, number, top_level_domain].into_iter().all(is_word) {
        return None;
    }
    Some(format!("{main_account}.your-storagebox.{top_level_domain}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_host_of_a_storage_box_subaccount_has_a_main_host() {
        assert_eq!(main_host("u1-sub22.your-storagebox.de").as_deref(), Some("u1.your-storagebox.de"));
        for host in [
            "u1.your-storagebox.de",
            "u1-sub2.example.org",
            "u1-sub2.your-storagebox.example.org",
            "u;1-sub2.your-storagebox.de",
        ] {
            assert_eq!(main_host(host), None, "{host}");
        }
    }

    #[test]
    fn delay_after_a_refused_login_grows_up_to_five_minutes() {
        assert_eq!([1, 2, 10, u32::MAX].map(|n| login_retry_delay(n).as_secs()), [30, 60, 300, 300]);
    }
}
