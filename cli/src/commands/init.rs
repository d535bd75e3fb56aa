//! `morpheus config init`: writes a configuration template, or a working cloud configuration from only an API token.

use std::path::Path;

use clap::{Args, ValueEnum};
use forest_basics::platform;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_basics::yaml::{edit, raw};

use super::config::{ConfigPathOutput, absolute_path, layout_error, prompt_for_value};
use crate::config::{self, CliConfig, load_api_token, load_machine_config, locate_config, operator_key};
use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::OPERATOR_KEY_VARIABLE;
use crate::machines::context::CliCommandContext;
use crate::machines::hetzner::share_setup::{ProvisionedShare, provision_share, wait_for_share};
use crate::machines::local::REMOTE_FOREST_ADVICE;
use crate::ui::{CliCommandResult, CommandResult, Text};

/// The prompt for the Hetzner Cloud API token, which includes where to create one.
const TOKEN_PROMPT: &str =
    "Hetzner Cloud API token (console.hetzner.cloud > your project > Security > API tokens, Read & Write)";

/// Arguments of `morpheus config init`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus config init
  morpheus config init cloud --location fsn1")]
pub struct InitConfigArgs {
    /// Pass `cloud` to create a Storage Box and a complete configuration from an API token; omit it to write
    /// a template
    pub target: Option<InitCommandSetupKind>,
    /// Name of an existing Storage Box to use (default: the one that morpheus manages, which is ordered if it
    /// does not exist)
    #[arg(long, value_name = "NAME", requires = "target")]
    pub storage_box: Option<String>,
    /// Location for a new Storage Box: fsn1, nbg1 or hel1
    #[arg(long, value_name = "LOCATION", requires = "target")]
    pub location: Option<String>,
}

/// The kind of setup that `config init` performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum InitCommandSetupKind {
    /// Set up Hetzner Cloud
    Cloud,
}

pub(super) async fn run(args: &InitConfigArgs, cx: &CliCommandContext<'_>) -> CommandResult {
    match args.target {
        None => write_template(cx),
        Some(InitCommandSetupKind::Cloud) => args.set_up_cloud(cx).await,
    }
}

/// Writes the configuration template with an operator key. Fails if a configuration file already exists, unless it
/// holds only the key that a first `plant` created.
fn write_template(cx: &CliCommandContext<'_>) -> CommandResult {
    let search = locate_config(cx.config_path, cx.env);
    if let Some(path) = search.path.as_ref().filter(|path| path.exists() && !has_only_operator_key(path)) {
        let message = format!("{} already exists", path.display());
        let next = "view it with `morpheus config list`";
        return Err(CliError::new(Reason::NameTaken, message).with_next(next));
    }
    let path = search.path.unwrap_or(search.path_for_new_file);
    let existing = if path.exists() { config::read_config_file(&path)? } else { String::new() };
    write_config(&path, &with_operator_key(config::TEMPLATE, &existing, &path, cx)?)?;
    let next = match platform::is_linux() {
        true => "run `morpheus plant local`, or `morpheus config init cloud` to set up Hetzner Cloud",
        false => REMOTE_FOREST_ADVICE,
    };
    let text = format!("wrote {}; next: {next}", path.display());
    Ok(CliCommandResult::new(&ConfigPathOutput::new(&path), text))
}

/// Keys that this release does not know also count, because the template would replace them.
fn has_only_operator_key(path: &Path) -> bool {
    let root = config::read_config_file(path).ok().and_then(|text| raw::parse(&text).ok());
    root.is_some_and(|root| {
        matches!(root.entries(), [(_, section)] if section.entries().len() == 1)
            && root.find(operator_key::CONFIG_KEY).is_some()
    })
}

