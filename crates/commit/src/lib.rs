//! Tells a binary from which git commit it is built. It runs git at compile time and changes nothing.
//!
//! This is a macro and not a build script, because a build script that runs again recompiles its whole package and
//! every dependent. Cargo tracks the files that a macro includes for each crate, so a new commit recompiles only the
//! `main.rs` that calls the macro. Do not call it from a library.

use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::{Literal, TokenStream};

/// Expands to the abbreviated hash and the date of the checked-out commit, as `(Option<&str>, Option<&str>)`, such as
/// `(Some("1f3c9ab2d4"), Some("2026-12-20"))`. Uncommitted changes are not reflected.
///
/// If `FOREST_COMMIT` is set at compile time, the values are that variable and `FOREST_DATE`. Otherwise both are `None`
/// without git, or if the calling package is not part of a git checkout.
#[proc_macro]
pub fn hash_and_date(_: TokenStream) -> TokenStream {
    let from_git = expand_from_git().unwrap_or_else(|| "(None, None)".to_owned());
    let expression = format!(
        r#"match option_env!("FOREST_COMMIT") {{
            Some(hash) => (Some(hash), option_env!("FOREST_DATE")),
            None => {{ {from_git} }}
        }}"#
    );
    expression.parse().expect("the expression contains only escaped literals")
}

/// Returns the body of a block that evaluates to the commit, and depends on the files that determine it.
fn expand_from_git() -> Option<String> {
    let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR")?);
    // A source archive may have been unpacked inside an unrelated repository.
    run_git(&package, &["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let commit = run_git(&package, &["log", "-1", "--no-show-signature", "--abbrev=10", "--format=%h %cs"])?;
    let (hash, date) = commit.split_once(' ')?;
    let mut body = String::new();
    for path in files_that_change_with_head(&package) {
        // An unnamed constant does not end up in the binary.
        body += &format!("const _: &[u8] = include_bytes!({});", Literal::string(path.to_str()?));
    }
    Some(format!("{body} (Some({}), Some({}))", Literal::string(hash), Literal::string(date)))
}

/// Returns existing files of which at least one is written or removed when another commit is checked out.
///
/// See <https://git-scm.com/docs/gitrepository-layout>.
fn files_that_change_with_head(package: &Path) -> Vec<PathBuf> {
    let locate = |name: &str| {
        let path = package.join(run_git(package, &["rev-parse", "--git-path", name])?);
        path.is_file().then_some(path)
    };
    let branch = run_git(package, &["rev-parse", "--symbolic-full-name", "HEAD"]);
    // A packed branch has no file, and a repository with reftables has no reflog file either. The index is the last
    // choice, because it also changes between commits.
    let tip = branch.as_deref().into_iter().chain(["logs/HEAD", "index"]).find_map(locate);
    locate("HEAD").into_iter().chain(tip).collect()
}

/// Returns the output of a git command in `directory`, or `None` if it fails.
fn run_git(directory: &Path, args: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    // Git sets these for hooks, with paths that are valid only at the top of the checkout.
    command.env_remove("GIT_DIR").env_remove("GIT_INDEX_FILE").env_remove("GIT_WORK_TREE");
    let output = command.current_dir(directory).args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}
