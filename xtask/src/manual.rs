//! Generates docs/commands.md and the man pages from the command lines of both programs.

#[cfg(feature = "manual")]
use anyhow::Context as _;

const COMMAND_REFERENCE: &str = "docs/commands.md";

/// Overwrites docs/commands.md with the generated command reference.
#[cfg(feature = "manual")]
pub(crate) fn write_command_reference() -> anyhow::Result<()> {
    let path = crate::workspace::root().join(COMMAND_REFERENCE);
    std::fs::write(&path, command_reference()).with_context(|| format!("cannot write {}", path.display()))
}

/// Writes one man page per command into `directory`, which is created if necessary.
#[cfg(feature = "manual")]
pub(crate) fn write_man_pages(directory: &std::path::Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    for command in commands() {
        clap_mangen::generate_to(command, directory)
            .with_context(|| format!("cannot write man pages to {}", directory.display()))?;
    }
    Ok(())
}

fn commands() -> [clap::Command; 2] {
    [morpheus::testing::command_line(), forest_agent::testing::command_line()]
}

/// Renders the help of all morpheus and forest-agent commands as one Markdown document.
fn command_reference() -> String {
    let options = clap_markdown::MarkdownOptions::new().show_footer(false).show_table_of_contents(false);
    let parts = commands().map(|command| clap_markdown::help_markdown_command_custom(&command, &options));
    format!("{}\n", parts.concat().trim_end())
}

#[cfg(test)]
mod tests {
    use super::{COMMAND_REFERENCE, command_reference};

    #[test]
    fn committed_command_reference_matches_the_one_generated_from_the_cli_definitions() {
        let committed = std::fs::read_to_string(crate::workspace::root().join(COMMAND_REFERENCE)).unwrap();
        assert!(committed == command_reference(), "{COMMAND_REFERENCE} is out of date; run `make manual`");
    }
}
