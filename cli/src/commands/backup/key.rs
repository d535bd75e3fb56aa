//! `morpheus backup key`: exports the operator key in the format of age, so that backups stay readable without morpheus.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use clap::Args;
use forest_basics::platform::fs::sync_file;
use schemars::JsonSchema;
use serde::Serialize;

use crate::error::CliError;
use crate::machines::context::CliCommandContext;
use crate::observe::backup::operator_identity;
use crate::ui::{CliCommandResult, CommandResult};

/// Arguments of `morpheus backup key`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus backup key --to backup.key")]
pub struct ExportBackupKeyArgs {
    /// The file to create; protect it like your operator key
    #[arg(long, value_name = "FILE")]
    pub to: PathBuf,
}

/// An exported key.
#[derive(Debug, Serialize, JsonSchema)]
pub(in crate::commands) struct BackupKeyOutput {
    /// The file with the private key.
    path: String,
    /// The public key, as manifests list it.
    recipient: String,
}

pub(super) fn run(args: &ExportBackupKeyArgs, cx: &CliCommandContext<'_>) -> CommandResult {
    let identity = operator_identity(cx)?;
    let recipient = identity.recipient().to_string();
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&args.to)?;
        writeln!(file, "# public key: {recipient}\n{}", identity.to_secret().expose())?;
        sync_file(&file)
    };
    write().map_err(|err| CliError::local_io("create", &args.to, &err))?;
    let path = args.to.display().to_string();
    let text = format!(
        "wrote the key to {path}; it also unseals the variables and the root CA key of each of your forests, so keep \
         it as secret as your operator key"
    );
    Ok(CliCommandResult::new(&BackupKeyOutput { path, recipient }, text))
}
