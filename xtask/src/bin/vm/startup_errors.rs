//! Errors that prevent a node's first start. Each must be explained on the console and, if the agent is running, in
//! `/health` and by `check`. Once the cause is fixed, a running agent must become healthy without a restart.

use anyhow::{Context, ensure};
use forest_basics::secret::Secret;
use forest_cloud_init::CloudInitInputs;
use serde_json::Value;

use crate::fixture::{VmNetworkAndBinariesFixture, print_observation};
use crate::machines::GuestVm;
use crate::machines::storage_box::PASSWORD;

/// A VM test case: an injected node startup error and its expected symptoms.
struct StartupErrorCase {
    name: &'static str,
    /// Introduces the startup error under test into the VM's cloud-init user data.
    edit_user_data: fn(&mut CloudInitInputs),
    /// Whether the agent manages the firewall, as it does by default.
    manages_firewall: bool,
    /// Cloud-init vendor data that introduces the startup error under test into the VM.
    vendor_data: &'static str,
    /// Introduces the startup error under test into the Storage Box before the node boots.
    inject_fault: fn(&VmNetworkAndBinariesFixture, &GuestVm) -> anyhow::Result<()>,
    /// Text that must appear on the VM's console after the injected startup error.
    console_text: &'static [&'static str],
    /// The agent's expected report, or `None` if the injected startup error prevents the agent from being installed.
    agent: Option<ExpectedStartupErrorDiagnosis>,
}

/// The agent's expected report of an injected startup error, and the fix.
struct ExpectedStartupErrorDiagnosis {
    /// The `/health` check that reports the injected startup error.
    check: &'static str,
    /// The reason code that `/health` and `forest-agent check` must report for the injected startup error.
    reason: &'static str,
    /// Fixes the injected startup error, so that the node can recover.
    fix: fn(&VmNetworkAndBinariesFixture, &GuestVm) -> anyhow::Result<()>,
}

