//! `morpheus init`: writes a configuration template, or a working cloud configuration from only an API token.

use std::path::Path;

use clap::{Args, ValueEnum};
use forest_core::reason::Reason;
use forest_core::secret::Secret;
use serde_json::json;

use super::config::{absolute, ask};
use crate::config::{self, Config, edit, find, machine, token};
use crate::failure::Failure;
use crate::files;
use crate::provider::{Context, Shared};
use crate::ui::Done;

/// The prompt for the API token, which includes where to create one.
const TOKEN: &str =
    "Hetzner Cloud API token (console.hetzner.cloud > your project > Security > API tokens, Read & Write)";

/// Arguments of `morpheus init`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus init
  morpheus init cloud --location fsn1")]
pub struct Init {
    /// Pass `cloud` to create a Storage Box and a complete configuration from an API token; omit it to write
    /// a template
    pub place: Option<Place>,
    /// Name of an existing Storage Box to use (default: the one that morpheus manages, which is ordered if it
    /// does not exist)
    #[arg(long, value_name = "NAME", requires = "target")]
    pub storage_box: Option<String>,
    /// Location for a new Storage Box: fsn1, nbg1 or hel1
    #[arg(long, value_name = "LOCATION", requires = "target")]
    pub location: Option<String>,
}

/// The kind of setup that `init` performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Place {
    /// Set up Hetzner Cloud
    Cloud,
}

pub(super) async fn run(args: &Init, cx: &Context<'_>) -> Result<Done, Failure> {
    match args.place {
        None => template(cx),
        Some(Place::Cloud) => args.cloud(cx).await,
    }
}

/// Writes the configuration template. Fails if a configuration file already exists.
fn template(cx: &Context<'_>) -> Result<Done, Failure> {
    let found = find(cx.named, cx.env);
    if let Some(path) = found.path.as_ref().filter(|path| path.exists()) {
        let message = format!("{} already exists; view it with `morpheus config list`", path.display());
        return Err(Failure::new(Reason::NameTaken, message));
    }
    let path = found.fresh;
    put(&path, config::TEMPLATE)?;
    let text = format!(
        "wrote {}; next: run `morpheus plant local`, or `morpheus init cloud` to set up Hetzner Cloud",
        path.display()
    );
    Ok(Done::new(json!({"path": path}), text))
}

fn put(path: &Path, text: &str) -> Result<(), Failure> {
    if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
        files::make_dir(dir)?;
    }
    files::replace(&absolute(path)?, text)
}

impl Init {
    async fn cloud(&self, cx: &Context<'_>) -> Result<Done, Failure> {
        let found = find(cx.named, cx.env);
        let exists = found.path.as_deref().is_some_and(Path::exists);
        let path = found.path.unwrap_or(found.fresh);
        let before = if exists { config::load(&path)? } else { config::TEMPLATE.to_owned() };
        Config::parse(&before, &path, cx.env)?;
        if set_in(&before, "registry.type") {
            let message =
                format!("{} already configures a registry; verify it with `morpheus check`", path.display());
            return Err(Failure::new(Reason::NameTaken, message));
        }
        let known = if exists { token(&path, cx.env)? } else { None };
        let of_env = ["HCLOUD_TOKEN", "HETZNER_API_TOKEN"].iter().find_map(|name| cx.env.get(name));
        let token = match known.or(of_env.map(Secret::from)) {
            Some(token) => token,
            None => ask("secrets.hetzner_api_token", TOKEN)?,
        };
        let place = if exists { machine(&path, cx.env)? } else { config::Machine::default() }.location;
        let location = self.location.clone().unwrap_or(place);
        let kept = config::registry::password(&before, cx.env);
        // Save the token and the password first, so that an interrupted run can resume with them.
        let draft = |password: &Secret| {
            let values =
                [("secrets.hetzner_api_token", token.expose()), ("registry.password", password.expose())];
            put(&path, &with(&before, &path, &values)?)
        };
        let shared =
            crate::provider::share(&token, &location, self.storage_box.as_deref(), kept, cx, draft).await?;
        let Shared { url, username, password, name } = shared;
        let values = [
            ("machine.provider", "hetzner"),
            ("machine.hetzner.location", location.as_str()),
            ("secrets.hetzner_api_token", token.expose()),
            ("registry.type", "storagebox"),
            ("registry.url", &url),
            ("registry.username", &username),
            ("registry.password", password.expose()),
        ];
        put(&path, &with(&before, &path, &values)?)?;
        crate::provider::answers(cx).await?;
        let text = format!(
            "wrote {}; the registry is on the Storage Box {name}\nnext:     morpheus check, then morpheus \
             plant cloud medium --name grove --dry-run",
            path.display()
        );
        Ok(Done::new(json!({"path": path, "storage_box": name}), text))
    }
}

fn set_in(text: &str, key: &str) -> bool {
    config::earlier::read(text).is_ok_and(|root| config::value(&root, key).is_some())
}

/// Returns the configuration text with these values set and everything else unchanged.
fn with(text: &str, path: &Path, values: &[(&str, &str)]) -> Result<String, Failure> {
    values.iter().try_fold(text.to_owned(), |text, (key, value)| {
        edit::set(&text, key, value).ok_or_else(|| {
            let message = format!(
                "failed to set {key} in {}: the file's YAML layout cannot be edited automatically; move \
                 the file away and run this command again",
                path.display()
            );
            Failure::new(Reason::ConfigInvalid, message)
        })
    })
}
