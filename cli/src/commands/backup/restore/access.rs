//! Decides who may reach a recreated forest, and what its users may do. Access may have been taken away since the backup.
//! The module is pure.

use forest_core::spec::{ANY_NETWORK, AuthorizedKey, ForestSpec, UserSpec};
use forest_core::streams::format_name_list;

/// Gives the `lost` forest's spec the access that `file` grants. It adds no user and no port, because those need secrets
/// or certificates, and it leaves the users that the file lacks alone.
pub(super) fn follow_file(lost: &mut ForestSpec, file: &ForestSpec) {
    // As with `apply`, omitted networks stay as they are.
    lost.clients.from = file.clients.from.clone().or(lost.clients.from.take());
    lost.monitoring_from = file.monitoring_from.clone().or(lost.monitoring_from.take());
    match (&file.clients.local_users, &mut lost.clients.local_users) {
        (Some(listed), users) => *users = Some(listed.clone()),
        (None, Some(users)) => users.clear(),
        (None, None) => {}
    }
    lost.clients.websocket = file.clients.websocket;
    lost.clients.websocket_no_tls = file.clients.websocket_no_tls;
    lost.clients.mqtt = file.clients.mqtt;
    lost.clients.leafnodes = file.clients.leafnodes;

    for (name, port) in &mut lost.ports {
        let same_port = file.ports.values().find(|other| other.port == port.port);
        let entry = file.ports.get(name).filter(|other| other.port == port.port).or(same_port);
        port.from = entry.map(|entry| entry.from.clone()).unwrap_or_default();
    }
    if !file.hetzner.ssh_keys.is_empty() {
        let listed: Vec<_> = file.hetzner.ssh_keys.iter().map(AuthorizedKey::fingerprint).collect();
        lost.hetzner.ssh_keys.retain(|key| listed.contains(&key.fingerprint()));
    }

    follow_accounts(lost, file);
}

fn follow_accounts(lost: &mut ForestSpec, file: &ForestSpec) {
    // An import or a user that has moved may refer to an account that is newer than the backup.
    for name in file.accounts.keys() {
        lost.accounts.entry(name.clone()).or_default();
    }
    for account in lost.accounts_mut() {
        account.exports.clear();
        account.imports.clear();
    }

    for (account_name, declared) in file.all_accounts() {
        let mut users = Vec::new();
        for (name, user) in &declared.users {
            let Some(earlier) = lost.accounts_mut().find_map(|account| account.users.remove(name)) else {
                continue;
            };
            // Only the backup has the hash of a password.
            let password = user.password.as_ref().and(earlier.password);
            users.push((name.clone(), UserSpec { password, ..user.clone() }));
        }

        let Some(account) = lost.account_mut(account_name) else { continue };
        account.users.extend(users);
        account.exports.clone_from(&declared.exports);
        account.imports.clone_from(&declared.imports);
    }
}

/// Names the keys that [`follow_file`] has changed, if there are any.
pub(super) fn describe_changes(backed_up: &ForestSpec, followed: &ForestSpec) -> Option<String> {
    let keys: Vec<_> = backed_up.differences(followed).into_iter().map(|difference| difference.key).collect();
    if keys.is_empty() {
        return None;
    }
    Some(format!(
        "access follows the spec file, which differs from the backup in {}",
        format_name_list(&keys)
    ))
}

/// Describes the access that returns with `spec`, if it grants any to other machines.
pub(super) fn describe_returning(spec: &ForestSpec) -> Option<String> {
    let mut parts = Vec::new();
    let users = spec.users();
    if !users.is_empty() {
        let networks =
            spec.clients.from.as_ref().map_or(ANY_NETWORK.to_owned(), |networks| networks.join(", "));
        parts.push(format!("clients from [{networks}]"));
    }
    for (name, (_, user)) in users {
        let rights = if user.is_limited() { "its permissions of that time" } else { "no restrictions" };
        parts.push(format!("user {name} with {rights}"));
    }
    if let Some(networks) = spec.monitoring_from.as_ref().filter(|networks| !networks.is_empty()) {
        parts.push(format!("monitoring from [{}]", networks.join(", ")));
    }
    for port in spec.ports.values().filter(|port| !port.from.is_empty()) {
        parts.push(format!("port {} from [{}]", port.public_port(), port.from.join(", ")));
    }

    if parts.is_empty() {
        return None;
    }
    Some(format!(
        "this access returns from the backup, even if you have taken it away since: {}; to prevent that, pass your \
         current spec file in place of the forest's name",
        parts.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::model::spec;

    const OPEN: &str = "clients: { mqtt: true, local_users: [ana] }\nmonitoring_from: [any]\n\
                        users: { intern: { unrestricted: true } }\nports: { web: { port: 9000, from: [any] } }";

    #[test]
    fn access_that_the_file_has_taken_away_does_not_return() {
        let narrowed = "clients: { from: [192.0.2.0/24], local_users: [] }\nmonitoring_from: []\n\
                        accounts: { staging: { users: { intern: { publish: [a] } } } }";
        let mut lost = spec(&format!("provider: ssh\n{OPEN}"));

        follow_file(&mut lost, &spec(&format!("provider: ssh\n{narrowed}")));

        assert_eq!(
            lost,
            spec(&format!("provider: ssh\n{narrowed}\nports: {{ web: {{ port: 9000, from: [] }} }}"))
        );
    }

    #[test]
    fn unchanged_file_changes_nothing_and_without_one_the_access_is_named() {
        let backed_up = spec(&format!("provider: ssh\n{OPEN}"));
        let mut followed = backed_up.clone();
        follow_file(&mut followed, &backed_up);
        assert_eq!(describe_changes(&backed_up, &followed), None);

        let warning = describe_returning(&backed_up).unwrap();
        for part in ["clients from [any]", "user intern with no restrictions", "port 9000 from [any]"] {
            assert!(warning.contains(part), "{warning}");
        }
    }
}