/// The startup errors to inject, grouped into rounds. The VMs of one round run concurrently, because their errors do
/// not interfere.
const ROUNDS: &[&[StartupErrorCase]] = &[
    &[
        StartupErrorCase {
            name: "no such share",
            edit_user_data: |user_data| user_data.share.source = "//box.test/nothing/morpheus".into(),
            manages_firewall: false,
            vendor_data: "",
            inject_fault: no_fault,
            console_text: &[
                "share_not_found",
                "//box.test/nothing/morpheus",
                "share or directory does not exist",
            ],
            agent: Some(ExpectedStartupErrorDiagnosis {
                check: "share:mounted",
                reason: "share_not_found",
                fix: |_, guest| {
                    guest.sh("sed -i 's#/nothing/#/backup/#' /etc/morpheus/agent.yaml")?;
                    guest.sh("systemctl reload forest-agent").map(drop)
                },
            }),
        },
        StartupErrorCase {
            name: "the share's host name does not resolve",
            edit_user_data: |user_data| user_data.share.source = "//nowhere.test/backup/morpheus".into(),
            manages_firewall: false,
            vendor_data: "",
            inject_fault: no_fault,
            console_text: &["share_name_not_resolved", "nowhere.test"],
            agent: Some(ExpectedStartupErrorDiagnosis {
                check: "share:mounted",
                reason: "share_name_not_resolved",
                fix: |_, guest| guest.sh("echo fd77::1 nowhere.test >>/etc/hosts").map(drop),
            }),
        },
        StartupErrorCase {
            name: "the kernel has no cifs module",
            edit_user_data: |_| {},
            manages_firewall: false,
            vendor_data: "#cloud-config\nbootcmd:\n- [sh, -c, 'mv $(find /lib/modules -name \"cifs.ko*\") /root/; depmod -a']\n",
            inject_fault: no_fault,
            console_text: &["share_no_cifs", "the kernel does not support CIFS"],
            agent: Some(ExpectedStartupErrorDiagnosis {
                check: "share:mounted",
                reason: "share_no_cifs",
                fix: |_, guest| guest.sh("mv /root/cifs.ko* /lib/modules/*/; depmod -a").map(drop),
            }),
        },
    ],
    &[
        StartupErrorCase {
            name: "TCP 445 is blocked",
            edit_user_data: |_| {},
            manages_firewall: false,
            vendor_data: "",
            inject_fault: |fixture, guest| fixture.lab.storage.block_smb_from(guest.ip()),
            console_text: &["share_unreachable", "box.test", "445"],
            agent: Some(ExpectedStartupErrorDiagnosis {
                check: "share:mounted",
                reason: "share_unreachable",
                fix: |fixture, _| fixture.lab.storage.set_reachable(true),
            }),
        },
        StartupErrorCase {
            name: "the agent download has the wrong checksum",
            edit_user_data: |user_data| {
                user_data.agent.download.sha256 = "0".repeat(64).parse().expect("invalid SHA-256 digest");
            },
            manages_firewall: false,
            vendor_data: "",
            inject_fault: no_fault,
            console_text: &["/usr/local/bin/forest-agent.new: FAILED", "checksum did NOT match"],
            agent: None,
        },
        StartupErrorCase {
            name: "the engine download has the wrong checksum",
            edit_user_data: |user_data| {
                let download =
                    user_data.engine.download.as_mut().expect("the user data has no engine download");
                download.sha256 = "0".repeat(64).parse().expect("invalid SHA-256 digest");
            },
            manages_firewall: false,
            vendor_data: "",
            inject_fault: no_fault,
            console_text: &["download_sha256", "nats-server"],
            agent: Some(ExpectedStartupErrorDiagnosis {
                check: "engine:process",
                reason: "download_sha256",
                fix: |_, guest| {
                    let line = "sum=$(sha256sum /mnt/forest/bin/nats-server | cut -d' ' -f1); \
                            sed -i \"s/0\\{64\\}/$sum/\" /etc/morpheus/agent.yaml; systemctl reload forest-agent";
                    guest.sh(line).map(drop)
                },
            }),
        },
        StartupErrorCase {
            name: "the agent's URL returns 404",
            edit_user_data: |user_data| {
                user_data.agent.download.url =
                    "https://box.test/morpheus/bin/nothing".parse().expect("invalid URL");
            },
            manages_firewall: false,
            vendor_data: "",
            inject_fault: no_fault,
            console_text: &[
                "failed to download forest-agent from https://box.test/morpheus/bin/nothing",
                "404",
            ],
            agent: None,
        },
    ],
    &[
        StartupErrorCase {
            name: "Samba rejects the password",
            edit_user_data: |_| {},
            manages_firewall: false,
            vendor_data: "",
            inject_fault: |fixture, _| fixture.lab.storage.set_samba_password("another"),
            console_text: &["share_wrong_password", "rejected the user name or password"],
            agent: Some(ExpectedStartupErrorDiagnosis {
                check: "share:mounted",
                reason: "share_wrong_password",
                fix: |fixture, _| fixture.lab.storage.set_samba_password(PASSWORD),
            }),
        },
        StartupErrorCase {
            name: "SMB and WebDAV reject the password",
            edit_user_data: |user_data| user_data.share.password = Secret::from("another"),
            manages_firewall: false,
            vendor_data: "",
            inject_fault: no_fault,
            console_text: &[
                "failed to download forest-agent from https://box.test/morpheus/bin/forest-agent",
                "401",
            ],
            agent: None,
        },
        StartupErrorCase {
            name: "the kernel lacks the nftables inet family",
            edit_user_data: |_| {},
            manages_firewall: true,
            vendor_data: "",
            inject_fault: no_fault,
            console_text: &["nft_unsupported", "boot a kernel with nf_tables and its inet family"],
            agent: Some(ExpectedStartupErrorDiagnosis {
                check: "firewall:rules",
                reason: "nft_unsupported",
                fix: |_, guest| {
                    guest.sh("echo 'firewall: { manage: false }' >>/etc/morpheus/agent.yaml; systemctl reload forest-agent").map(drop)
                },
            }),
        },
    ],
];

fn no_fault(_: &VmNetworkAndBinariesFixture, _: &GuestVm) -> anyhow::Result<()> {
    Ok(())
}