/// Returns `text` with the operator key of the `existing` configuration text. If that has none, a new key is added,
/// unless the environment supplies one.
fn with_operator_key(
    text: &str,
    existing: &str,
    path: &Path,
    cx: &CliCommandContext<'_>,
) -> Result<String, CliError> {
    let root = config::legacy::parse_config(existing).ok();
    let seed = match root.as_ref().and_then(|root| root.find(operator_key::CONFIG_KEY)?.text()) {
        Some(seed) => Secret::from(seed),
        None if cx.env.get(OPERATOR_KEY_VARIABLE).is_some() => return Ok(text.to_owned()),
        None => operator_key::generate()?.seed().clone(),
    };
    with_values(text, path, &[(operator_key::CONFIG_KEY, seed.expose())])
}

fn write_config(path: &Path, text: &str) -> Result<(), CliError> {
    if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
        atomic_file::create_private_dir(dir)?;
    }
    atomic_file::replace(&absolute_path(path)?, text)
}

impl InitConfigArgs {
    async fn set_up_cloud(&self, cx: &CliCommandContext<'_>) -> CommandResult {
        let search = locate_config(cx.config_path, cx.env);
        let exists = search.path.as_deref().is_some_and(Path::exists);
        let path = search.path.unwrap_or(search.path_for_new_file);
        let original = if exists { config::read_config_file(&path)? } else { config::TEMPLATE.to_owned() };
        CliConfig::parse(&original, &path, cx.env)?;
        if is_key_set(&original, "registry.type") {
            let message = format!("{} already configures a registry", path.display());
            let next = "verify it with `morpheus config check`";
            return Err(CliError::new(Reason::NameTaken, message).with_next(next));
        }

        let original = with_operator_key(&original, &original, &path, cx)?;
        let configured_token = if exists { load_api_token(&path, cx.env)? } else { None };
        let env_token = ["HCLOUD_TOKEN", "HETZNER_API_TOKEN"].iter().find_map(|name| cx.env.get(name));
        let token = match configured_token.or(env_token.map(Secret::from)) {
            Some(token) => token,
            None => prompt_for_value(
                "secrets.hetzner_api_token",
                TOKEN_PROMPT,
                "in the environment variable HCLOUD_TOKEN",
            )?,
        };

        let machine =
            if exists { load_machine_config(&path, cx.env)? } else { config::CloudMachineConfig::default() };
        let location = self.location.clone().unwrap_or(machine.location);

        let saved_password = config::registry::password(&original, cx.env);
        // Save the token and the password first, so that an interrupted run can resume with them.
        let save_draft = |password: &Secret| {
            let values =
                [("secrets.hetzner_api_token", token.expose()), ("registry.password", password.expose())];
            write_config(&path, &with_values(&original, &path, &values)?)
        };
        let share =
            provision_share(&token, &location, self.storage_box.as_deref(), saved_password, cx, save_draft)
                .await?;

        let ProvisionedShare { url, username, password, name } = share;
        let values = [
            ("machine.provider", "hetzner"),
            ("machine.hetzner.location", location.as_str()),
            ("secrets.hetzner_api_token", token.expose()),
            ("registry.type", "storagebox"),
            ("registry.url", &url),
            ("registry.username", &username),
            ("registry.password", password.expose()),
        ];
        write_config(&path, &with_values(&original, &path, &values)?)?;
        wait_for_share(cx).await?;

        let mut text =
            Text::from(format!("wrote {}; the registry is on the Storage Box {name}", path.display()));
        let next = "run `morpheus apply -f FILE` with your spec, or `morpheus plant cloud medium --name grove` if you have none";
        text.push(Text::field("next", next));
        let output = ConfigPathOutput { storage_box: Some(name), ..ConfigPathOutput::new(&path) };
        Ok(CliCommandResult::new(&output, text))
    }
}

fn is_key_set(text: &str, key: &str) -> bool {
    config::legacy::parse_config(text).is_ok_and(|root| config::display_value(&root, key).is_some())
}

/// Returns the configuration text with the given keys set and everything else unchanged.
fn with_values(text: &str, path: &Path, values: &[(&str, &str)]) -> Result<String, CliError> {
    values.iter().try_fold(text.to_owned(), |text, (key, value)| {
        let next = "move the file away and run this command again";
        edit::set(&text, key, value).ok_or_else(|| layout_error(path, key).with_next(next))
    })
}
