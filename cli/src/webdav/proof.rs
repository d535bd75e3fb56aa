//! Checks that a server has the WebDAV semantics that prevent lost updates. Not every server conforms. For example,
//! copyparty merges a directory that is moved onto another, and responds with 201 to both clients that compete for the
//! lease. The check runs before the first update, on two private directories. If it is interrupted, later lease holders
//! clean them up.

use std::sync::atomic::Ordering;

use forest_core::registry::{Door as _, DoorError, Kind, Op};

use super::answer::Refused;
use super::door::{GONE, WebDav};

/// Number of consecutive checks with a rejected step after which the failure is considered permanent. With the delays
/// between attempts, this takes several seconds.
const PATIENCE: u32 = 12;

/// Error message for a stale directory cache, which rclone has with its default options.
pub(super) const LATE: &str =
    "the WebDAV server serves stale directory listings (for rclone, serve with --dir-cache-time 0s)";

/// Runs the conformance check unless it has already passed.
pub(super) fn once(door: &WebDav) -> Result<(), DoorError> {
    if door.proven.load(Ordering::Relaxed) {
        return Ok(());
    }
    let nonce = rand::random::<u128>();
    let [first, second] = ["a", "b"].map(|end| format!("{GONE}{nonce:032x}.{end}"));
    let proof = excludes(door, &first, &second).and_then(|()| replaces(door, &format!("{second}/one")));
    for dir in [&first, &second] {
        door.clear(dir);
    }
    match proof {
        Ok(()) => {
            door.proven.store(true, Ordering::Relaxed);
            Ok(())
        }
        Err(err) => Err(judged(door, err)),
    }
}

/// Classifies a failed check. A reachable server that keeps rejecting a step for seconds is declared unsuitable.
fn judged(door: &WebDav, err: DoorError) -> DoorError {
    let refused = err.kind == Kind::Ambiguous && err.source.is::<Refused>();
    if !refused || door.list("").is_err() {
        door.refusals.store(0, Ordering::Relaxed);
        return err;
    }
    let kind =
        if door.refusals.fetch_add(1, Ordering::Relaxed) + 1 < PATIENCE { err.kind } else { Kind::Unfit };
    DoorError { kind, ..err }
}

/// Checks that a directory can be moved to an unused name but not onto an existing one.
fn excludes(door: &WebDav, first: &str, second: &str) -> Result<(), DoorError> {
    prepare(door, first, "one")?;
    door.move_dir(first, second, "one")?;
    prepare(door, first, "two")?;
    // The resulting listing decides, not the response.
    let _ = door.shift_dir(Op::MoveNew, first, second);
    door.lax.store(door.mkdir(second).is_ok(), Ordering::Relaxed);
    let left = door.list(second)?;
    if left == ["one"] {
        return Ok(());
    }
    Err(unfit(door,
        "the WebDAV server allows moving a directory onto an existing one, so two clients could hold the \
         lease at once"))
}

fn prepare(door: &WebDav, dir: &str, name: &str) -> Result<(), DoorError> {
    door.mkdir(dir)?;
    door.write_new(&format!("{dir}/{name}"), b"")
}

/// Checks that a read returns the contents that were last written to a file.
fn replaces(door: &WebDav, path: &str) -> Result<(), DoorError> {
    door.honours(path, b"1")?;
    let due: &[u8] = b"the second";
    door.put(Op::Stage, path, None, due)?;
    // Retry once because a read may be torn.
    for _ in 0..2 {
        if door.read(path)?.0 == due {
            return Ok(());
        }
    }
    Err(unfit(door, "the WebDAV server keeps serving a file's old contents after it is overwritten"))
}

pub(super) fn unfit(door: &WebDav, what: &'static str) -> DoorError {
    DoorError { op: Op::Prove, path: door.shown(""), kind: Kind::Unfit, source: what.into() }
}
