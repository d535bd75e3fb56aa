//! The `clients` section of the forest spec: the names, the certificate and the protocols of the ingress servers, and
//! the Unix users that may connect on a node.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use forest_basics::yaml::{ConfigField, ConfigProblem, raw};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    InvalidSpecValue, NIMSFOREST_OWN_WEBHOOK_PORT, PortCertificate, PrivatePortSpec, UserProtocol,
    format_value, is_default, networks,
};

/// The ports that a node uses by default for its clients, routes, monitoring and health, and behind its webhook port.
pub(super) const NODE_PORTS: [u16; 10] =
    [4222, 4223, 4224, 6222, 6223, 6224, 8222, 8223, 8224, NIMSFOREST_OWN_WEBHOOK_PORT];
/// The lowest port on which any user may listen.
pub const MIN_UNPRIVILEGED_PORT: u16 = 1024;
/// The lower ports that a listener may have. The firewall would apply `clients.from` to any other, such as that of ssh.
pub(super) const WEB_PORTS: [u16; 2] = [80, 443];
const UNUSABLE_PORT: &str =
    "is neither a boolean nor a usable port; write true, false, 80, 443 or a port from 1024 to 65535";
/// Maximum length of a host name, from RFC 1035.
const MAX_HOST_NAME_LEN: usize = 253;
/// Maximum length of one label of a host name, from RFC 1035.
const MAX_LABEL_LEN: usize = 63;

/// How clients connect.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct ClientsSpec {
    /// DNS names and public addresses under which clients reach the forest. Every node's certificate carries them, and
    /// morpheus prints them in place of the nodes' addresses.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hostnames: Vec<String>,
    /// Networks that clients may connect from, or `[any]`. Default: the current networks, and `[any]` for a new forest.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "list of networks"))]
    pub from: Option<Vec<String>>,
    /// Accepts NATS clients over WebSocket: `true` for port 8443, or another port, such as 443.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "bool", extend("type" = ["boolean", "integer"], "x-type" = "boolean or port"))]
    pub websocket: ListenerSetting,
    /// Whether that listener has no TLS, for a proxy that provides it. Limit `clients.from` accordingly.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("default" = false))]
    pub websocket_no_tls: bool,
    /// Accepts MQTT 3.1.1 clients over TLS: `true` for port 8883, or another port.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "bool", extend("type" = ["boolean", "integer"], "x-type" = "boolean or port"))]
    pub mqtt: ListenerSetting,
    /// Accepts leaf nodes over TLS: `true` for port 7422, or another port.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "bool", extend("type" = ["boolean", "integer"], "x-type" = "boolean or port"))]
    pub leafnodes: ListenerSetting,
    /// `auto` for certificates from Let's Encrypt, which opens port 80, or the files of your own certificate for
    /// `hostnames`. Default: certificates from the forest's CA.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(schema_with = "certificate_schema")]
    pub certificate: Option<ClientCertificateSpec>,
    /// A port without TLS for the clients in a private network. Default: none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub private: Option<PrivatePortSpec>,
    /// Names or numeric IDs of the Unix users that may connect without a password on a node, besides root, the
    /// engine's user and the operators' ssh logins. `[any]` allows all but the ingress server's user, which never may.
    /// Default: `[]`, or `[any]` for a local forest and for one that was planted with release 0.1.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "list of Unix users", "items" = {"type": ["string", "integer"]}))]
    pub local_users: Option<Vec<String>>,
}

/// The source of the certificate that external clients see, if it is not the forest's CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ClientCertificateSpec {
    /// The word `auto`.
    Automatic(PortCertificate),
    /// The operator's own.
    Files(CertificateFilesSpec),
}

/// Returns the schema of [`ClientCertificateSpec`]. It keeps the keys of the mapping, so that they are documented.
fn certificate_schema(generator: &mut SchemaGenerator) -> Schema {
    let mut schema = CertificateFilesSpec::json_schema(generator);
    let alternatives = json!([{"const": PortCertificate::Auto}, schema]);
    schema.remove("type");
    schema.insert("anyOf".to_owned(), alternatives);
    schema.insert("x-type".to_owned(), "`auto`, or mapping".into());
    schema
}

