//! Measures the commands of an operator whose link has a round trip of 100 ms and carries 10 Mbit/s, on three NimsForest
//! nodes in the simulated cloud. It needs root, Apache, sshd, vde-switch and vde-wirefilter.

mod device;

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_tests::apache::{PASSWORD, USER};
use forest_tests::cloud::CloudServerSimulationMode;
use forest_tests::command::RunningCommand;
use forest_tests::nats;
use forest_tests::nimsforest::shop;
use forest_tests::wait::{round_count, sleep_poll_interval, wait_until};

use self::device::{CommandCost, Phone};
use crate::build::{BenchmarkedBinaries, builds_to_compare};
use crate::median;

const RUNS: u64 = 3;
const DEFAULT_STREAMS: usize = 3;

/// The commands that can be repeated, by name. `{run}` stands for the number of the run.
const REPEATED_COMMANDS: [(&str, &str); 18] = [
    ("status", "status grove"),
    ("list", "list"),
    ("doctor", "doctor grove"),
    ("events", "events grove"),
    ("export", "export grove"),
    ("ssh", "ssh grove grove-node-1 -- true"),
    ("apply", "apply -f spec.yaml"),
    ("deploy", "apply -f spec.yaml"),
    ("user-add", "user add grove user{run}"),
    ("user-list", "user list grove"),
    ("user-remove", "user remove grove user{run}"),
    ("stream-list", "stream list grove"),
    ("stream-verify", "stream verify grove"),
    ("backup-create", "backup create grove"),
    ("backup-list", "backup list grove"),
    ("backup-verify", "backup verify grove --engine-binary {server} --agent-binary {agent}"),
    ("promote", "node promote grove {standby}"),
    ("restart", "node restart grove"),
];

/// The commands that run once, at the end.
const FINAL_COMMANDS: [(&str, &str); 3] = [
    ("grow", "grow grove --nodes 1"),
    ("shrink", "shrink grove grove-node-4 --accept-address-change"),
    ("teardown", "teardown grove"),
];

/// Measures each command, or those that `FOREST_STEP` lists, alternately with `ssh HOST true`.
pub(crate) fn run_commands() -> anyhow::Result<()> {
    let run_count = round_count(RUNS, RUNS).max(1);
    let streams = std::env::var("FOREST_BENCH_STREAMS").map_or(Ok(DEFAULT_STREAMS), |count| count.parse());
    let streams = streams.context("FOREST_BENCH_STREAMS is not a number")?;
    println!("== commands from a phone, with {streams} streams ({run_count} alternating pairs)");
    if !device::has_prerequisites() {
        return Ok(());
    }

    let selected = std::env::var("FOREST_STEP").ok();
    let is_selected = |name| selected.as_ref().is_none_or(|names| names.split(',').any(|step| step == name));
    for build in builds_to_compare() {
        let mut phone = plant_shop(&build, streams)?;
        println!(
            "  {:<14} {:>8} {:>8} {:>6} {:>6} {:>4} {:>7}",
            build.name, "time", "ssh true", "ratio", "share", "API", "logins"
        );

        let repeated = REPEATED_COMMANDS.map(|command| (command, run_count));
        for ((name, line), run_count) in
            repeated.into_iter().chain(FINAL_COMMANDS.map(|command| (command, 1)))
        {
            if is_selected(name) {
                compare_with_login(&mut phone, name, line, run_count)?;
            }
        }
    }
    Ok(())
}

/// Plants a forest with an application and `streams` replicated streams, and only then slows the link down.
fn plant_shop(build: &BenchmarkedBinaries, streams: usize) -> anyhow::Result<Phone> {
    let mut phone = Phone::new(build, CloudServerSimulationMode::Machine)?;
    phone.run(&phone.plant_line())?;

    shop::write_files(&phone.cli.path("shop"));
    let declarations: Vec<_> =
        (0..streams).map(|n| format!("S{n}: {{ subjects: [s{n}], num_replicas: 3 }}")).collect();
    let spec = format!(
        "name: grove\nports: {{ webhooks: {{ port: 8081, from: [any] }} }}\n{}\nstreams: {{ {} }}\n",
        shop::ENGINE_KEYS,
        declarations.join(", ")
    );
    fs::write(phone.cli.path("spec.yaml"), spec)?;
    phone.run("apply -f spec.yaml --timeout 10m")?;

    phone.slow_down()?;
    Ok(phone)
}

