//! The program with which a user connects, publishes and consumes, in each supported language. This module does no I/O.
//!
//! The sources are in `cli/examples/application/`, and set what the libraries' defaults get wrong in production. A limited
//! user receives no reply without its inbox prefix. A client that pings every two minutes stays on a dead node for that
//! long, and most give up reconnecting. A worker of nats.js 3.4 stalls for 40 s or more when its consumer's leader changes.

mod template;
#[cfg(test)]
mod tests;
mod workload;

use std::path::Path;

use forest_core::signed_document::ExternalNatsUser;
use forest_core::spec::ForestSpec;
use schemars::JsonSchema;
use serde::Serialize;

use self::template::{Condition, TemplateInputs};
use self::workload::Workload;

/// A language for which there is a snippet.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub enum SnippetLanguage {
    Python,
    Javascript,
    Go,
    Rust,
}

/// A program in each language. It has the function `connect`, and `publish` and `work` if the user's permissions allow them.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ConnectionSnippets {
    /// Python, with `nats-py[nkeys]`.
    python: String,
    /// An ECMAScript module for Node.js, with `@nats-io/transport-node` and `@nats-io/jetstream`.
    javascript: String,
    /// Go, with `github.com/nats-io/nats.go`.
    go: String,
    /// Rust, with `async-nats`, `futures`, `rand` and `tokio`.
    rust: String,
}

/// The URLs and files with which a program connects.
pub(super) struct SnippetConnection<'a> {
    /// Comma-separated URLs.
    pub(super) servers: &'a str,
    /// The CA certificate, or `None` if operating systems trust the servers.
    pub(super) ca_file: Option<&'a Path>,
    /// The user's seed, or `None` if this machine has none.
    pub(super) key_file: Option<&'a Path>,
}

impl ConnectionSnippets {
    /// Returns the programs of `user`. Without a seed here or a password, they expect the seed in `NAME.nk`.
    pub(super) fn new(
        connection: &SnippetConnection<'_>,
        user: &ExternalNatsUser,
        spec: &ForestSpec,
    ) -> Self {
        let mut inputs = TemplateInputs::default();
        add_connection(&mut inputs, connection, user);
        add_workload(&mut inputs, &Workload::of(user, spec));

        Self {
            python: inputs.render(include_str!("../../../examples/application/app.py")),
            javascript: inputs.render(include_str!("../../../examples/application/app.mjs")),
            go: inputs.render(include_str!("../../../examples/application/main.go")),
            rust: inputs.render(include_str!("../../../examples/application/main.rs")),
        }
    }

    /// Returns the program in `language`, without its final line break.
    pub(super) fn render(&self, language: SnippetLanguage) -> String {
        let code = match language {
            SnippetLanguage::Python => &self.python,
            SnippetLanguage::Javascript => &self.javascript,
            SnippetLanguage::Go => &self.go,
            SnippetLanguage::Rust => &self.rust,
        };
        // Text output turns a tab into a single space, which would hide the indentation of Go.
        code.trim_end().replace('\t', "    ")
    }
}

fn add_connection(inputs: &mut TemplateInputs, connection: &SnippetConnection<'_>, user: &ExternalNatsUser) {
    inputs.replace("tls://nats.example.org:4224", connection.servers);
    inputs.replace("shop", user.name.as_str());
    inputs.replace("_INBOX_shop", user.inbox().as_str());

    match connection.ca_file {
        Some(path) => {
            inputs.enable(Condition::PrivateCa);
            inputs.replace("ca.pem", &path.to_string_lossy());
        }
        None => inputs.enable(Condition::PublicCa),
    }

    match (connection.key_file, user.spec.password_variable()) {
        (Some(path), _) => {
            inputs.enable(Condition::Key);
            inputs.replace("shop.nk", &path.to_string_lossy());
        }
        (None, Some(variable)) => {
            inputs.enable(Condition::Password);
            inputs.replace("SHOP_PASSWORD", variable);
        }
        (None, None) => {
            inputs.enable(Condition::Key);
            inputs.replace("shop.nk", &format!("{}.nk", user.name));
        }
    }
}

fn add_workload(inputs: &mut TemplateInputs, workload: &Workload) {
    if let Some(subject) = &workload.subject {
        inputs.enable(Condition::Jetstream);
        inputs.enable(Condition::Publisher);
        inputs.replace("orders.example", &subject.name);
        if !subject.has_declared_stream {
            inputs.enable(Condition::Undeclared);
        }
    }

    if let Some(grant) = &workload.consumer {
        inputs.enable(Condition::Jetstream);
        inputs.enable(Condition::Worker);
        inputs.replace("ORDERS", &grant.stream);
        inputs.replace("billing", &grant.consumer);
    }
}
