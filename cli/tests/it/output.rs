//! Failures to write to standard output.

use std::fs::File;

use crate::kit::Home;

#[test]
fn stdout_write_error_is_a_failure_but_a_closed_pipe_is_not() {
    let home = Home::new();
    for arguments in
        [&["list"][..], &["list", "--json"], &["--help"], &["--version"], &["completions", "bash"]]
    {
        let full = File::options().write(true).open("/dev/full").expect("failed to open /dev/full");
        let said = home.command(arguments).stdout(full).output().expect("failed to run morpheus");
        let err = String::from_utf8_lossy(&said.stderr);
        assert_eq!(said.status.code(), Some(1), "{arguments:?}: {err}");
        assert!(err.contains("standard output: No space left on device"), "{arguments:?}: {err}");

        let (reader, writer) = std::io::pipe().expect("failed to create a pipe");
        drop(reader);
        let said = home.command(arguments).stdout(writer).output().expect("failed to run morpheus");
        assert_eq!((said.status.code(), &said.stderr[..]), (Some(0), &b""[..]), "{arguments:?}");
    }
}
