//! Compatibility with different WebDAV servers. Each server either loses no update while both backends are in use, or
//! is refused before anything is written. The results form the table in `docs/registry.md`.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::panic::catch_unwind;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use forest_core::reason::Reason;
use forest_core::registry::{
    Document as _, Door, FsDoor, Limits, Owner, Queue, Registry, SystemClock, UpdateError,
};
use forest_tests::apache::PASSWORD;
use forest_tests::dav_servers::{Maker, Site};

use crate::bench::{mark, marked};
use crate::webdav_common::laptop::Laptop;

/// Number of writers per backend.
const WRITERS: usize = 8;
const UPDATES: usize = 20;
/// Maximum time to refuse a server. A refusal takes seconds, whereas an update would wait for two minutes.
const SOON: Duration = Duration::from_secs(30);

const MARK: &str = "<!-- servers: the table below is made by a test; FOREST_WRITE_DOCS=1 make test-full FILTER=webdav::servers writes it -->";

/// The compatibility result for one server.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Works {
        /// Whether the server enforces `If-Match` on PUT.
        heeds_conditions: bool,
        /// Whether a new version replaces the file instead of overwriting it in place.
        replaces: bool,
    },
    Refused(Reason),
}

/// Returns the entries in `dir` that a completed update should not leave behind. Directories include their contents.
fn leftovers(dir: &Path) -> Vec<String> {
    let known = ["registry.json", ".registry.last-good.json", ".registry.flock"];
    let entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
    let others = entries.filter(|entry| !known.iter().any(|known| entry.file_name() == *known));
    others
        .map(|entry| match fs::read_dir(entry.path()) {
            Ok(inside) => format!("{:?} with {:?}", entry.path(), inside.collect::<Vec<_>>()),
            Err(_) => format!("{:?}", entry.path()),
        })
        .collect()
}

/// Runs `morpheus check storage` and returns the status and reason of its write check.
fn checked(site: &Site) -> (String, Option<String>) {
    let (_, said) = Laptop::at(&site.url("registry.json")).says(PASSWORD, &["check", "storage"]);
    let items = said["checks"].as_array().unwrap_or_else(|| panic!("{said}"));
    let writing = items.iter().find(|item| item["name"] == "writing").unwrap_or_else(|| panic!("{said}"));
    let text = |key: &str| writing[key].as_str().map(str::to_owned);
    println!("  check: {}", text("detail").unwrap_or_default());
    (text("status").unwrap(), text("reason"))
}

fn look_into(maker: Maker, updates: usize) -> Verdict {
    let site = Site::start(maker);
    let door = site.door("registry.json");
    let begun = Instant::now();
    let (status, reason) = checked(&site);
    assert_eq!(leftovers(site.root()), [""; 0], "{maker:?}: `check storage` left files behind");
    let first = mark(&door, &SystemClock, &Owner::current("first"), &Limits::default(), "first");
    let verdict = match first {
        Ok(_) => {
            assert_eq!(status, "pass", "{maker:?}: {reason:?}");
            let inode = || fs::metadata(site.root().join("registry.json")).unwrap().ino();
            let before = inode();
            mark(&door, &SystemClock, &Owner::current("first"), &Limits::default(), "second").unwrap();
            Verdict::Works { heeds_conditions: door.heeds_conditions(), replaces: inode() != before }
        }
        Err(UpdateError::Door(err)) => {
            println!("  first write: {err}: {}", err.source);
            assert_eq!(reason.as_deref(), Some(err.reason().code()), "{maker:?}: `check storage` should report the same reason");
            assert!(begun.elapsed() < SOON, "{maker:?}: refused after {:?}", begun.elapsed());
            assert!(!site.root().join("registry.json").exists());
            Verdict::Refused(err.reason())
        }
        Err(err) => panic!("{maker:?}: {err}"),
    };
    if matches!(verdict, Verdict::Works { .. }) {
        contend(maker, &site, updates);
    }
    assert_eq!(leftovers(site.root()), [""; 0], "{maker:?}: the updates left files behind");
    verdict
}