/// The PEM files of the certificate that external clients see. Paths are relative to the spec file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct CertificateFilesSpec {
    /// The certificate, followed by any intermediate certificates.
    #[schemars(example = &"fullchain.pem", extend("x-type" = "path"))]
    pub cert_file: PathBuf,
    /// The certificate's private key, without a passphrase.
    #[schemars(example = &"privkey.pem", extend("x-type" = "path"))]
    pub key_file: PathBuf,
    /// The CA that issued the certificate. Default: the CAs that the operating system trusts.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "path"))]
    pub ca_file: Option<PathBuf>,
}

/// A protocol that the ingress servers can accept in addition to NATS over TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum ClientProtocol {
    /// NATS over WebSocket.
    WebSocket,
    /// MQTT 3.1.1.
    Mqtt,
    /// The protocol with which another nats-server extends the forest.
    LeafNodes,
}

impl ClientProtocol {
    /// Returns the protocol's key, which is the same in the spec and in the configuration of nats-server.
    #[must_use]
    pub fn key(self) -> &'static str {
        self.into()
    }

    fn default_port(self) -> u16 {
        match self {
            Self::WebSocket => 8443,
            Self::Mqtt => 8883,
            Self::LeafNodes => 7422,
        }
    }
}

impl From<ClientProtocol> for UserProtocol {
    fn from(protocol: ClientProtocol) -> Self {
        match protocol {
            ClientProtocol::WebSocket => Self::WebSocket,
            ClientProtocol::Mqtt => Self::Mqtt,
            ClientProtocol::LeafNodes => Self::LeafNodes,
        }
    }
}

/// Whether a protocol is accepted, and on which port. It is written as `false`, `true` or the port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Value")]
pub enum ListenerSetting {
    /// The protocol is not accepted.
    #[default]
    Disabled,
    /// The protocol is accepted on its usual port.
    DefaultPort,
    /// The protocol is accepted on this port.
    Port(u16),
}

impl Serialize for ListenerSetting {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Port(port) => serializer.serialize_u16(*port),
            setting => serializer.serialize_bool(*setting == Self::DefaultPort),
        }
    }
}

impl TryFrom<Value> for ListenerSetting {
    type Error = InvalidSpecValue;

    fn try_from(value: Value) -> Result<Self, Self::Error> {
        // The value is text in a file, and a boolean or a number in the signed document.
        let text = format_value(&value);
        match raw::parse_bool(&text) {
            Some(false) => Ok(Self::Disabled),
            Some(true) => Ok(Self::DefaultPort),
            None => text.parse().map(Self::Port).map_err(|_| InvalidSpecValue(UNUSABLE_PORT)),
        }
    }
}

impl ClientsSpec {
    /// Returns the port of each enabled protocol.
    #[must_use]
    pub fn listeners(&self) -> BTreeMap<ClientProtocol, u16> {
        let settings = [
            (ClientProtocol::WebSocket, self.websocket),
            (ClientProtocol::Mqtt, self.mqtt),
            (ClientProtocol::LeafNodes, self.leafnodes),
        ];
        let ports = settings.into_iter().filter_map(|(protocol, setting)| match setting {
            ListenerSetting::Disabled => None,
            ListenerSetting::DefaultPort => Some((protocol, protocol.default_port())),
            ListenerSetting::Port(port) => Some((protocol, port)),
        });
        ports.collect()
    }

    /// Returns the list of `local_users`, or `None` if every user may connect.
    #[must_use]
    pub fn local_user_limit(&self) -> Option<&Vec<String>> {
        self.local_users.as_ref().filter(|users| **users != [networks::ANY_NETWORK])
    }