fn compare_with_login(phone: &mut Phone, name: &str, line: &str, run_count: u64) -> anyhow::Result<()> {
    if name == "user-add" {
        // The first user also starts the ingress servers.
        phone.run("user add grove first")?;
    }

    let mut costs = Vec::new();
    let mut login_times = Vec::new();
    for run in 1..=run_count {
        let status = wait_until("the forest is healthy", || phone.run("status grove --json").ok()).1.json();
        let nodes = status["nodes"].as_array().context("`morpheus status` lists no nodes")?;
        let standby = nodes.iter().find(|node| node["health"]["role"] == "standby");
        let standby = standby.and_then(|node| node["node_id"].as_str()).context("no node is a standby")?;
        if name == "deploy" {
            fs::write(phone.cli.path("shop/body.lua"), format!("-- run {run}\n{}", shop::SCRIPT))?;
        }

        let line = line
            .replace("{run}", &run.to_string())
            .replace("{standby}", standby)
            .replace("{server}", &nats::server().to_string_lossy())
            .replace("{agent}", &phone.agent.to_string_lossy());
        login_times.push(phone.time_login()?);
        costs.push(phone.run(&line)?.0);
    }

    let elapsed = median(costs.iter().map(|cost| cost.elapsed));
    let login_time = median(login_times.into_iter());
    let count = |field: fn(&CommandCost) -> usize| median(costs.iter().map(field));
    println!(
        "  {name:<14} {:6.2} s {:6.2} s {:6.1} {:6} {:4} {:7}",
        elapsed.as_secs_f64(),
        login_time.as_secs_f64(),
        elapsed.div_duration_f64(login_time),
        count(|cost| cost.share_requests),
        count(|cost| cost.api_requests),
        count(|cost| cost.logins),
    );
    Ok(())
}

/// Measures the time until a plant orders its first server, alternately with an upload of its programs by curl.
pub(crate) fn run_plant() -> anyhow::Result<()> {
    let run_count = round_count(RUNS, RUNS).max(1);
    println!("== the first order of a plant from a phone ({run_count} alternating pairs)");
    if !device::has_prerequisites() {
        return Ok(());
    }

    for build in builds_to_compare() {
        let mut order_times = Vec::new();
        let mut upload_times = Vec::new();
        for _ in 0..run_count {
            let mut phone = Phone::new(&build, CloudServerSimulationMode::NeverBoots)?;
            phone.slow_down()?;
            upload_times.push(time_plain_upload(&phone)?);
            order_times.push(time_first_order(&phone)?);
        }

        let order_time = median(order_times.into_iter());
        let upload_time = median(upload_times.into_iter());
        println!(
            "  {:<6} first order {:6.2} s  plain upload {:6.2} s  ratio {:.2} (goal: at most 0.3)",
            build.name,
            order_time.as_secs_f64(),
            upload_time.as_secs_f64(),
            order_time.div_duration_f64(upload_time)
        );
    }
    Ok(())
}

fn time_plain_upload(phone: &Phone) -> anyhow::Result<Duration> {
    let storage = &phone.cloud.storage;
    let mut curl = phone.cli.command_with_binary("curl".as_ref(), &["--fail", "--silent", "--show-error"]);
    curl.arg("--user").arg(format!("{USER}:{PASSWORD}")).arg("--cacert").arg(storage.certificate_path());
    for program in phone.uploaded_programs() {
        curl.arg("--upload-file").arg(program).arg(storage.url(""));
    }

    let started_at = Instant::now();
    let output = curl.output().context("failed to run curl")?;
    ensure!(output.status.success(), "the upload failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(started_at.elapsed())
}

fn time_first_order(phone: &Phone) -> anyhow::Result<Duration> {
    let has_ordered = || {
        let project = phone.cloud.api.project();
        project.request_log.iter().any(|request| request.method == "POST" && request.path == "/servers")
    };

    let started_at = Instant::now();
    let mut plant = RunningCommand::new(&mut phone.command(&phone.plant_line()));
    while !has_ordered() {
        if plant.try_wait().is_some() {
            anyhow::bail!("the plant ordered no server: {:?}", plant.wait_with_output());
        }
        sleep_poll_interval();
    }
    Ok(started_at.elapsed())
}