/// Runs eight writers on each backend and asserts that no update is lost.
fn contend(maker: Maker, site: &Site, updates: usize) {
    let temp = tempfile::tempdir().unwrap();
    let queue = Arc::new(Queue::new(temp.path().join("queue.lock")));
    // Only a hang reaches these timeouts. Waiting writers retry more often than in production.
    let long = Duration::from_secs(300);
    let limits = Limits {
        give_up: long,
        queue_wait: long,
        retry_max: Duration::from_millis(100),
        ..Limits::default()
    };
    let write = |door: Box<dyn Door>, name: String| {
        let owner = Owner::current(&name);
        for update in 0..updates {
            mark(&*door, &SystemClock, &owner, &limits, &format!("{name}-{update}"))
                .unwrap_or_else(|err| panic!("{maker:?}, {name}: {}", forest_core::error::chain(&err)));
        }
    };
    let begun = Instant::now();
    thread::scope(|scope| {
        for n in 0..WRITERS {
            let (queue, write) = (&queue, &write);
            scope.spawn(move || write(Box::new(site.door("registry.json")), format!("dav{n}")));
            scope.spawn(move || {
                write(
                    Box::new(FsDoor::open(site.root(), Some(Arc::clone(queue))).unwrap()),
                    format!("file{n}"),
                );
            });
        }
    });
    println!("  {} updates in {:.1?}", 2 * WRITERS * updates, begun.elapsed());
    let registry = Registry::parse(&fs::read(site.root().join("registry.json")).unwrap()).unwrap();
    let names = (0..WRITERS)
        .flat_map(|n| (0..updates).flat_map(move |at| [format!("dav{n}-{at}"), format!("file{n}-{at}")]));
    let lost: Vec<String> = names.filter(|name| !marked(&registry, name)).collect();
    assert!(lost.is_empty(), "{maker:?} lost {lost:?}");
}

/// These servers require a trailing slash when MOVE is applied to a directory.
#[test]
#[ignore = "slow: make test-full"]
fn lighttpd_and_nginx_lose_no_update() {
    for (maker, heeds_conditions) in [(Maker::Lighttpd, true), (Maker::Nginx, false)] {
        assert_eq!(look_into(maker, 5), Verdict::Works { heeds_conditions, replaces: true });
    }
}

/// With its cache enabled, rclone shows a file that a node created only after five minutes.
#[test]
#[ignore = "slow: make test-full"]
fn registry_hidden_by_a_server_cache_is_not_overwritten() {
    let site = Site::start(Maker::RcloneWithCache);
    let door = site.door("registry.json");
    assert_eq!(door.list("").unwrap(), [""; 0]);
    let (owner, limits) = (Owner::current("test"), Limits::default());
    mark(&FsDoor::open(site.root(), None).unwrap(), &SystemClock, &owner, &limits, "node").unwrap();
    let refused = mark(&door, &SystemClock, &owner, &limits, "cli").unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::RegistryServerUnfit), "{refused}");
    let registry = Registry::parse(&fs::read(site.root().join("registry.json")).unwrap()).unwrap();
    assert!(marked(&registry, "node"));
    assert_eq!(leftovers(site.root()), [""; 0]);
}

#[test]
#[ignore = "slow: make test-full"]
fn server_table_in_the_docs_matches_observed_behaviour() {
    let mut failed = Vec::new();
    let mut table = String::from(
        "| server | eight writers per backend | a new version is | a concurrent change is detected by |\n| --- | --- | --- | --- |\n",
    );
    for maker in Maker::ALL {
        println!("{}", maker.name());
        // Continue after a failure, so that the other servers are still tested.
        let verdict = catch_unwind(|| look_into(maker, UPDATES));
        let Ok(verdict) = verdict else {
            failed.push(maker);
            continue;
        };
        let row = match verdict {
            Verdict::Works { heeds_conditions, replaces } => format!(
                "no update lost | {} | {}",
                if replaces { "replaced atomically" } else { "overwritten in place" },
                if heeds_conditions { "the server (`If-Match`)" } else { "a read just before the write" },
            ),
            Verdict::Refused(reason) => format!("refused: `{reason}` | | "),
        };
        table.push_str(&format!("| {} | {row} |\n", maker.name()));
    }
    assert!(failed.is_empty(), "servers that neither work nor are refused: {failed:?}; other results:\n{table}");
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/registry.md");
    let text = fs::read_to_string(&path).unwrap();
    let (before, rest) = text.split_once(MARK).expect("docs/registry.md should contain the table marker");
    let after = rest.trim_start().split_once("\n\n").map_or("", |(_, after)| after);
    let due = format!("{before}{MARK}\n\n{table}\n{after}");
    if std::env::var_os("FOREST_WRITE_DOCS").is_some() {
        fs::write(&path, &due).unwrap();
    }
    assert!(fs::read_to_string(&path).unwrap() == due, "docs/registry.md is out of date; expected:\n{table}");
}
