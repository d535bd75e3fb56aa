//! Runs a command as root through a login shell that morpheus knows nothing about, and finds its output again.
//!
//! sshd passes a command to the user's login shell. That may be tcsh or fish, which quote differently from a POSIX
//! shell, and its startup files may print anything. The command line therefore uses only syntax that all of them share,
//! and the command's output is enclosed in two marker lines.

use std::fmt::Write as _;

use crate::transport::shell_quote::quote;

const OUTPUT_START: &str = "\nmorpheus-output-start\n";
const OUTPUT_END: &str = "\nmorpheus-output-end\n";

/// Returns the command line with which any login shell runs `args` as root, through sudo for any other user.
pub(crate) fn root_command_line(args: &[&str]) -> String {
    let script = format!(
        "printf {}; \"$@\"; status=$?; printf {}; exit $status",
        quote(OUTPUT_START),
        quote(OUTPUT_END)
    );
    root_script_line(&script, args)
}

/// Like [`root_command_line`], but without the marker lines, for output that goes straight to the operator.
pub(crate) fn unmarked_root_command_line(args: &[&str]) -> String {
    root_script_line("exec \"$@\"", args)
}

fn root_script_line(script: &str, args: &[&str]) -> String {
    // sudo keeps the user's umask and directory, and may keep a PATH without the administration tools.
    let script =
        format!("PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/sbin; cd /; umask 022\n{script}");
    let args: Vec<String> =
        ["/bin/sh", "-c", &script, "sh"].iter().chain(args).map(|arg| quote(arg)).collect();
    portable_command_line(&format!(
        "set -- {}\n[ \"$(id -u)\" = 0 ] || set -- sudo -n -- \"$@\"\nexec \"$@\"",
        args.join(" ")
    ))
}

/// Returns the command line with which any login shell passes `script` to `/bin/sh`. Every character that some shell
/// interprets even within single quotes, such as a newline or `!` in tcsh, is written as an octal escape for printf.
pub(crate) fn portable_command_line(script: &str) -> String {
    let mut encoded = String::new();
    for byte in script.bytes() {
        if byte.is_ascii_alphanumeric() || b" /._-=:,".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            // Writing to a String cannot fail.
            let _ = write!(encoded, "\\{byte:03o}");
        }
    }
    format!("/bin/sh -c 'eval \"$(printf \"{encoded}\")\"'")
}

/// Returns what the command of [`root_command_line`] printed, without the output of the login shell. Returns `None` if
/// the command never started.
pub(crate) fn command_output(stdout: &str) -> Option<&str> {
    let (_, output) = stdout.split_once(OUTPUT_START)?;
    Some(output.rsplit_once(OUTPUT_END).map_or(output, |(output, _)| output))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn portable_command_line_preserves_every_character_in_each_installed_shell() {
        let text: String = ('\u{1}'..='\u{ff}').collect();
        let line = portable_command_line(&format!("printf %s {}", quote(&text)));
        let installed = ["/bin/bash", "/bin/tcsh", "/bin/zsh", "/usr/bin/fish"];
        let installed = installed.into_iter().filter(|shell| std::path::Path::new(shell).exists());
        for shell in installed.chain(["/bin/sh"]) {
            let output =
                Command::new(shell).args(["-c", &line]).env("HOME", "/nonexistent").output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout), text, "{shell}");
        }
    }

    #[test]
    fn command_output_excludes_what_the_login_shell_prints_before_and_after() {
        assert_eq!(command_output(&format!("welcome{OUTPUT_START}{{}}\n{OUTPUT_END}bye\n")), Some("{}\n"));
        assert_eq!(command_output(&format!("{OUTPUT_START}{OUTPUT_END}")), Some(""));
        assert_eq!(command_output("Please log in as the user admin.\n"), None);
    }
}
