//! Reads the engines' environment variables from a private file and from the caller's environment.

use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use forest_basics::env_var::{self, EnvFileLine};
use forest_basics::secret::Secret;

use super::MAX_FILE_BYTES;
use crate::config::UploadGuard;
use crate::error::CliError;

/// Reads variables from a private env file and from the caller's environment. The environment overrides the file.
///
/// # Errors
/// Returns a [`CliError`] if a variable is invalid, unset or refused by `guard`, or if the file is invalid or accessible
/// to other users. The message never contains a value.
pub fn read_variables(
    names: &[String],
    file: Option<&Path>,
    guard: UploadGuard<'_>,
) -> Result<Vec<(String, Secret)>, CliError> {
    let mut variables: Vec<(String, Secret)> = Vec::new();
    let mut set = |name: &str, value: Secret| {
        variables.retain(|(existing, _)| existing != name);
        variables.push((name.to_owned(), value));
    };

    if let Some(path) = file {
        let text = read_private_file(path)?;
        let line_error = |(line, cause)| {
            let next =
                "write each variable on one line; export one that has several lines, and pass `--env NAME`";
            CliError::usage(format!("{}: line {line}: {cause}", path.display())).with_next(next)
        };
        for line in env_var::parse_env_file(text.expose()).map_err(line_error)? {
            if let Some(ambiguity) = line.ambiguity() {
                let EnvFileLine { number, name, .. } = line;
                let message = format!("{}: line {number}: the value of {name} {ambiguity}", path.display());
                let next = format!(
                    "write {name}='VALUE' with exactly the value in single quotes, and anything else on its own line; if \
                     the value contains a single quote, export it instead, and pass `--env {name}`"
                );
                return Err(CliError::usage(message).with_next(next));
            }
            guard.check_variable(line.name, line.value())?;
            set(line.name, line.value().into());
        }

        // With only carriage returns as line endings, a comment would hide all that follows it.
        if let Some(index) = text.expose().lines().position(|line| line.trim().contains('\r')) {
            let error = line_error((index + 1, "contains a carriage return, which does not end a line here"));
            return Err(error.with_next("save the file with Unix line endings"));
        }
    }

    for name in names {
        match env_var::name_error(name) {
            Some(cause) if env_var::is_valid_name(name) => {
                return Err(CliError::usage(format!("{name} {cause}")));
            }
            Some(_) => {
                let message = "pass only the name of a variable and export its value in the environment, because \
                     other users on this machine can read command-line arguments";
                return Err(CliError::usage(message));
            }
            None => {}
        }

        let value = guard.read_variable(name)?.ok_or_else(|| {
            let message = format!("environment variable {name} is not set");
            let next = format!("run `export {name}=…` first");
            CliError::usage(message).with_next(next)
        })?;
        set(name, value);
    }

    for (name, value) in &variables {
        if name.len() + "=".len() + value.expose().len() > env_var::MAX_VARIABLE_BYTES {
            let message =
                format!("{name} is too large, because Linux starts no program with a variable of 128 KiB");
            return Err(CliError::usage(message)
                .with_next("put that text into a file on the nodes, and pass its path"));
        }
    }
    Ok(variables)
}

fn read_private_file(path: &Path) -> Result<Secret, CliError> {
    let read_error = |err: std::io::Error| CliError::local_io("read", path, &err);
    let file = File::open(path).map_err(read_error)?;
    let mode = file.metadata().map_err(read_error)?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        let path = path.display();
        let message = format!("{path} is accessible to other users (mode {mode:04o})");
        let next = format!("run `chmod 600 {path}`");
        return Err(CliError::usage(message).with_next(next));
    }
    Secret::read(file, MAX_FILE_BYTES).map_err(read_error)
}

#[cfg(test)]
mod tests {
    use forest_basics::reason::Reason;

    use super::*;
    use crate::host::environment::EnvironmentVariables;

    #[test]
    fn env_variables_for_the_server_are_read_from_the_cli_environment_and_errors_hide_values() {
        let env = EnvironmentVariables::from([("KEY", "s3cret"), ("EMPTY", "")]);
        let guard = UploadGuard::new(None, &env);
        let read = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            read_variables(&names, None, guard)
        };
        assert_eq!(read(&["KEY", "KEY"]).unwrap(), [("KEY".to_owned(), "s3cret".into())]);
        for invalid in ["EMPTY", "OTHER", "KEY=s3cret", "HOME"] {
            let err = read(&[invalid]).unwrap_err();
            assert!(err.reason == Reason::Usage && !err.to_string().contains("s3cret"), "{err}");
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("env");
        std::fs::write(&path, "KEY=other\ns3cret").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        assert!(
            read_variables(&[], Some(&path), guard).unwrap_err().next_step().unwrap().contains("chmod 600")
        );
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert!(
            read_variables(&[], Some(&path), guard)
                .unwrap_err()
                .message
                .ends_with("line 2: is not NAME=value")
        );
    }

    fn read_file(text: &str) -> Result<Vec<(String, Secret)>, CliError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        read_variables(&[], Some(file.path()), UploadGuard::new(None, &EnvironmentVariables::default()))
    }

    #[test]
    fn env_file_with_incidental_text_is_refused_and_names_the_variable() {
        for value in [
            "s3cret # from the shop",
            "s3cret\t#old",
            " # s3cret",
            "\"s3cret\" # from the shop",
            "\"s3cret\" # from the \"shop\"",
            "'s3cret",
            " s3cret",
            "“s3cret”",
            "s3cret\u{200b}",
            "s3cret\rOTHER=1",
            "https://${HOST}/s3cret",
            "\"$HOST/s3cret\"",
            "$(cat s3cret.txt)",
            "\"`cat s3cret.txt`\"",
            "$2b$04$s3cret",
            "~/s3cret",
            "s3cret B=2",
            "s3cret; B=2",
            "\"s3cret\\n\"",
            "s3cret \\",
        ] {
            let error = read_file(&format!("A=1\nSHOP_SECRET={value}\n")).unwrap_err().to_string();
            assert!(
                error.contains("line 2: the value of SHOP_SECRET") && !error.contains("s3cret"),
                "{error}"
            );
        }
    }

    #[test]
    fn env_file_from_windows_is_read_and_nothing_in_it_is_expanded() {
        for (written, value) in
            [("a#b", "a#b"), ("#a", "#a"), ("' a # b'", " a # b"), ("'$A\\n'", "$A\\n"), ("a&b~$", "a&b~$")]
        {
            let variables = read_file(&format!("\u{feff}KEY={written}\r\n")).unwrap();
            assert_eq!(variables, [("KEY".to_owned(), value.into())]);
        }
    }

    #[test]
    fn comment_does_not_hide_the_variables_after_a_carriage_return() {
        assert!(read_file("# shop\rKEY=1\r").unwrap_err().message.contains("carriage return"));
    }

    #[test]
    fn variable_that_linux_cannot_pass_on_is_refused() {
        let read = |bytes: usize| read_file(&format!("KEY={}", "x".repeat(bytes - "KEY=".len())));

        assert!(read(env_var::MAX_VARIABLE_BYTES).is_ok());
        assert!(read(env_var::MAX_VARIABLE_BYTES + 1).unwrap_err().message.contains("128 KiB"));
    }

    #[test]
    fn env_file_beyond_the_limit_is_not_cut_short() {
        let error = read_file(&format!("KEY={}", "x".repeat(MAX_FILE_BYTES))).unwrap_err();
        assert!(error.message.contains("exceeds the limit"), "{error}");
    }
}
