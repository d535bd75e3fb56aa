//! Failures to write to standard output.

use std::fs::File;

use crate::kit::TempHome;

#[test]
fn stdout_write_error_is_a_failure_but_a_closed_pipe_is_not() {
    let home = TempHome::new();
    for arguments in
        [&["list"][..], &["list", "--json"], &["--help"], &["--version"], &["config", "completions", "bash"]]
    {
        let full = File::options().write(true).open("/dev/full").expect("failed to open /dev/full");
        let output = home.command(arguments).stdout(full).output().expect("failed to run morpheus");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{arguments:?}: {stderr}");
        assert!(stderr.contains("standard output: No space left on device"), "{arguments:?}: {stderr}");

        let (reader, writer) = std::io::pipe().expect("failed to create a pipe");
        drop(reader);
        let output = home.command(arguments).stdout(writer).output().expect("failed to run morpheus");
        assert_eq!((output.status.code(), &output.stderr[..]), (Some(0), &b""[..]), "{arguments:?}");
    }
}
