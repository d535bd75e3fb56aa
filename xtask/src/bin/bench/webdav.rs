//! Measures registry updates through the WebDAV and file system backends on one directory, and counts lost updates. The
//! baseline is a naive WebDAV client that relies only on `If-Match`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use forest_core::registry::{
    Clock as _, DocumentUpdateOptions, FsRegistryBackend, ProcessIdentity, Registry, RegistryBackend,
    RegistryTimeouts, SharedDocument as _, SystemClock, add_tombstone, update,
};
use forest_tests::apache::{ApacheOptions, ApacheServer};
use forest_tests::concurrent_register::{CONCURRENT_FOREST_ID, register_concurrently};
use morpheus::testing::webdav::{HttpRequest, HttpResponse, HttpTransport, WebDavClient};
use url::Url;

use crate::print_latency_row;

const WRITERS: usize = 8;
const UPDATES: usize = 40;
const TOTAL_UPDATES: usize = WRITERS * UPDATES;
/// The number of nodes that register concurrently.
const CONCURRENT_NODES: usize = 100;

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== registry over WebDAV (Apache), {WRITERS} writers x {UPDATES}");
    let naive = run_naive_updates()?;
    println!(
        "  {:<56} preserved {:>3} of {TOTAL_UPDATES} in {:6.2} s",
        "naive: GET, PUT with If-Match, retry on 412",
        naive.0,
        naive.1.as_secs_f64()
    );
    for (label, with_fs_writers) in [("WebDAV writers only", false), ("WebDAV and file system writers", true)]
    {
        let (preserved_count, total, elapsed) = run_leased_updates(with_fs_writers)?;
        println!(
            "  {label:<56} preserved {preserved_count:>3} of {total} in {:6.2} s",
            elapsed.as_secs_f64()
        );
        anyhow::ensure!(preserved_count == total, "updates were lost");
    }
    Ok(())
}

/// Measures concurrent registration, with one commit per node and with group commit.
pub(crate) fn bench_concurrent_register() -> anyhow::Result<()> {
    println!("== {CONCURRENT_NODES} nodes register concurrently over WebDAV (Apache)");
    for (label, group_commit) in [("one commit per node", false), ("group commit (used by agents)", true)] {
        let apache = ApacheServer::start(ApacheOptions::default());
        let client = Arc::new(apache.client());
        let elapsed = register_concurrently(
            || apache.backend_with_transport("registry.json", Arc::clone(&client)),
            "node",
            CONCURRENT_NODES,
            group_commit,
        );
        let registry = Registry::parse(&std::fs::read(apache.root().join("registry.json"))?)?;
        let registered_count = registry.entries(&CONCURRENT_FOREST_ID.parse()?).len();
        anyhow::ensure!(
            registered_count == CONCURRENT_NODES,
            "{registered_count} of {CONCURRENT_NODES} nodes are in the registry"
        );
        print_latency_row(label, &mut [elapsed]);
    }
    Ok(())
}

/// Runs concurrent registry updates under the write lease. Returns the number of updates that were preserved, the
/// number attempted, and the duration.
fn run_leased_updates(with_fs_writers: bool) -> anyhow::Result<(usize, usize, Duration)> {
    let apache = ApacheServer::start(ApacheOptions::default());
    let client = Arc::new(apache.client());
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let apache = &apache;
            let client = Arc::clone(&client);
            scope.spawn(move || {
                write_updates(
                    &apache.backend_with_transport("registry.json", client),
                    &format!("dav{writer}"),
                );
            });
            if with_fs_writers {
                let open = || {
                    FsRegistryBackend::open(&apache.root(), None)
                        .expect("failed to open the registry directory")
                };
                scope.spawn(move || write_updates(&open(), &format!("file{writer}")));
            }
        }
    });
    let elapsed = started_at.elapsed();
    let registry = Registry::parse(&std::fs::read(apache.root().join("registry.json"))?)?;
    let removed = registry.forest(&"grove".parse()?).and_then(|record| record["removed"].as_object());
    let preserved_count = removed.context("the registry contains none of the updates")?.len();
    Ok((preserved_count, if with_fs_writers { 2 * TOTAL_UPDATES } else { TOTAL_UPDATES }, elapsed))
}

fn write_updates(backend: &dyn RegistryBackend, name: &str) {
    let timeouts = RegistryTimeouts { overall: Duration::from_secs(600), ..RegistryTimeouts::default() };
    let options = DocumentUpdateOptions { create_missing: true, ..DocumentUpdateOptions::default() };
    let owner = ProcessIdentity::current(name);
    for n in 0..UPDATES {
        let node = format!("{name}-{n}").parse().expect("invalid ID");
        update(backend, &SystemClock, &owner, &timeouts, &options, |registry: &Registry| {
            let forest = "grove".parse().expect("invalid ID");
            Ok::<_, std::convert::Infallible>(add_tombstone(registry, &forest, &node, SystemClock.now()))
        })
        .expect("failed to update the registry");
    }
}

/// Lets all benchmark writers increment one counter file over WebDAV. Returns its final value and the duration.
fn run_naive_updates() -> anyhow::Result<(usize, Duration)> {
    let apache = ApacheServer::start(ApacheOptions::default());
    let client = apache.client();
    let url = Url::parse(&apache.url("count.json"))?;
    send(&client, "PUT", &url, Vec::new(), b"0".to_vec())?;
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|_| scope.spawn(|| (0..UPDATES).try_for_each(|_| increment(&client, &url))))
            .collect();
        writers.into_iter().try_for_each(|writer| writer.join().expect("a writer thread panicked"))
    })?;
    let elapsed = started_at.elapsed();
    Ok((std::fs::read_to_string(apache.root().join("count.json"))?.parse()?, elapsed))
}

/// Increments the counter file on the WebDAV server with `If-Match` and retries on 412. A weak ETag never matches, so
/// it waits for a strong one.
fn increment(client: &WebDavClient, url: &Url) -> anyhow::Result<()> {
    loop {
        let response = send(client, "GET", url, Vec::new(), Vec::new())?;
        let count: usize = std::str::from_utf8(&response.body)?.parse()?;
        let etag = response.etag.context("the GET response has no ETag")?;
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
    client: &WebDavClient,
    method: &'static str,
    url: &Url,
    headers: Vec<(&'static str, String)>,
    body: Vec<u8>,
) -> anyhow::Result<HttpResponse> {
    Ok(client.send(HttpRequest { method, url: url.clone(), headers, body })?)
}
