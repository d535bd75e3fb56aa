//! Boots a VM to a healthy node and checks the resulting system state.

use std::time::Instant;

use crate::machines::GuestVm;
use crate::machines::storage_box::PASSWORD_FRAGMENT;
use anyhow::{Context, ensure};
use serde_json::Value;

use crate::fixture::{FOREST, VmNetworkAndBinariesFixture, print_observation};

pub(super) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    let started_at = Instant::now();
    guests.push(fixture.boot_guest(1, &fixture.user_data(1))?);
    let guest = &mut guests[0];
    let health = guest.wait_until_healthy()?;
    print_observation(
        "/health from outside the VM",
        format!("{} after {:.1} s", health["status"], started_at.elapsed().as_secs_f32()),
    );
    guest.wait_until_booted()?;
    print_observation("cloud-init finished after", format!("{:.1} s", started_at.elapsed().as_secs_f32()));
    check_cloud_init(guest)?;
    check_unit(guest)?;
    check_share(guest)?;
    check_node(fixture, guest)?;
    check_no_packages_installed(guest)?;
    check_no_password_leak(guest)
}

fn check_cloud_init(guest: &GuestVm) -> anyhow::Result<()> {
    let status = guest.sh("cloud-init status")?;
    print_observation("cloud-init", &status);
    ensure!(status == "status: done");
    let result: Value = serde_json::from_str(&guest.sh("cat /run/cloud-init/result.json")?)?;
    ensure!(
        result["v1"]["errors"].as_array().is_some_and(Vec::is_empty),
        "cloud-init reported errors: {result}"
    );
    let warnings = guest.sh("grep -E 'WARNING|ERROR|CRITICAL' /var/log/cloud-init.log || true")?;
    ensure!(warnings.is_empty(), "cloud-init logged warnings or errors:\n{warnings}");
    let schema = guest.sh("cloud-init schema --config-file /var/lib/cloud/instance/user-data.txt 2>&1")?;
    print_observation("cloud-init schema", &schema);
    ensure!(schema.contains("Valid"), "{schema}");
    Ok(())
}

fn check_unit(guest: &GuestVm) -> anyhow::Result<()> {
    let output = guest.sh(
        "systemctl show forest-agent -p Type -p ActiveState -p SubState -p StatusText -p NRestarts -p WatchdogUSec",
    )?;
    print_observation("unit", output.replace('\n', " "));
    for line in ["Type=notify", "ActiveState=active", "SubState=running", "NRestarts=0", "WatchdogUSec=30s"] {
        ensure!(output.lines().any(|actual| actual == line), "{line} is missing: {output}");
    }
    ensure!(output.contains("StatusText=ready"), "{output}");
    ensure!(guest.sh("systemctl is-enabled forest-agent")? == "enabled");
    let journal = guest.sh("journalctl -u forest-agent -o json --no-pager | head -n 3")?;
    ensure!(
        journal.contains("\"_TRANSPORT\":\"journal\""),
        "the agent does not use structured journal logging: {journal}"
    );
    for (identifier, text) in [
        ("forest-agent", "child process started child=engine pid="),
        ("forest-engine", "[INF] Starting nats-server"),
    ] {
        let journal = guest.sh(&format!("journalctl -t {identifier} -p info..info --no-pager"))?;
        ensure!(journal.contains(text), "the journal of {identifier} lacks `{text}`: {journal}");
    }
    let failed = guest.sh("systemctl --failed --plain --no-legend")?;
    ensure!(failed.is_empty(), "failed units: {failed}");
    Ok(())
}

