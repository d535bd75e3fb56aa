//! The ssh keys of cloud servers: what a provider does with them, and how `authorized_keys` is edited.

use async_trait::async_trait;
use forest_basics::id::NodeId;
use forest_core::spec::AuthorizedKey;

use crate::error::CliError;
use crate::record::ForestRecord;

/// The places that hold the keys of `hetzner.ssh_keys`. Writing to them takes the API token or a login, and involves no
/// agent.
#[async_trait(?Send)]
pub(crate) trait SshKeyStore {
    /// Returns this machine's key, if it has one.
    fn own_key(&self) -> Result<Option<AuthorizedKey>, CliError>;

    /// Returns the keys of the provider's project.
    async fn project_keys(&self) -> Result<Vec<AuthorizedKey>, CliError>;

    /// Adds to the project those of `keys` that it lacks.
    async fn upload_keys(&self, keys: &[AuthorizedKey]) -> Result<(), CliError>;

    /// Deletes `keys` from the project. Returns the names of those that stay, because others may need them.
    async fn delete_keys(
        &self,
        record: &ForestRecord,
        keys: &[AuthorizedKey],
    ) -> Result<Vec<String>, CliError>;

    /// Reads root's `authorized_keys` on `node`.
    async fn read_file(&self, record: &ForestRecord, node: &NodeId) -> Result<AuthorizedKeysFile, CliError>;

    /// Atomically replaces that file.
    async fn write_file(
        &self,
        record: &ForestRecord,
        node: &NodeId,
        file: &AuthorizedKeysFile,
    ) -> Result<(), CliError>;
}

/// The text of an `authorized_keys` file, which others may edit too.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AuthorizedKeysFile(pub(crate) String);

impl AuthorizedKeysFile {
    /// Returns whether a line has `key`, with any options and comment.
    pub(crate) fn has(&self, key: &AuthorizedKey) -> bool {
        self.0.lines().any(|line| is_line_of(key, line))
    }

    /// Returns the file with the `added` keys and without the `removed` ones. All other lines stay.
    pub(crate) fn edited(&self, added: &[AuthorizedKey], removed: &[AuthorizedKey]) -> Self {
        let mut edited = Self::default();
        for line in self.0.lines() {
            if !removed.iter().any(|key| is_line_of(key, line)) {
                edited.0.extend([line, "\n"]);
            }
        }

        for key in added {
            if !edited.has(key) {
                edited.0.push_str(&format!("{key}\n"));
            }
        }
        edited
    }
}

fn is_line_of(key: &AuthorizedKey, line: &str) -> bool {
    if line.trim_start().starts_with('#') {
        return false;
    }

    // Options may precede the line's key, and its comment may quote another one.
    let words: Vec<&str> = line.split_whitespace().collect();
    let first = words.windows(2).find_map(|pair| pair.join(" ").parse::<AuthorizedKey>().ok());
    key.is_in(first.as_slice())
}

#[cfg(test)]
mod tests {
    use forest_core::testing::ssh_key_of;

    use super::*;

    #[test]
    fn edit_of_the_ssh_keys_keeps_foreign_lines_and_can_be_repeated() {
        let [kept, new, old, foreign] = ["kept", "new", "old", "foreign"].map(ssh_key_of);
        let others = format!("# {new}\n\nno-pty {kept}\n{foreign} replaces {old}");
        let file = AuthorizedKeysFile(format!("{old}\r\ncommand=\"echo a b\" {old} again\n{others}"));
        let added = [kept, new.clone()];
        let removed = [old];

        let edited = file.edited(&added, &removed);

        assert_eq!(edited.0, format!("{others}\n{new}\n"));
        assert_eq!(edited.edited(&added, &removed), edited);
    }
}
