//! Chooses the remedy for a failed login from what ssh and sudo have printed. Pure.

use forest_core::diagnosis::suggested_command::quote_if_needed;

use super::settings::split_port;

/// Returns the next step after the login at `destination` as `user` has failed with the output `printed`.
pub(super) fn advise(destination: &str, user: Option<&str>, printed: &str) -> String {
    let (host, port) = split_port(destination);
    let target = format!("{}{host}", port.map(|port| format!("-p {port} ")).unwrap_or_default());
    let says = |phrases: &[&str]| phrases.iter().any(|phrase| printed.contains(phrase));
    let user = user.unwrap_or("USER");
    let add_to_sudoers = |rule: &str| {
        let rule = quote_if_needed(rule);
        format!(
            "log in as root instead, or run this as root on that machine: `echo {rule} >> /etc/sudoers.d/morpheus`"
        )
    };

    if says(&["must have a tty"]) {
        add_to_sudoers(&format!("Defaults:{user} !requiretty"))
    } else if says(&["a password is required", "authentication is required", "sudoers"]) {
        add_to_sudoers(&format!("{user} ALL=(ALL) NOPASSWD: ALL"))
    } else if says(&["sudo: not found", "sudo: command not found"]) {
        "log in as root instead, or run this as root on that machine: `apt-get install sudo`".to_owned()
    } else if says(&["Too many authentication failures"]) {
        let name = host.rsplit('@').next().unwrap_or(&host);
        format!(
            "ssh offers too many keys; in ~/.ssh/config, add `IdentitiesOnly yes` and `IdentityFile KEY` under \
             `Host {name}`"
        )
    } else if says(&["Permission denied ("]) {
        format!("give the account your key with `ssh-copy-id {target}`, or name another account")
    } else if says(&["Host key verification failed"]) {
        format!("log in to each machine once to check its host key, as with `ssh {target} true`")
    } else {
        let sudo = if says(&["sudo"]) { "sudo -n " } else { "" };
        format!("make sure that this works without a prompt: ssh {target} {sudo}true")
    }
}
