//! Decides which Unix users may use the ports that have no password. Only [`read_operator_logins`] does I/O.
//!
//! The admin server uses the witness's ports, and NimsForest's proxy uses `listen.client`. The temporary server of a
//! verification needs no rule, because it requires a random password.

use std::collections::BTreeSet;
use std::fs;

use forest_core::health::LocalUsersReport;
use forest_core::node_files::OPERATOR_LOGINS_PATH;
use forest_host::service_user::find_in_passwd;

use crate::config::AgentSettings;
use crate::servers::engine::EngineProperties;
use crate::servers::engine::nimsforest::random_port::ClosedPortRange;

const ROOT_UID: u32 = 0;

/// Returns the operators' ssh logins. A machine on which they log in as root has no such file.
pub fn read_operator_logins() -> Vec<String> {
    fs::read_to_string(OPERATOR_LOGINS_PATH)
        .unwrap_or_default()
        .split_whitespace()
        .map(str::to_owned)
        .collect()
}

/// The users whose connections are rejected, by user ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RejectedUsers {
    Only(u32),
    AllExcept(BTreeSet<u32>),
}

/// The limit on connections from this machine's own users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalUserPolicy {
    pub client_ports: BTreeSet<u16>,
    /// The users that may connect neither to `client_ports` nor to a random client port.
    pub rejected_clients: RejectedUsers,
    /// The range from which the engine picks its client port. A rule for the port alone would come too late.
    pub random_range: Option<ClosedPortRange>,
    /// The port that the engine has picked. Its rule ends the connections that are older than the policy.
    pub random_port: Option<u16>,
    pub route_ports: BTreeSet<u16>,
    /// The users that may open no route. They are set only if routes have no authentication.
    pub rejected_routes: Option<RejectedUsers>,
    /// What `/health` reports once the policy is enforced, or `None` if the spec lists no users.
    pub report: Option<LocalUsersReport>,
}

impl LocalUserPolicy {
    /// Returns the policy for the `listed` users of the spec and the operators' `logins`, or `None` if it rejects no user.
    /// `passwd` is the text of `/etc/passwd`.
    pub fn new(
        settings: &AgentSettings,
        listed: Option<&[String]>,
        logins: &[String],
        passwd: &str,
        agent_uid: u32,
    ) -> Option<Self> {
        let uid_of = |user: &String| find_in_passwd(passwd, user).map(|user| user.uid).or(user.parse().ok());
        let mut allowed = BTreeSet::from([ROOT_UID, agent_uid]);
        allowed.extend(settings.engine.user.as_ref().and_then(uid_of));
        // An ingress server that shares its user with the agent or the engine cannot be told apart from them.
        let ingress = settings.ingress.user.as_ref().and_then(uid_of).filter(|uid| !allowed.contains(uid));
        let allowed_uid_of = |user: &String| uid_of(user).filter(|uid| Some(*uid) != ingress);
        allowed.extend(listed.into_iter().flatten().chain(logins).filter_map(allowed_uid_of));

        // A route gives access to all messages too, but the ingress server cannot work without one.
        let rejected_routes = if listed.is_some() && !EngineProperties::of(settings).secures_routes {
            Some(RejectedUsers::AllExcept(allowed.iter().copied().chain(ingress).collect()))
        } else {
            None
        };
        let witness = settings.witness_listen();
        let routes = [settings.listen.cluster, witness.cluster, settings.ingress_listen().cluster];

        Some(Self {
            client_ports: [settings.listen.client.port(), witness.client.port()].into(),
            rejected_clients: match listed {
                Some(_) => RejectedUsers::AllExcept(allowed),
                None => RejectedUsers::Only(ingress?),
            },
            random_range: None,
            random_port: None,
            route_ports: routes.map(|address| address.port()).into(),
            rejected_routes,
            report: listed.map(|listed| LocalUsersReport {
                listed: listed.to_vec(),
                without_access: listed
                    .iter()
                    .filter(|user| allowed_uid_of(user).is_none())
                    .cloned()
                    .collect(),
                logins: logins.iter().filter(|user| allowed_uid_of(user).is_some()).cloned().collect(),
            }),
        })
    }

    /// Extends the policy to an engine that picks its client port from `range`, and has picked `port`.
    pub fn with_random_port(mut self, mut range: ClosedPortRange, port: Option<u16>) -> Self {
        match self.rejected_clients {
            // The ingress server dials no other program and has never had access, so the table need not follow any port.
            RejectedUsers::Only(_) => range.exceptions.clear(),
            RejectedUsers::AllExcept(_) => self.random_port = port,
        }
        range.exceptions.extend(self.route_ports.iter().filter(|port| range.ports.contains(port)));
        self.random_range = Some(range);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::policy::tests::settings;

    const PASSWD: &str = "engine:x:10:1::/:\ningress:x:11:1::/:\nalias:x:11:1::/:\napp:x:12:1::/:\n";

    fn policy(kind: &str, ingress: &str, listed: Option<&[String]>) -> Option<LocalUserPolicy> {
        let yaml = format!("engine: {{ kind: {kind}, user: engine }}\ningress: {{ user: {ingress} }}\n");
        LocalUserPolicy::new(&settings(&yaml), listed, &[], PASSWD, ROOT_UID)
    }

    #[test]
    fn ingress_user_gets_routes_but_no_client_port_under_any_of_its_names() {
        let listed = ["app", "13", "ingress", "alias", "11", "absent"].map(String::from);
        let policy = policy("nimsforest", "ingress", Some(&listed)).unwrap();
        assert_eq!(policy.rejected_clients, RejectedUsers::AllExcept([0, 10, 12, 13].into()));
        assert_eq!(policy.rejected_routes, Some(RejectedUsers::AllExcept([0, 10, 11, 12, 13].into())));
        assert_eq!(policy.report.unwrap().without_access, listed[2..]);
    }

    #[test]
    fn empty_list_admits_only_root_the_engine_and_the_logins_that_exist() {
        let settings = settings("engine: { user: engine }\n");
        let logins = ["app", "deleted"].map(String::from);
        let policy = LocalUserPolicy::new(&settings, Some(&[]), &logins, PASSWD, ROOT_UID).unwrap();
        assert_eq!(policy.rejected_clients, RejectedUsers::AllExcept([0, 10, 12].into()));
        assert_eq!(policy.report.unwrap().logins, ["app"]);
    }

    #[test]
    fn without_a_list_only_an_ingress_user_that_is_not_the_engines_is_rejected() {
        assert_eq!(policy("nats-server", "ingress", None).unwrap().rejected_clients, RejectedUsers::Only(11));
        assert_eq!(policy("nats-server", "engine", None), None);
    }
}