    /// Returns the first key of the section that has no effect without an ingress server.
    #[must_use]
    pub fn key_that_needs_ingress(&self) -> Option<&'static str> {
        let private = self.private.as_ref().map(|_| "private");
        self.listeners().into_keys().next().map(ClientProtocol::key).or(private)
    }

    /// Returns whether `certificate` is `auto`.
    #[must_use]
    pub fn has_automatic_certificate(&self) -> bool {
        matches!(self.certificate, Some(ClientCertificateSpec::Automatic(_)))
    }

    /// Returns the files that `certificate` names, if it does.
    #[must_use]
    pub fn certificate_files(&self) -> Option<&CertificateFilesSpec> {
        match &self.certificate {
            Some(ClientCertificateSpec::Files(files)) => Some(files),
            _ => None,
        }
    }

    /// Keeps only the names of those files, as they are stored, because directories differ between machines.
    pub fn remove_certificate_directories(&mut self) {
        self.map_certificate_paths(|path| path.file_name().unwrap_or_default().into());
    }

    pub(super) fn map_certificate_paths(&mut self, convert: impl Fn(&Path) -> PathBuf) {
        if let Some(ClientCertificateSpec::Files(files)) = &mut self.certificate {
            let CertificateFilesSpec { cert_file, key_file, ca_file } = files;
            for path in [cert_file, key_file].into_iter().chain(ca_file) {
                *path = convert(path);
            }
        }
    }

    pub(super) fn validate_and_normalize(&mut self, section: &ConfigField<'_>) -> Result<(), ConfigProblem> {
        self.hostnames = section.check("hostnames", parse_host)?;
        self.from = networks::parse(section, "from")?;
        section.check("local_users", check_unix_user)?;
        if self.local_user_limit().is_some_and(|users| users.iter().any(|user| user == networks::ANY_NETWORK))
        {
            let remedy = "remove `any` or the other items";
            return Err(section.problem_at("local_users", "`any` already includes every user", remedy));
        }

        if self.certificate_files().is_some() {
            self.check_certificate_files(&section.at("certificate"))?;
        }

        if self.websocket_no_tls && self.websocket == ListenerSetting::Disabled {
            let remedy = "add a port, as in `websocket: 8080`";
            return Err(section.problem_at("websocket_no_tls", "needs `clients.websocket`", remedy));
        }

        let mut used_ports = NODE_PORTS.to_vec();
        for (protocol, port) in self.listeners() {
            if port < MIN_UNPRIVILEGED_PORT && !WEB_PORTS.contains(&port) {
                return Err(section.problem_at(protocol.key(), UNUSABLE_PORT, ""));
            }
            if used_ports.contains(&port) {
                let message = format!("the forest already uses port {port}");
                return Err(section.problem_at(protocol.key(), message, "choose another port"));
            }
            used_ports.push(port);
        }

        let Some(private) = &mut self.private else { return Ok(()) };
        if used_ports.contains(&private.port()) {
            let message = format!("the forest already uses port {}", private.port());
            return Err(section.problem_at("private.port", message, "choose another port"));
        }
        private.validate_and_normalize(&section.at("private"))
    }

    fn check_certificate_files(&self, section: &ConfigField<'_>) -> Result<(), ConfigProblem> {
        for (_, path) in section.pairs()? {
            // A later error would print the "path".
            if path.text()?.contains("-----BEGIN") {
                let remedy = "save the text in a file, and write the file's path";
                return Err(path.problem("contains PEM text", remedy));
            }
        }
        if self.hostnames.is_empty() {
            return Err(
                section.problem("needs `clients.hostnames`", "list the names that clients connect to")
            );
        }
        Ok(())
    }
}

fn check_unix_user(field: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let text = field.text()?;
    if !text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte)) {
        return Err(
            field.problem("is not a valid user", "write a name from /etc/passwd or a numeric user ID")
        );
    }
    Ok(())
}

