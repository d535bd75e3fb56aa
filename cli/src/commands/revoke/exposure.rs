//! Lists the secrets that a revoked node or a removed operator could read, and how each is replaced. Pure.

use std::collections::BTreeSet;

use forest_basics::id::NodeId;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::server_config::ServerConfig;
use forest_core::spec::{BackupSpec, ClientProtocol};
use schemars::JsonSchema;
use serde::Serialize;

use crate::commands::user::permissions::add_command;
use crate::record::node_number;
use crate::ui::Text;

/// A secret that someone who is no longer trusted may know.
#[derive(Debug, Serialize, JsonSchema)]
pub(in crate::commands) struct ExposedSecret {
    /// The secret's name, such as `variable API_KEY`.
    secret: String,
    /// The consequence, and what to do besides the commands.
    advice: String,
    /// The commands that replace the secret, in order. There are none if no command can.
    commands: Vec<String>,
}

/// The kind of party that is no longer trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::commands) enum FormerInsider<'a> {
    Node(&'a NodeId),
    Operator,
}

/// Returns what `insider` could read of the forest that `document` describes.
pub(in crate::commands) fn list(document: &ForestDocument, insider: FormerInsider<'_>) -> Vec<ExposedSecret> {
    let forest = &document.forest;
    let is_node = insider != FormerInsider::Operator;
    let mut exposed = Vec::new();
    let mut add = |secret: &str, advice: &str, commands: &[&str]| {
        let commands = commands.iter().map(ToString::to_string).collect();
        exposed.push(ExposedSecret { secret: secret.to_owned(), advice: advice.to_owned(), commands });
    };
    let apply = "morpheus apply -f FILE";

    let ca_key = if is_node { "key of its intermediate CA" } else { "key of the root CA" };
    let risk = "Its holder can pose as the forest to clients until the root is rotated.";
    let prepare = format!("morpheus auth rotate {forest} --ca");
    if document.is_ca_used_by_clients() {
        let advice = format!("{risk} Give the clients the new ca.pem after each command.");
        add(ca_key, &advice, &[&prepare, &format!("morpheus auth rotate {forest} --switch-ca")]);
    } else {
        add(ca_key, risk, &[&prepare]);
    }
    if document.supplied_certificate.is_some() {
        add(
            "key of clients.certificate",
            "Get a certificate for a new key, and have the old one revoked.",
            &[apply],
        );
    }
    if document.spec.uses_acme() {
        let secret = if is_node { "key of its public certificate" } else { "former ACME account key" };
        let advice = "Its holder can pose as the forest to senders for months, and no command ends that. Delete every \
                      DNS record that leads to a former node now. To be certain, move the senders to another name.";
        add(secret, advice, &[&format!("morpheus doctor {forest}")]);
    }

    let clients = document.clients();
    for user in &clients.users {
        // An nkey signs a challenge, so a node never sees its seed. A password is sent as it is.
        if let Some(variable) = user.spec.password_variable() {
            let advice = format!(
                "Set {variable} to a new one. The user's applications are cut off until they have it."
            );
            let command = format!("morpheus user add {forest} {} --password-env {variable}", user.name);
            add(&format!("password of user {}", user.name), &advice, &[&command]);
        }
        if !user.spec.has_generated_key() {
            continue;
        }
        let (kind, risk) = match insider {
            FormerInsider::Operator => {
                ("key", "The operator has it if they added the user or were given it.")
            }
            FormerInsider::Node(_) if clients.admits(user, ClientProtocol::Mqtt) => {
                ("MQTT password", "Nodes see it at login. The user gets a new nkey too.")
            }
            FormerInsider::Node(_) => continue,
        };
        let advice = format!(
            "{risk} Remove the user, and add it again only if it is still needed. Its applications are cut off until \
             they have the new {kind}."
        );
        let remove = format!("morpheus user remove {forest} {}", user.name);
        add(
            &format!("{kind} of user {}", user.name),
            &advice,
            &[&remove, &add_command(&document.spec, user)],
        );
    }

    // A rollback to no options keeps exactly the encryption settings.
    let encryption =
        document.server_configs().map(|config| ServerConfig::default().rolled_back_from(&config));
    let store_keys: BTreeSet<String> = encryption.flat_map(|config| config.secrets.into_keys()).collect();
    let restart = format!("morpheus node restart {forest}");
    for name in document.variables().into_keys().filter(|name| !store_keys.contains(*name)) {
        let activate = if document.server_rollout.uses(name) { apply } else { &restart };
        let advice = "Change it where it was issued, and export the new value.";
        add(&format!("variable {name}"), advice, &[&format!("morpheus env {forest} {name}"), activate]);
    }
    if let Some([id, secret]) = document.spec.backup.as_ref().and_then(BackupSpec::credential_variables) {
        let advice =
            format!("Create a new access key, export it as {id} and {secret}, and delete the old one.");
        add("credentials for backup.to", &advice, &[apply]);
    }
    if document.notify_urls().is_some() {
        add("URLs under notify", "Create new ones, and delete the old ones.", &[apply]);
    }
    if document.engine_files.iter().next().is_some() {
        add("NimsForest's files", "Change any secret in them.", &[apply]);
    }
    if !document.store_encryption_digests().is_empty() {
        add(
            "store key",
            "No command can replace it. Restore a backup into a new forest with another key.",
            &[],
        );
    }
    let number = match insider {
        FormerInsider::Node(node) => node_number(node.as_str()),
        FormerInsider::Operator => None,
    };
    for (name, first_unaware) in &document.dropped_secrets {
        if number.is_none_or(|number| number < *first_unaware) {
            add(name, "The forest no longer has it. Make sure that it is no longer valid anywhere.", &[]);
        }
    }
    let data = if is_node { "messages and the node's files" } else { "messages and existing backups" };
    add(data, "No command can replace them. Change any secret that they contain.", &[]);
    if insider == FormerInsider::Operator {
        add(
            "logins to the machines, the share and the cloud",
            "No command can replace them. End them where they were issued.",
            &[],
        );
    }
    exposed
}

/// Returns the list for people. `name` is that of the node or the operator.
pub(in crate::commands) fn render(name: &str, exposed: &[ExposedSecret]) -> Text {
    let mut lines = Text::from(format!("{name} could have seen:"));
    for ExposedSecret { secret, advice, commands } in exposed {
        lines.push(format!("  - {secret}: {advice}"));
        lines.extend(commands.iter().map(|command| Text::verbatim(format!("      {command}"))));
    }
    lines
}
