//! Failures to write to standard output.

use std::fs::File;

use crate::kit::Home;

#[test]
fn a_result_that_cannot_be_written_is_a_failure_and_one_that_nobody_reads_is_none() {
    let home = Home::new();
    for arguments in
        [&["list"][..], &["list", "--json"], &["--help"], &["--version"], &["completions", "bash"]]
    {
        let full = File::options().write(true).open("/dev/full").expect("/dev/full");
        let said = home.command(arguments).stdout(full).output().expect("morpheus runs");
        let err = String::from_utf8_lossy(&said.stderr);
        assert_eq!(said.status.code(), Some(1), "{arguments:?}: {err}");
        assert!(err.contains("standard output: No space left on device"), "{arguments:?}: {err}");

        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let said = home.command(arguments).stdout(writer).output().expect("morpheus runs");
        assert_eq!((said.status.code(), &said.stderr[..]), (Some(0), &b""[..]), "{arguments:?}");
    }
}
