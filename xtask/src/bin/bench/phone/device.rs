//! The operator's device in the simulated cloud, behind a slow link.
//!
//! The share and the nodes are across that link, and the nodes run a real sshd. The fake API listens on the device's
//! loopback, so a relay adds its round trips.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_tests::cloud::{
    CLI_HOST, CapturedCommandOutput, CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud,
    SimulatedMachine,
};
use forest_tests::command::RunningCommand;
use forest_tests::executables::write_script;
use forest_tests::nimsforest::shop;
use forest_tests::ssh::generate_key;
use forest_tests::wait::wait_until;
use forest_tests::{nats, nimsforest};

use crate::build::BenchmarkedBinaries;

const ROUND_TRIP: Duration = Duration::from_millis(100);
const BYTES_PER_SECOND: u32 = 10_000_000 / 8;

/// Returns whether the benchmark can run, and says so if it cannot.
pub(super) fn has_prerequisites() -> bool {
    let tools = ["/usr/bin/vde_switch", "/usr/bin/wirefilter", "/usr/sbin/sshd", "/usr/sbin/apache2"];
    let can_run = rustix::process::geteuid().is_root() && tools.iter().all(|tool| Path::new(tool).exists());
    if !can_run {
        println!(
            "  skipped: it needs root, and the packages apache2, openssh-server, vde-switch and vde-wirefilter"
        );
    }
    can_run
}

/// The cost of one command.
pub(super) struct CommandCost {
    pub(super) elapsed: Duration,
    pub(super) share_requests: usize,
    pub(super) api_requests: usize,
    pub(super) logins: usize,
}

pub(super) struct Phone {
    // These processes are declared first, so that they end before their namespaces.
    link: Option<RunningCommand>,
    ssh_servers: BTreeMap<String, RunningCommand>,
    pub(super) cli: OperatorMachineFixture,
    pub(super) cloud: SimulatedCloud,
    pub(super) agent: PathBuf,
    morpheus: PathBuf,
    api_endpoint: String,
}

impl Phone {
    /// Creates an empty cloud, and a device whose link is still fast.
    pub(super) fn new(
        build: &BenchmarkedBinaries,
        servers: CloudServerSimulationMode,
    ) -> anyhow::Result<Self> {
        let cloud = SimulatedCloud::new(servers);
        let cli = cloud.cli_host();
        let home = cli.home.path().display();

        fs::write(cli.path("authorized_keys"), generate_key(&cli.path("login_key")))?;
        fs::write(cli.path("known_hosts"), format!("* {}\n", generate_key(&cli.path("host_key"))))?;
        let sshd_config = format!(
            "HostKey {home}/host_key\nAuthorizedKeysFile {home}/authorized_keys\nStrictModes no\nUsePAM no\n\
             PidFile none\nSetEnv PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin\n"
        );
        fs::write(cli.path("sshd_config"), sshd_config)?;
        fs::create_dir(cli.path("bin"))?;
        let ssh = format!(
            "#!/bin/sh\nexec /usr/bin/ssh -F none -i {home}/login_key -o IdentitiesOnly=yes \
             -o UserKnownHostsFile={home}/known_hosts \"$@\"\n"
        );
        write_script(&cli.path("bin/ssh"), &ssh);

        Ok(Self {
            link: None,
            ssh_servers: BTreeMap::new(),
            agent: build.agent_binary().canonicalize().context("failed to find forest-agent")?,
            morpheus: build.morpheus_binary().canonicalize().context("failed to find morpheus")?,
            api_endpoint: cloud.api.endpoint(),
            cli,
            cloud,
        })
    }

    pub(super) fn slow_down(&mut self) -> anyhow::Result<()> {
        let network = self.cloud.network();
        self.link =
            Some(network.delay_link(CLI_HOST, ROUND_TRIP / 2, BYTES_PER_SECOND, self.cli.home.path())?);
        let url = self.cloud.storage.url("");
        wait_until("the link is up", || (self.cli.http_status(&url, "guest:none") == "401").then_some(()));

        let listener = network.listen(CLI_HOST, ([127, 0, 0, 1], 0));
        let api = self.cloud.api.address();
        self.api_endpoint = format!("http://{}/v1", listener.local_addr()?);
        network.in_namespace(CLI_HOST, || {
            thread::spawn(move || {
                for client in listener.incoming().flatten() {
                    thread::spawn(move || relay_with_delay(client, TcpStream::connect(api)?));
                }
            })
        });
        Ok(())
    }

    /// Returns forest-agent, NimsForest and the nats-server that stands by for it.
    pub(super) fn uploaded_programs(&self) -> [PathBuf; 3] {
        [self.agent.clone(), nimsforest::binary(), nats::oldest_supported()]
    }

