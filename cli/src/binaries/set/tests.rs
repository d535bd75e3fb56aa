use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use tempfile::TempDir;

use super::*;
use crate::host::environment::EnvironmentVariables;
use crate::ui::Ui;

/// Returns a minimal executable for this ELF machine number: just a 64-bit ELF header.
fn executable(machine: u8) -> Vec<u8> {
    let mut bytes = vec![0; 64];
    bytes[..7].copy_from_slice(b"\x7fELF\x02\x01\x01");
    (bytes[16], bytes[18], bytes[20], bytes[52]) = (2, machine, 1, 64);
    bytes
}

const X86: u8 = 62;
const ARM: u8 = 183;

fn write_executable(dir: &TempDir, name: &str, machine: u8) -> PathBuf {
    let path = dir.path().join(name);
    fs::write(&path, executable(machine)).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

/// Writes an x86 executable with `text` after its header.
fn write_executable_with(dir: &TempDir, name: &str, text: &str) -> PathBuf {
    let path = write_executable(dir, name, X86);
    fs::write(&path, [&executable(X86), text.as_bytes()].concat()).unwrap();
    path
}

const NIMSFOREST: &str = "NATS_CLUSTER_NODE_INFO Starting embedded NATS server Embedded NATS server started \
    dep\tgithub.com/nats-io/nats-server/v2\tv2.12.3\t";

fn platform(architecture: CpuArchitecture) -> TargetPlatform {
    TargetPlatform { architecture, image: "debian-12".to_owned(), is_local: false, may_run_servers: false }
}

fn find(
    dir: &TempDir,
    engine: &EngineBinarySelectionConfig,
    architecture: CpuArchitecture,
) -> Result<NodeBinarySet, CliError> {
    let path = dir.path().to_str().unwrap();
    let env = EnvironmentVariables::from([("PATH", path), ("XDG_CACHE_HOME", path)]);
    let args = args::NodeBinaryAndMachineArgs {
        agent_binary: Some(dir.path().join("forest-agent")),
        needs_auxiliary_server: true,
        ..args::NodeBinaryAndMachineArgs::default()
    };
    let downloader = NatsServerDownloader { ui: &Ui::non_interactive(), env: &env, dry_run: false };
    tokio::runtime::Runtime::new().unwrap().block_on(NodeBinarySet::find(
        &args,
        engine,
        platform(architecture),
        downloader,
    ))
}

#[test]
fn binary_for_the_nodes_cpu_architecture_is_found_by_its_file_name_suffix() {
    let dir = tempfile::tempdir().unwrap();
    write_executable(&dir, "forest-agent", ARM);
    write_executable(&dir, "nats-server-aarch64", ARM);
    write_executable(&dir, "nats-server", X86);
    let binaries =
        find(&dir, &EngineBinarySelectionConfig::default(), CpuArchitecture::Arm).unwrap().binaries;
    assert!(binaries.engine.file.starts_with("nats-server-aarch64-"), "{binaries:?}");
    assert_eq!(binaries.engine.file.len(), "nats-server-aarch64-".len() + 2 * DIGEST_PREFIX_BYTES);
    assert!(binaries.engine.sha256.to_string().starts_with(binaries.engine.file.rsplit('-').next().unwrap()));
    let err = find(&dir, &EngineBinarySelectionConfig::default(), CpuArchitecture::X86).unwrap_err();
    assert_eq!(err.reason, Reason::BinaryArchitecture);
    assert!(err.message.contains("is built for aarch64, but the nodes are x86_64 machines"), "{err}");
}

#[test]
fn missing_binary_error_lists_rejected_candidates_and_a_remedy() {
    let dir = tempfile::tempdir().unwrap();
    write_executable(&dir, "forest-agent", ARM);
    write_executable(&dir, "nats-server", X86);
    let err = find(&dir, &EngineBinarySelectionConfig::default(), CpuArchitecture::Arm).unwrap_err();
    assert_eq!(err.reason, Reason::BinaryArchitecture);
    for part in [
        "no nats-server binary for the nodes' architecture aarch64 found",
        "is built for x86_64",
        "nats-server-aarch64",
    ] {
        assert!(err.to_string().contains(part), "{err}");
    }
    let engine = EngineBinarySelectionConfig {
        kind: Some(EngineKind::Nimsforest),
        ..EngineBinarySelectionConfig::default()
    };
    assert_eq!(find(&dir, &engine, CpuArchitecture::Arm).unwrap_err().reason, Reason::BinaryMissing);
}

#[test]
fn outdated_nats_server_for_another_cpu_architecture_is_refused_without_running_it() {
    let dir = tempfile::tempdir().unwrap();
    write_executable(&dir, "forest-agent", ARM);
    let server = write_executable(&dir, "nats-server", ARM);
    let find_with = |version: &str, struct_tag: &str| {
        let module = "github.com/nats-io/nats-server/v2";
        let build_info = format!("path\t{module}\nmod\t{module}\t{version}\t\n{struct_tag}");
        fs::write(&server, [executable(ARM), build_info.into_bytes()].concat()).unwrap();
        find(&dir, &EngineBinarySelectionConfig::default(), CpuArchitecture::Arm)
    };
    for (version, expected) in [("v2.11.11", "nats-server 2.11.11"), ("(devel)", "an old nats-server")] {
        let err = find_with(version, "").unwrap_err();
        assert_eq!(err.reason, Reason::EngineUnsupported);
        assert!(
            err.message.contains(expected) && err.next_step().unwrap().contains("nats-server/releases"),
            "{err}"
        );
    }
    for (version, struct_tag) in [("v2.12.0", ""), ("(devel)", r#"json:"allow_atomic,omitempty""#)] {
        let err = find_with(version, struct_tag).unwrap_err();
        assert!(
            err.message.contains("can lose data"),
            "a supported server should only need to be named: {err}"
        );
    }
}

#[test]
fn deploying_nimsforest_also_ships_a_nats_server_binary_for_the_quorum_witness() {
    let dir = tempfile::tempdir().unwrap();
    write_executable(&dir, "forest-agent", X86);
    write_executable_with(&dir, "nims", NIMSFOREST);
    let server = |version: &str| format!("mod\tgithub.com/nats-io/nats-server/v2\t{version}\t");
    write_executable_with(&dir, "nats-server-x86_64", &server("v2.15.1"));
    let matching = write_executable_with(&dir, "nats-server", &server("v2.12.8"));
    let engine = EngineBinarySelectionConfig {
        binary: Some(BinaryLocation::File(dir.path().join("nims"))),
        ..EngineBinarySelectionConfig::default()
    };
    let binaries = find(&dir, &engine, CpuArchitecture::X86).unwrap().binaries;
    assert_eq!(binaries.engine_kind, EngineKind::Nimsforest);
    assert!(binaries.engine.file.starts_with("forest-x86_64-"), "{binaries:?}");
    let witness = binaries.witness.unwrap();
    assert!(witness.file.starts_with("nats-server-x86_64-"));
    assert_eq!(witness.sha256, Sha256::digest(fs::read(matching).unwrap()));
}

#[test]
fn configured_binary_of_the_other_engine_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    write_executable(&dir, "forest-agent", X86);
    for (kind, text) in [(EngineKind::NatsServer, NIMSFOREST), (EngineKind::Nimsforest, "")] {
        let binary = Some(BinaryLocation::File(write_executable_with(&dir, "engine", text)));
        let engine = EngineBinarySelectionConfig { kind: Some(kind), binary };
        assert_eq!(find(&dir, &engine, CpuArchitecture::X86).unwrap_err().reason, Reason::BinaryKind);
    }
}

#[test]
#[cfg_attr(not(target_env = "gnu"), ignore = "needs a test binary that links glibc")]
fn binary_that_needs_a_newer_glibc_than_the_nodes_os_image_is_rejected() {
    // The test binary serves as a sample that requires some glibc version.
    let test_binary = fs::read(std::env::current_exe().unwrap()).unwrap();
    let requirements = elf::parse_requirements(&test_binary).unwrap();
    let glibc = requirements.glibc.expect("the test binary links glibc");
    let platform_for = |image: &str| TargetPlatform {
        architecture: requirements.architecture,
        image: image.to_owned(),
        is_local: false,
        may_run_servers: false,
    };
    assert_eq!(
        validate_binary(NodeBinaryKind::Agent, "/x", &test_binary, &platform_for("unknown-image")),
        Ok(())
    );
    if elf::image_glibc_version("debian-11").is_some_and(|available| available < glibc) {
        let err = validate_binary(NodeBinaryKind::Agent, "/x", &test_binary, &platform_for("debian-11"))
            .unwrap_err();
        assert_eq!(err.reason, Reason::BinaryGlibc);
        assert!(err.message.contains(&format!("needs glibc {glibc}, but debian-11 has 2.31")), "{err}");
    }
}

#[test]
fn nats_server_download_is_offered_for_the_cpu_architecture_of_the_cloud_nodes() {
    let dir = tempfile::tempdir().unwrap();
    write_executable(&dir, "forest-agent", ARM);
    write_executable(&dir, "nats-server", X86);

    let err = find(&dir, &EngineBinarySelectionConfig::default(), CpuArchitecture::Arm).unwrap_err();

    let archive = format!("nats-server-v{}-linux-arm64.tar.gz", nats_release::DEFAULT_VERSION);
    assert!(
        err.next_step().unwrap().contains(&archive) && err.next_step().unwrap().contains("--yes"),
        "{err}"
    );
}

#[test]
fn cached_nats_server_release_is_used_when_the_one_in_path_is_too_old() {
    let dir = tempfile::tempdir().unwrap();
    write_executable(&dir, "forest-agent", ARM);
    let build_info = b"mod\tgithub.com/nats-io/nats-server/v2\tv2.10.27\t\n".to_vec();
    fs::write(write_executable(&dir, "nats-server", ARM), [executable(ARM), build_info].concat()).unwrap();
    fs::create_dir(dir.path().join("morpheus")).unwrap();
    let cached = write_executable(
        &dir,
        &format!("morpheus/nats-server-{}-aarch64", nats_release::DEFAULT_VERSION),
        ARM,
    );

    let binary_set = find(&dir, &EngineBinarySelectionConfig::default(), CpuArchitecture::Arm).unwrap();

    assert_eq!(binary_set.sources[1].source, BinarySource::File(cached));
}

#[test]
fn nats_server_download_for_the_quorum_witness_has_the_minor_version_nimsforest_embeds() {
    let dir = tempfile::tempdir().unwrap();
    write_executable(&dir, "forest-agent", X86);
    let engine = EngineBinarySelectionConfig {
        binary: Some(BinaryLocation::File(write_executable_with(&dir, "nims", NIMSFOREST))),
        ..EngineBinarySelectionConfig::default()
    };

    let err = find(&dir, &engine, CpuArchitecture::X86).unwrap_err();

    assert!(err.next_step().unwrap().contains("releases/download/v2.12."), "{err}");
}

#[test]
fn older_nats_server_for_remote_nodes_is_used_only_if_it_is_named() {
    let unversioned = "path\tgithub.com/nats-io/nats-server/v2 json:\"allow_atomic";
    for (contents, is_used) in [
        ("mod\tgithub.com/nats-io/nats-server/v2\tv2.12.8\t", false),
        ("mod\tgithub.com/nats-io/nats-server/v2\tv2.15.1\t", true),
        (unversioned, false),
        (&format!("{unversioned} $JS.API.META.RESCUE"), true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        write_executable(&dir, "forest-agent", X86);
        let binary = Some(BinaryLocation::File(write_executable_with(&dir, "nats-server", contents)));
        let named = EngineBinarySelectionConfig { binary, kind: None };

        let [found, named] = [EngineBinarySelectionConfig::default(), named]
            .map(|engine| find(&dir, &engine, CpuArchitecture::X86).is_ok());

        assert_eq!((found, named), (is_used, true), "{contents}");
    }
}

#[test]
fn agent_of_a_release_is_chosen_by_the_architecture_of_the_nodes() {
    let prefix = tempfile::tempdir().unwrap();
    let bin = prefix.path().join("bin");
    fs::create_dir(&bin).unwrap();
    fs::create_dir_all(prefix.path().join("lib/morpheus")).unwrap();
    write_executable(&prefix, "bin/forest-agent", X86);
    let env = EnvironmentVariables::from([("PATH", bin.to_str().unwrap())]);
    let err = search_binary("forest-agent", "aarch64", &env).unwrap_err();
    assert!(err.next_step().unwrap().contains("in a checkout on Linux for aarch64"), "{err}");

    for (architecture, machine) in [("aarch64", ARM), ("x86_64", X86)] {
        let bundled =
            write_executable(&prefix, &format!("lib/morpheus/forest-agent-{architecture}"), machine);
        assert_eq!(search_binary("forest-agent", architecture, &env), Ok(bundled));
    }
}

/// Returns an arm64 executable whose only segment names its dynamic linker.
fn dynamic_executable(interpreter: &str) -> Vec<u8> {
    let mut header = executable(ARM);
    // These are e_phoff, e_phentsize and e_phnum.
    (header[32], header[54], header[56]) = (64, 56, 1);
    let mut segment = vec![0; 56];
    // These are p_type (PT_INTERP), p_offset and p_filesz.
    (segment[0], segment[8], segment[32]) = (3, 120, u8::try_from(interpreter.len() + 1).unwrap());
    [header, segment, format!("{interpreter}\0").into_bytes()].concat()
}

#[tokio::test]
async fn nats_server_from_homebrew_or_termux_is_never_chosen_for_the_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let env = EnvironmentVariables::from([("PATH", path), ("XDG_CACHE_HOME", path)]);
    let downloader = NatsServerDownloader { ui: &Ui::non_interactive(), env: &env, dry_run: true };
    let server = write_executable(&dir, "nats-server", ARM);
    let version = nats_release::NIMSFOREST_VERSION;
    let build_info = format!("mod\tgithub.com/nats-io/nats-server/v2\tv{version}\t");
    let mach_o_magic = vec![0xcf, 0xfa, 0xed, 0xfe];
    for (header, expected) in [
        (mach_o_magic, None),
        (dynamic_executable("/system/bin/linker64"), None),
        (dynamic_executable("/lib/ld-linux-aarch64.so.1"), Some(server.clone())),
    ] {
        fs::write(&server, [&header, build_info.as_bytes()].concat()).unwrap();

        assert_eq!(search_binary("nats-server", "aarch64", &env).ok(), expected);
        let by_version = engine_binary::find_or_download_release(version, "aarch64", downloader);
        assert_eq!(by_version.await.unwrap().into_path(), expected);
        let standby =
            StandbyServerRequirement::default().find_or_download(vec![server.clone()], "aarch64", downloader);
        assert_eq!(standby.await.unwrap().into_path(), expected);
    }
}

#[tokio::test]
async fn missing_file_is_reported_without_an_option_because_a_spec_may_have_named_it() {
    let role = NodeBinaryKind::Engine(EngineKind::Nimsforest);
    let platform = platform(CpuArchitecture::X86);

    let error = BinaryWithSource::from_file(role, Path::new("/nonexistent"), &platform).await.err().unwrap();

    assert_eq!(error.message, "/nonexistent does not exist");
    assert_eq!(error.next_step(), Some("put the `forest` binary there, or correct the path"));
}

#[tokio::test]
async fn program_for_local_nodes_may_be_a_script_but_must_print_the_version_of_its_role() {
    let dir = tempfile::tempdir().unwrap();
    let agent = dir.path().join("agent");
    forest_basics::testing::write_script(&agent, "#!/bin/sh\necho forest-agent 0\n");
    let local = TargetPlatform { is_local: true, may_run_servers: true, ..platform(CpuArchitecture::X86) };
    let reason = async |role, path: &Path| {
        BinaryWithSource::from_file(role, path, &local).await.err().map(|error| error.reason)
    };

    assert_eq!(reason(NodeBinaryKind::Agent, &agent).await, None);
    assert_eq!(reason(NodeBinaryKind::Witness, &agent).await, Some(Reason::EngineNotExecutable));
    assert_eq!(reason(NodeBinaryKind::Agent, Path::new("/bin/true")).await, Some(Reason::AgentStart));
    assert_eq!(reason(NodeBinaryKind::Agent, Path::new("/nonexistent")).await, Some(Reason::BinaryMissing));
}
