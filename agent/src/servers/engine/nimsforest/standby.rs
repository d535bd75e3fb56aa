//! The nats-server beside NimsForest, which serves as the witness and the ingress server, and repairs a store. This module
//! identifies such a process and checks whether a binary is suitable.
//!
//! The binary must have the same minor version as the server embedded in NimsForest, because NimsForest cannot restart
//! in a cluster with other versions.

use std::fs;
use std::path::Path;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;

use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;
use crate::servers::engine::nats_server::NatsServerEngine;
use crate::servers::engine::nimsforest::NimsforestEngine;
use crate::servers::engine::version::BinaryVersionCache;

/// Maximum attempts to read a process's command line from `/proc`, which is briefly empty during an exec.
const MAX_CMDLINE_READS: u32 = 1000;

/// Returns whether the engine process `pid` is a nats-server, read from `/proc`. Returns `None` during an exec.
pub(super) fn is_standby_process(settings: &AgentSettings, pid: u32) -> Option<bool> {
    is_standby_cmdline(
        &StateFileKind::EngineConfig.path(settings),
        || fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default(),
        || forest_basics::platform::proc::stat(pid).is_ok_and(|stat| stat.state != 'Z'),
    )
}

fn is_standby_cmdline(
    config: &Path,
    read_cmdline: impl Fn() -> Vec<u8>,
    is_alive: impl Fn() -> bool,
) -> Option<bool> {
    let config = config.as_os_str().as_encoded_bytes();
    for _ in 0..MAX_CMDLINE_READS {
        let cmdline = read_cmdline();
        if cmdline.is_empty() {
            std::thread::yield_now();
            continue;
        }
        return Some(cmdline.split(|byte| *byte == 0).any(|arg| arg == config));
    }

    // Do not guess for a live process. On a busy host an exec can outlast any number of attempts, and a wrong result
    // would be cached until the process exits.
    if is_alive() { None } else { Some(true) }
}

/// Checks that the nats-server `binary` exists and suits this node's NimsForest. An unknown version passes. This call blocks.
///
/// # Errors
/// Fails with `nimsforest_no_server` if it is missing or the minor versions differ, and with `engine_not_executable` if
/// `--version` times out.
pub(super) fn check_compatible(
    settings: &AgentSettings,
    versions: &BinaryVersionCache,
    binary: &Path,
) -> Result<(), Fault> {
    let embedded = versions.version_of(&settings.engine.binary, &NimsforestEngine).unwrap_or_default();
    let path = binary.display();
    let unsuitable = |message: String| {
        let version =
            embedded.map_or("of the minor version that NimsForest embeds".to_owned(), NatsVersion::minor);
        Fault::new(Reason::NimsforestNoServer, message).with_remedy(format!(
            "download nats-server {version} from https://github.com/nats-io/nats-server/releases and run `sudo install \
             -D nats-server {path}`; the agent then continues automatically"
        ))
    };
    if !binary.exists() {
        return Err(unsuitable(format!(
            "a forest of one or two nodes needs a nats-server, but {path} does not exist"
        )));
    }

    match embedded.zip(versions.version_of(binary, &NatsServerEngine)?) {
        Some((embedded, server)) if !embedded.has_same_minor(server) => Err(unsuitable(format!(
            "{} embeds NATS server {embedded}, but {path} is version {server}: it must be a {} release",
            settings.engine.binary.display(),
            embedded.minor()
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::servers::engine::configured_engine;

    #[test]
    fn nats_server_must_match_the_minor_version_embedded_in_the_nimsforest_binary() {
        let dir = tempfile::tempdir().unwrap();
        let temp_path = |name: &str| dir.path().join(name);
        let text = format!(
            "{{forest_id: f, node_id: n, engine: {{kind: nimsforest, binary: {}}}, state_dir: {}}}",
            temp_path("forest").display(),
            dir.path().display()
        );
        let settings = AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap();
        let server = |version: &str| {
            forest_basics::testing::write_script(
                &temp_path(version),
                &format!("#!/bin/sh\necho 'nats-server: v{version}'\n"),
            );
            temp_path(version)
        };
        let same = server("2.12.8");
        let other = server("2.15.1");
        let check = |binary: &Path| check_compatible(&settings, &BinaryVersionCache::default(), binary);
        fs::write(temp_path("forest"), "no version info").unwrap();
        assert_eq!((check(&same), check(&other)), (Ok(()), Ok(())));

        fs::write(temp_path("forest"), "\tgithub.com/nats-io/nats-server/v2\tv2.12.3\t").unwrap();
        assert_eq!(check(&same), Ok(()));
        let fault = check(&other).unwrap_err();
        assert_eq!(fault.reason, Reason::NimsforestNoServer);
        assert!(fault.message.contains("2.12.3") && fault.remedy().contains("2.12 "), "{fault}");
    }

    #[test]
    fn server_process_is_identified_as_nimsforest_only_on_a_node_configured_to_run_it() {
        let own_program_name = |text| {
            let settings = AgentSettings::parse(text, Path::new("agent.yaml")).unwrap();
            let program = configured_engine(&settings).identify_process(&settings, std::process::id());
            program.unwrap().properties().name
        };
        assert_eq!(own_program_name("{forest_id: f, node_id: n}"), "nats-server");
        assert_eq!(own_program_name("{forest_id: f, node_id: n, engine: {kind: nimsforest}}"), "nimsforest");
    }

    #[test]
    fn process_is_not_classified_as_nats_server_or_nimsforest_while_exec_leaves_cmdline_empty() {
        let config = Path::new("/run/nats.conf");
        assert_eq!(is_standby_cmdline(config, Vec::new, || true), None);
        assert_eq!(is_standby_cmdline(config, Vec::new, || false), Some(true));
    }
}
