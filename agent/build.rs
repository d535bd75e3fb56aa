//! Links the released binary with `layout.ld`, which places the code that the daemon runs in one piece.
//!
//! Linux maps 64 KiB around every page of code that is executed. In the compiler's order, that makes nearly the whole
//! binary resident, including commands that the daemon never runs. See docs/footprint.md.

use std::env::{VarError, var};

fn main() -> Result<(), VarError> {
    println!("cargo::rerun-if-changed=build.rs");
    // The script adds about ten seconds to a link, so only the targets of `make dist` use it.
    if var("CARGO_CFG_TARGET_ENV")? == "musl" && var("PROFILE")? == "release" {
        println!("cargo::rerun-if-changed=layout.ld");
        println!("cargo::rustc-link-arg-bins=-Wl,-T,{}/layout.ld", var("CARGO_MANIFEST_DIR")?);
    }
    Ok(())
}