pub(super) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    for round in ROUNDS {
        guests.clear();
        fixture.reset()?;
        for (n, case) in (1..).zip(*round) {
            let mut user_data = fixture.user_data(n);
            (case.edit_user_data)(&mut user_data);
            let mut guest = if case.manages_firewall {
                fixture.create_guest_unmodified(n, &user_data)?
            } else {
                fixture.create_guest(n, &user_data)?
            };
            guest.set_vendor_data(case.vendor_data)?;
            (case.inject_fault)(fixture, &guest)?;
            guest.power_on()?;
            guests.push(guest);
        }
        let cases = || round.iter().zip(0..);
        for (case, n) in cases() {
            check_symptoms(case, &mut guests[n]).with_context(|| case.name.to_owned())?;
        }
        // Apply all fixes before waiting, because each agent retries on its own schedule.
        for (case, n) in cases() {
            if let Some(agent) = &case.agent {
                (agent.fix)(fixture, &guests[n]).with_context(|| case.name.to_owned())?;
            }
        }
        for (case, n) in cases().filter(|(case, _)| case.agent.is_some()) {
            check_recovered(&mut guests[n]).with_context(|| case.name.to_owned())?;
            print_observation(case.name, "healthy after the fix, without an agent restart");
        }
    }
    Ok(())
}

fn check_symptoms(case: &StartupErrorCase, guest: &mut GuestVm) -> anyhow::Result<()> {
    // A failed download is retried without end, so cloud-init does not finish.
    let keeps_retrying = case.console_text.iter().any(|text| text.starts_with("failed to download"));
    if keeps_retrying {
        let has_retried = |guest: &mut GuestVm| {
            Ok((guest.console().matches("failed to download").count() > 1).then_some(()))
        };
        guest.wait_until("the download is retried", has_retried)?;
    } else {
        guest.wait_until_booted()?;
    }
    let console = normalize_console(&guest.console());
    for message in case.console_text {
        ensure!(console.contains(message), "{message:?} is not on the console:\n{console}");
    }
    let line =
        |fragment: &&str| console.lines().find(|line| line.contains(fragment)).unwrap_or_default().to_owned();
    print_observation(case.name, case.console_text.first().map(line).unwrap_or_default());
    match &case.agent {
        None => check_agent_not_installed(guest, if keeps_retrying { "running" } else { "error" }),
        Some(agent) => check_reason_reported(agent, guest),
    }
}

/// Checks that cloud-init has the status `expected` and that neither the agent's binary nor its unit was installed.
fn check_agent_not_installed(guest: &GuestVm, expected: &str) -> anyhow::Result<()> {
    let status = String::from_utf8_lossy(&guest.ssh("cloud-init status", "")?.stdout).trim().to_owned();
    ensure!(status.contains(expected), "expected cloud-init to report {expected}, but it reports {status}");
    let listing = guest
        .sh("ls -d /usr/local/bin/forest-agent /etc/systemd/system/forest-agent.service 2>&1 || true")?;
    ensure!(
        listing.matches("No such file").count() == 2,
        "the agent's binary or unit was installed: {listing}"
    );
    Ok(())
}

fn check_reason_reported(agent: &ExpectedStartupErrorDiagnosis, guest: &mut GuestVm) -> anyhow::Result<()> {
    let has_reason = |health: &Value| health["checks"][agent.check][0]["reason"] == agent.reason;
    let health = guest.wait_for_health(agent.reason, has_reason)?;
    print_observation("    /health", &health["checks"][agent.check][0]["output"]);
    let check_output = guest.ssh("forest-agent check --json", "")?;
    let check_output: Value =
        serde_json::from_slice(&check_output.stdout).context("`forest-agent check` printed invalid JSON")?;
    let steps = check_output["steps"].as_array().context("`forest-agent check` lists no steps")?;
    let failing_step =
        steps.iter().find(|step| step["status"] == "would_fail" && step["reason"] == agent.reason);
    let failing_step = failing_step
        .with_context(|| format!("`check` does not report {}: {check_output:#}", agent.reason))?;
    print_observation("    check", format!("{}: {}", failing_step["name"], failing_step["detail"]));
    Ok(())
}

fn check_recovered(guest: &mut GuestVm) -> anyhow::Result<()> {
    guest.wait_until_healthy()?;
    let restarts = guest.sh("systemctl show forest-agent -p NRestarts --value")?;
    ensure!(restarts == "0", "the agent was restarted {restarts} times");
    Ok(())
}

/// Strips cloud-init's line prefixes from the console output and rejoins wrapped table rows.
fn normalize_console(console: &str) -> String {
    let messages = console.lines().map(|line| match line.find("cloud-init[") {
        Some(offset) => line[offset..].split_once("]: ").map_or(line, |(_, message)| message),
        None => line,
    });
    let mut text = String::new();
    for line in messages {
        text.push_str(if line.starts_with("     ") { " " } else { "\n" });
        text.push_str(&line.split_whitespace().collect::<Vec<_>>().join(" "));
    }
    text
}