/// Parses a DNS name or an IP address, and returns its canonical spelling.
fn parse_host(field: &ConfigField<'_>) -> Result<String, ConfigProblem> {
    let text = field.text()?;
    if let Ok(address) = text.parse::<IpAddr>() {
        return Ok(address.to_string());
    }

    let is_label = |label: &str| {
        (1..=MAX_LABEL_LEN).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && label.trim_matches('-') == label
    };
    // A name that ends in a number is a mistyped address.
    let ends_in_number = text.rsplit('.').take(1).flat_map(str::bytes).all(|byte| byte.is_ascii_digit());
    if text.len() > MAX_HOST_NAME_LEN || ends_in_number || !text.split('.').all(is_label) {
        return Err(field.problem(
            "is neither a host name nor an IP address",
            "write a name such as nats.example.org, without a scheme, a port or a wildcard",
        ));
    }

    Ok(text.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::ForestSpec;

    fn parse(section: &str) -> Result<ClientsSpec, ConfigProblem> {
        ForestSpec::parse(&format!("name: grove\nclients: {{ {section} }}\n")).map(|spec| spec.clients)
    }

    #[test]
    fn protocol_gets_its_usual_port_or_the_given_one_and_is_stored_as_written() {
        let spec = parse("websocket: 9443, mqtt: true, leafnodes: false").unwrap();
        let expected = BTreeMap::from([(ClientProtocol::WebSocket, 9443), (ClientProtocol::Mqtt, 8883)]);
        assert_eq!(spec.listeners(), expected);
        assert_eq!(json!(spec), json!({"websocket": 9443, "mqtt": true}));
        assert_eq!(serde_json::from_value::<ClientsSpec>(json!(spec)).unwrap(), spec);
    }

    #[test]
    fn certificate_is_automatic_or_has_files_and_is_stored_as_written() {
        for certificate in [json!("auto"), json!({"cert_file": "a", "key_file": "b"})] {
            let spec = parse(&format!("hostnames: [nats.example.org], certificate: {certificate}")).unwrap();
            assert_eq!(spec.has_automatic_certificate(), certificate == "auto");
            assert_eq!(json!(spec)["certificate"], certificate);
            assert_eq!(serde_json::from_value::<ClientsSpec>(json!(spec)).unwrap(), spec);
        }
    }

    #[test]
    fn host_names_and_addresses_get_their_canonical_spelling() {
        let spec = parse("hostnames: [NATS.example.org, '2001:DB8::01', 192.0.2.1]").unwrap();
        assert_eq!(spec.hostnames, ["nats.example.org", "2001:db8::1", "192.0.2.1"]);
    }

    #[test]
    fn empty_list_of_local_users_is_stored_because_it_differs_from_no_list() {
        assert_eq!(json!(parse("local_users: []").unwrap()), json!({"local_users": []}));
        assert_eq!(
            json!(parse("local_users: [app, 1001]").unwrap()),
            json!({"local_users": ["app", "1001"]})
        );
    }

    #[test]
    fn unusable_ports_names_and_certificates_are_rejected() {
        for (section, expected) in [
            ("websocket: 22", "usable port"),
            ("websocket_no_tls: true", "needs `clients.websocket`"),
            ("local_users: ['a b']", "not a valid user"),
            ("local_users: [any, app]", "already includes every user"),
            ("mqtt: 4224", "already uses port 4224"),
            ("websocket: 8883, mqtt: true", "already uses port 8883"),
            ("hostnames: ['example.org:4224']", "neither a host name"),
            ("hostnames: ['*.example.org']", "neither a host name"),
            ("hostnames: [192.0.2.256]", "neither a host name"),
            ("certificate: atuo", "did you mean `auto`"),
            ("certificate: { cert_file: a }", "key_file"),
            ("certificate: auto, websocket: 80", "needs port 80"),
            ("certificate: { cert_file: a, key_file: b }", "needs `clients.hostnames`"),
            ("hostnames: [a], certificate: { cert_file: a, key_file: '-----BEGIN x' }", "contains PEM"),
        ] {
            let problem = format!("{:?}", parse(section).unwrap_err());
            assert!(problem.contains(expected), "{section}: {problem}");
        }
    }
}