    pub(super) fn plant_line(&self) -> String {
        let [agent, engine, standby] = self.uploaded_programs().map(|path| path.display().to_string());
        format!(
            "plant cloud --nodes 3 --name grove --timeout 5m --agent-binary {agent} --forest-binary {engine} \
             --standby-binary {standby} --env FAKE_NIMSFOREST_NATS_SERVER --env ANTHROPIC_API_KEY"
        )
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = self.cli.command_with_binary(&self.morpheus, &["--yes", "--verbose", "--verbose"]);
        command.args(line.split_whitespace()).envs(shop::VARIABLES).env("ANTHROPIC_API_KEY", "unused");
        command.env("FAKE_NIMSFOREST_NATS_SERVER", nats::nimsforest_embedded());
        command.env("HCLOUD_ENDPOINT", &self.api_endpoint).env("HETZNER_ENDPOINT", &self.api_endpoint);
        command
    }

    /// Runs `morpheus LINE`, and fails unless it succeeds. Its log of requests goes to the directory `FOREST_LAB`, if
    /// that is set.
    pub(super) fn run(&mut self, line: &str) -> anyhow::Result<(CommandCost, CapturedCommandOutput)> {
        self.start_ssh_servers()?;
        let [share_requests, api_requests, logins] = self.counts();
        let started_at = Instant::now();
        let output = CapturedCommandOutput::from_output(&self.command(line).output()?);
        let elapsed = started_at.elapsed();

        if let Some(dir) = std::env::var_os("FOREST_LAB") {
            let name: Vec<_> = line.split_whitespace().take(2).collect();
            fs::write(Path::new(&dir).join(name.join("-") + ".log"), &output.stderr)?;
        }
        ensure!(output.code == Some(0), "`morpheus {line}` failed: {}\n{}", output.stdout, output.stderr);

        let counts = self.counts();
        let cost = CommandCost {
            elapsed,
            share_requests: counts[0] - share_requests,
            api_requests: counts[1] - api_requests,
            logins: counts[2] - logins,
        };
        Ok((cost, output))
    }

    /// Returns the duration of `ssh HOST true`.
    pub(super) fn time_login(&self) -> anyhow::Result<Duration> {
        let (_, address) = *self.cloud.server_hosts().first().context("the cloud has no server")?;
        let mut ssh =
            self.cli.command_with_binary(&self.cli.path("bin/ssh"), &[&format!("root@{address}"), "true"]);
        let started_at = Instant::now();
        let output = ssh.output()?;
        ensure!(output.status.success(), "the login failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(started_at.elapsed())
    }

    /// Returns the numbers of requests to the share, of requests to the API, and of ssh logins so far.
    fn counts(&self) -> [usize; 3] {
        let log = fs::read_to_string(self.cli.path("sshd.log")).unwrap_or_default();
        let api_requests = self.cloud.api.project().request_log.len();
        [
            self.cloud.storage.operator_requests().len(),
            api_requests,
            log.matches("Accepted publickey").count(),
        ]
    }

    fn start_ssh_servers(&mut self) -> anyhow::Result<()> {
        let mut result = Ok(());
        self.cloud.for_each_machine(|machine| {
            if !self.ssh_servers.contains_key(&machine.name) {
                match start_sshd(machine, &self.cli) {
                    Ok(server) => _ = self.ssh_servers.insert(machine.name.clone(), server),
                    Err(err) => result = Err(err),
                }
            }
        });
        result.context("failed to start sshd")
    }
}

fn start_sshd(machine: &SimulatedMachine, cli: &OperatorMachineFixture) -> io::Result<RunningCommand> {
    // Without a shadow entry, sshd treats the root account as locked.
    fs::write(machine.disk_dir().join("etc/shadow"), "root:*:1::::::\n")?;
    fs::create_dir_all(machine.disk_dir().join("run/sshd"))?;

    let mut sshd = Command::new("nsenter");
    sshd.args(["--target", &machine.pid().to_string(), "--net", "--mount", "/usr/sbin/sshd", "-D"]);
    sshd.arg("-f").arg(cli.path("sshd_config")).arg("-E").arg(cli.path("sshd.log"));
    let server = RunningCommand::new(&mut sshd);

    let sockets = format!("/proc/{}/net/tcp6", machine.pid());
    wait_until("sshd listens", || fs::read_to_string(&sockets).ok().filter(|table| table.contains(":0016 ")));
    Ok(server)
}

/// Passes one connection on. It takes two round trips for the handshakes of TCP and TLS, and one for each request.
#[expect(clippy::disallowed_methods, reason = "the sleeps are the simulated latency")]
fn relay_with_delay(mut client: TcpStream, mut server: TcpStream) -> io::Result<()> {
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let mut responses = server.try_clone()?;
    let mut to_client = client.try_clone()?;
    thread::spawn(move || io::copy(&mut responses, &mut to_client));
    thread::sleep(2 * ROUND_TRIP);

    let mut request = vec![0; 1 << 16];
    while let length @ 1.. = client.read(&mut request)? {
        thread::sleep(ROUND_TRIP);
        server.write_all(&request[..length])?;
    }
    server.shutdown(Shutdown::Both)
}
