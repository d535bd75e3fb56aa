//! Creates the registry's directory on a new share.

use forest_core::registry::{Door as _, DoorError, Kind};
use url::Url;

use super::door::WebDav;

/// Creates the backend's directory and any missing parents. Existing directories are left unchanged.
///
/// # Errors
/// Returns a [`DoorError`] if the server rejects a request or a file occupies the path.
pub fn make(door: &WebDav) -> Result<(), DoorError> {
    make_at(door, door.place().dir())?;
    // A server may also respond with "already exists" for a file, so verify that this is a directory.
    door.list("").map(drop)
}

fn make_at(door: &WebDav, dir: &Url) -> Result<(), DoorError> {
    let made = door.mkcol(dir);
    match (made, above(dir)) {
        (Err(err), Some(above)) if err.kind == Kind::NotFound => {
            make_at(door, &above)?;
            or_there(door.mkcol(dir))
        }
        (made, _) => or_there(made),
    }
}

fn or_there(made: Result<(), DoorError>) -> Result<(), DoorError> {
    match made {
        Err(err) if err.kind == Kind::Exists => Ok(()),
        made => made,
    }
}

fn above(dir: &Url) -> Option<Url> {
    let above = dir.join("..").ok()?;
    (above != *dir).then_some(above)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parent_lookup_stops_at_the_root() {
        let url = |text: &str| Url::parse(text).unwrap();
        assert_eq!(above(&url("https://h/a/b/")), Some(url("https://h/a/")));
        assert_eq!(above(&url("https://h/a/")), Some(url("https://h/")));
        assert_eq!(above(&url("https://h/")), None);
    }
}