fn check_share(guest: &GuestVm) -> anyhow::Result<()> {
    let mount = guest.sh("grep ' /mnt/forest ' /proc/self/mounts")?;
    print_observation("mount", &mount);
    let fields: Vec<_> = mount.split(' ').collect();
    ensure!(
        fields.first() == Some(&"//box.test/backup/morpheus") && fields.get(2) == Some(&"cifs"),
        "{mount}"
    );
    let options: Vec<_> = fields.get(3).context("the mount entry has no options")?.split(',').collect();
    for option in
        ["vers=3.1.1", "seal", "soft", "echo_interval=5", "closetimeo=0", "file_mode=0600", "dir_mode=0700"]
    {
        ensure!(options.contains(&option), "{option} is missing: {mount}");
    }
    ensure!(
        guest.sh("cat /etc/fstab")?.is_empty(),
        "/etc/fstab is not empty; the agent must not write to it"
    );
    Ok(())
}

fn check_node(fixture: &VmNetworkAndBinariesFixture, guest: &GuestVm) -> anyhow::Result<()> {
    let id = format!("{FOREST}-node-1");
    let info: Value = serde_json::from_str(&guest.sh("cat /etc/morpheus/node-info.json")?)?;
    print_observation("node-info.json", &info);
    ensure!(info["forest_id"] == FOREST && info["node_id"] == *id, "{info}");
    let entries = fixture.entries()?;
    print_observation("registry.json", serde_json::to_string(&entries)?);
    ensure!(entries.len() == 1 && entries[0]["id"] == *id && entries[0]["ip"] == guest.ip().to_string());
    let data = guest.sh("ls -A /var/lib/nimsforest/jetstream")?;
    print_observation("JetStream directory", data.replace('\n', " "));
    ensure!(!data.is_empty(), "the JetStream directory is empty");
    let processes = guest.sh("ps -eo pid,rss,args | grep '[n]ats-server\\|[f]orest-agent'")?;
    print_observation("processes", format!("\n{processes}"));
    ensure!(
        processes.matches("nats-server -c").count() == 2,
        "expected an engine and a witness: {processes}"
    );
    Ok(())
}

fn check_no_packages_installed(guest: &GuestVm) -> anyhow::Result<()> {
    // `/etc/machine-id` is written during the first boot, so newer files were changed after it.
    // The unit for security updates runs apt, but the image's repository lacks its package.
    let installed = guest.sh("find /var/lib/dpkg/info -name '*.list' -newer /etc/machine-id")?;
    ensure!(installed.is_empty(), "packages were installed during boot: {installed}");
    print_observation("installed by apt", "nothing");
    Ok(())
}

/// Checks that the password is only in root-only files, and not in any log, command line or process environment.
fn check_no_password_leak(guest: &GuestVm) -> anyhow::Result<()> {
    let files = guest.sh_with_stdin(
        "cat >/run/needle; chmod 600 /run/needle; \
         find / -xdev -type f ! -path /run/needle -print0 | xargs -0 grep -lFf /run/needle 2>/dev/null | xargs -r stat -c '%a %U %n'; \
         find /run -xdev -type f ! -path /run/needle -print0 | xargs -0 grep -lFf /run/needle 2>/dev/null | xargs -r stat -c '%a %U %n'; \
         true",
        &format!("{PASSWORD_FRAGMENT}\n"),
    )?;
    print_observation("files with the password", format!("\n{files}"));
    ensure!(
        files.contains("/etc/morpheus/storagebox.password"),
        "the scan missed the password file: {files}"
    );
    for line in files.lines() {
        let mode = line.split(' ').next().unwrap_or_default();
        ensure!(
            mode.ends_with("00") && line.contains(" root "),
            "non-root users can read the password: {line}"
        );
        ensure!(!line.contains("/var/log/"), "a log file contains the password: {line}");
    }
    let output = guest.sh(
        "cat /proc/[0-9]*/cmdline /proc/[0-9]*/environ 2>/dev/null | tr '\\0' '\\n' | grep -cFf /run/needle; \
         journalctl --no-pager -a | grep -cFf /run/needle; dmesg | grep -cFf /run/needle; rm /run/needle",
    )?;
    print_observation(
        "password matches in command lines and environments, journal, kernel log",
        output.replace('\n', " "),
    );
    ensure!(output == "0\n0\n0", "the password leaked: {output}");
    Ok(())
}
