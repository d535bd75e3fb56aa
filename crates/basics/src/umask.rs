//! Sets the process's file creation mask.

use rustix::fs::Mode;
use rustix::process::umask;

/// Adds group and other write permission to the inherited umask, for this process and its children. Call it from `main`
/// before any other thread starts.
pub fn restrict() {
    let write_bits = Mode::WGRP | Mode::WOTH;
    let previous = umask(write_bits);
    umask(previous | write_bits);
}
