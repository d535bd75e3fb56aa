//! Measures registry updates through the WebDAV and file system backends on one directory, and counts lost updates. The
//! baseline is a naive WebDAV client that relies only on `If-Match`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use forest_core::registry::{
    Clock as _, Document as _, Door, FsDoor, Limits, Owner, Registry, SystemClock, UpdateOptions, bury,
    update,
};
use forest_tests::apache::{Apache, Setup};
use forest_tests::crowd::{CROWD, enter};
use morpheus::testing::webdav::{Answer, Client, Http, Request};
use url::Url;

use crate::row;

const WRITERS: usize = 8;
const UPDATES: usize = 40;
const ALL: usize = WRITERS * UPDATES;
/// The number of nodes that register concurrently.
const CROWDED: usize = 100;

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== registry over WebDAV (Apache), {WRITERS} writers x {UPDATES}");
    let naive = naive()?;
    println!(
        "  {:<56} preserved {:>3} of {ALL} in {:6.2} s",
        "naive: GET, PUT with If-Match, retry on 412",
        naive.0,
        naive.1.as_secs_f64()
    );
    for (what, files) in [("WebDAV writers only", false), ("WebDAV and file system writers", true)]
    {
        let (kept, all, took) = leased(files)?;
        println!("  {what:<56} preserved {kept:>3} of {all} in {:6.2} s", took.as_secs_f64());
        anyhow::ensure!(kept == all, "updates were lost");
    }
    Ok(())
}

/// Measures concurrent registration, with one commit per node and with group commit.
pub(crate) fn crowd() -> anyhow::Result<()> {
    println!("== {CROWDED} nodes register concurrently over WebDAV (Apache)");
    for (what, together) in [("one commit per node", false), ("group commit (used by agents)", true)] {
        let apache = Apache::start(Setup::default());
        let client = Arc::new(apache.client());
        let took =
            enter(|| apache.door_over("registry.json", Arc::clone(&client)), "node", CROWDED, together);
        let registry = Registry::parse(&std::fs::read(apache.root().join("registry.json"))?)?;
        let entered = registry.entries(&CROWD.parse()?).len();
        anyhow::ensure!(entered == CROWDED, "{entered} of {CROWDED} nodes are in the registry");
        row(what, &mut [took]);
    }
    Ok(())
}

/// Runs the full update algorithm. Returns the number of updates that were preserved, the number attempted, and the
/// duration.
fn leased(files: bool) -> anyhow::Result<(usize, usize, Duration)> {
    let apache = Apache::start(Setup::default());
    let client = Arc::new(apache.client());
    let begun = Instant::now();
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let (apache, client) = (&apache, Arc::clone(&client));
            scope.spawn(move || write(&apache.door_over("registry.json", client), &format!("dav{writer}")));
            if files {
                let open = || FsDoor::open(&apache.root(), None).expect("failed to open the registry directory");
                scope.spawn(move || write(&open(), &format!("file{writer}")));
            }
        }
    });
    let took = begun.elapsed();
    let registry = Registry::parse(&std::fs::read(apache.root().join("registry.json"))?)?;
    let removed = registry.forest(&"grove".parse()?).and_then(|record| record["removed"].as_object());
    let kept = removed.context("the registry contains none of the updates")?.len();
    Ok((kept, if files { 2 * ALL } else { ALL }, took))
}

fn write(door: &dyn Door, name: &str) {
    let limits = Limits { give_up: Duration::from_secs(600), ..Limits::default() };
    let options = UpdateOptions { create_missing: true, ..UpdateOptions::default() };
    let owner = Owner::current(name);
    for n in 0..UPDATES {
        let node = format!("{name}-{n}").parse().expect("invalid ID");
        update(door, &SystemClock, &owner, &limits, &options, |registry: &Registry| {
            let forest = "grove".parse().expect("invalid ID");
            Ok::<_, std::convert::Infallible>(bury(registry, &forest, &node, SystemClock.now()))
        })
        .expect("failed to update the registry");
    }
}

/// Lets all writers increment one counter. Returns its final value and the duration.
fn naive() -> anyhow::Result<(usize, Duration)> {
    let apache = Apache::start(Setup::default());
    let client = apache.client();
    let url = Url::parse(&apache.url("count.json"))?;
    send(&client, "PUT", &url, Vec::new(), b"0".to_vec())?;
    let begun = Instant::now();
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|_| scope.spawn(|| (0..UPDATES).try_for_each(|_| increment(&client, &url))))
            .collect();
        writers.into_iter().try_for_each(|writer| writer.join().expect("a writer thread panicked"))
    })?;
    let took = begun.elapsed();
    Ok((std::fs::read_to_string(apache.root().join("count.json"))?.parse()?, took))
}

/// Increments the counter with `If-Match` and retries on 412. A weak ETag never matches, so it waits for a strong one.
fn increment(client: &Client, url: &Url) -> anyhow::Result<()> {
    loop {
        let found = send(client, "GET", url, Vec::new(), Vec::new())?;
        let count: usize = std::str::from_utf8(&found.body)?.parse()?;
        let etag = found.etag.context("the GET response has no ETag")?;
        if etag.starts_with("W/") {
            SystemClock.sleep(Duration::from_millis(50));
            continue;
        }
        let body = (count + 1).to_string().into_bytes();
        match send(client, "PUT", url, vec![("If-Match", etag)], body)?.status {
            412 => {}
            200..300 => return Ok(()),
            status => anyhow::bail!("PUT failed with HTTP status {status}"),
        }
    }
}

fn send(
    client: &Client,
    method: &'static str,
    url: &Url,
    headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
) -> anyhow::Result<Answer> {
    Ok(client.send(Request { method, url: url.clone(), headers, body })?)
}
