//! Reads the frozen samples in `tests/formats` with the production readers, and checks that later formats are refused.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use forest_agent::testing::config::AgentSettings;
use forest_agent::testing::nimsforest::LeaderLease;
use forest_basics::binary::Sha256;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::testing::{assert_json_includes, parse_losslessly, read_sample, sample_path};
use forest_core::backup::{
    BackupDirectory, BackupIdentity, BackupRepository, BackupTrust, MANIFEST_FORMAT, SnapshotFileKind,
    decrypt_reader,
};
use forest_core::backup_location::BackupId;
use forest_core::cluster_record::{self, ClusterRecordFile};
use forest_core::health::{HealthReport, ParkCause};
use forest_core::keys::{NodeKey, OperatorKey, seal};
use forest_core::node_files::node_info;
use forest_core::output::{AgentEventsResponse, CheckStateOutput, LivenessResponse, ReadinessResponse};
use forest_core::registry::Registry;
use forest_core::rpc::{AnyAgentRequest, RpcMessage, ShareOverview, ShareRequest};
use forest_core::signed_document::{
    self, DocumentRejection, OperationOutcome, SignedForestDocument, TrustedDocument, ViewTokenAudience,
};
use forest_core::spec::{ForestSpec, MachineProviderKind};
use forest_core::streams::StreamInventory;
use forest_jetstream::snapshot::StreamBackupRecord;
use forest_shared_file::remote::ShareFailure;
use forest_shared_file::{RegistryLeaseHolder, SharedFile, SharedFilePaths};
use morpheus::testing::{CliConfig, EnvironmentVariables, find_schema};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// The directories of published releases, each with the digest of its files.
const FROZEN_DIRECTORIES: [(&str, &str); 2] = [
    ("0.1", "e2b603180bab324c8b72409187cc9dcf42f831411c381fccbc742bf11b31b49e"),
    ("0.2", "b5d98ae10609888f9f881a205a5c51559e65f0c6e85fffd6e2e4fc8eaea6a0d3"),
];

fn grove() -> ForestId {
    "grove".parse().unwrap()
}

fn first_node() -> NodeId {
    "grove-node-1".parse().unwrap()
}

fn backup_id() -> BackupId {
    "20270101-055744-768".parse().unwrap()
}

fn operator_key() -> OperatorKey {
    read_sample("0.1/operator/throwaway-operator.key").trim().parse().unwrap()
}

fn agent_settings() -> AgentSettings {
    AgentSettings::load(&sample_path("0.1/node/agent.yaml")).unwrap()
}

fn read_from_share<D: SharedFile>(paths: &SharedFilePaths) -> D {
    D::parse(read_sample(&format!("0.1/share/{}", paths.file)).as_bytes()).unwrap()
}

/// Returns the signed document, verified with the pins in agent.yaml.
fn sealed_document() -> TrustedDocument {
    let file: SignedForestDocument = read_from_share(&signed_document::document_paths(&grove()));
    file.verify(&grove(), &agent_settings().operator, None).unwrap()
}

fn parse_lines<T: Serialize + DeserializeOwned>(name: &str) -> Vec<T> {
    read_sample(name).lines().map(parse_losslessly).collect()
}

/// Returns a digest of the names and contents of the files below `path`.
fn digest_tree(path: &Path) -> Sha256 {
    if path.is_file() {
        return Sha256::digest(fs::read(path).unwrap());
    }
    let line =
        |entry: fs::DirEntry| format!("{} {}\n", entry.file_name().display(), digest_tree(&entry.path()));
    let mut lines: Vec<String> = fs::read_dir(path).unwrap().map(|entry| line(entry.unwrap())).collect();
    lines.sort();
    Sha256::digest(lines.concat())
}

#[test]
fn samples_of_published_releases_are_unchanged() {
    for (release, digest) in FROZEN_DIRECTORIES {
        assert_eq!(
            digest_tree(&sample_path(release)).to_string(),
            digest,
            "tests/formats/{release} has changed; restore it, and put new samples in a directory for this version"
        );
    }
}

#[test]
fn sample_spec_means_what_was_signed_for_it() {
    let mut spec = ForestSpec::parse(&read_sample("0.1/operator/spec.yaml")).unwrap();
    let signed = sealed_document().unseal(&operator_key());

    // The document has the variables elsewhere, and names the engine that was selected.
    assert_eq!(json!(spec.engine.env), json!(["SAMPLE_TOKEN"]));
    spec.engine = signed.content().spec.engine.clone();
    assert_eq!(json!(spec), json!(signed.content().spec));
}

#[test]
fn sample_config_files_keep_their_settings() {
    let env = EnvironmentVariables::from([("MORPHEUS_SERVER", "/usr/bin/nats-server")]);
    let text = read_sample("0.1/operator/config.yaml");
    let config = CliConfig::parse(&text, Path::new("config.yaml"), &env).unwrap();
    assert_eq!(config.provider, Some(MachineProviderKind::Hetzner));
    assert_eq!(config.engine.binary_path(), Some(Path::new("/usr/bin/nats-server")));

    let settings = agent_settings();
    assert_eq!(settings.node, first_node());
    assert_eq!(settings.poll_interval, Duration::from_secs(1));
    assert_eq!(settings.operator.min_counter, 3);
    assert!(settings.engine.data_dir.ends_with("grove-node-1/data"));
}

#[test]
fn config_files_may_declare_format_1_and_a_later_format_is_reported_before_its_keys() {
    let path = Path::new("file.yaml");
    let env = EnvironmentVariables::from([("HOME", "/home/ops")]);
    let errors = |header: &str| {
        let spec = ForestSpec::parse(&format!("{header}\nname: grove"));
        let agent = AgentSettings::parse(&format!("{header}\nforest_id: grove\nnode_id: n1"), path);
        let config = CliConfig::parse(header, path, &env);
        [
            spec.err().map(|err| err.to_string()),
            agent.err().map(|err| err.to_string()),
            config.err().map(|err| err.to_string()),
        ]
    };

    assert_eq!(errors("format_version: 1"), [None, None, None]);
    for error in errors("later_key: true\nformat_version: 99") {
        let error = error.unwrap();
        assert!(error.contains("format_version: the file has format 99"), "{error}");
    }
}

#[test]
fn schema_for_editors_accepts_only_the_supported_format() {
    let validator = jsonschema::validator_for(find_schema("spec").unwrap().as_value()).unwrap();
    assert!(validator.is_valid(&json!({"format_version": 1, "name": "grove"})));
    assert!(!validator.is_valid(&json!({"format_version": 99, "name": "grove"})));
}

#[test]
fn sample_node_info_is_still_written() {
    let written: Value = node_info::render_new(&grove(), &first_node()).parse().unwrap();
    assert_json_includes(&written, &read_sample("0.1/node/node-info.json").parse().unwrap());
}

#[test]
fn sample_node_key_is_admitted_and_unseals_the_secrets_but_not_the_root_key() {
    let key: NodeKey = read_sample("0.1/node/throwaway-node.key").parse().unwrap();
    let unsealed = sealed_document().unseal(&key);
    let document = unsealed.content();

    assert!(document.admits(&first_node(), key.public_key()));
    assert_eq!(document.env["SAMPLE_TOKEN"].expose(), "sample-token");
    assert_eq!(document.operations[0].outcome, Some(OperationOutcome::Finished));
    assert!(!document.root.has_key());
}

#[test]
fn sample_signed_document_loses_nothing_when_the_operator_signs_it_again() {
    let key = operator_key();
    let sample = sealed_document().unseal(&key);
    assert!(sample.content().root.has_key());

    let signed = sample.content().sign(&key).unwrap();

    let readable_parts = |document: &TrustedDocument| {
        let secrets: Value = document.export_secrets(&key).unwrap().expose().parse().unwrap();
        let file = json!(document.file());
        json!([file["document"]["public"], secrets["content"]])
    };
    assert_json_includes(&readable_parts(&signed), &readable_parts(&sample));
}

#[test]
fn later_format_of_the_signed_document_counts_only_with_a_valid_signature() {
    let verify = |text: &str| {
        SignedForestDocument::parse(text.as_bytes()).unwrap().verify(
            &grove(),
            &agent_settings().operator,
            None,
        )
    };
    let later = read_sample("future/grove.signed.json");
    assert_eq!(verify(&later), Err(DocumentRejection::UnknownFormat));
    assert_eq!(verify(&later.replace(": 99", ": 98")), Err(DocumentRejection::NotSigned));
}

#[test]
fn sample_registry_has_the_signed_entries_of_both_nodes() {
    let registry: Registry = read_from_share(&SharedFilePaths::default());
    let verified = registry.verified(sealed_document().content(), None);

    assert_eq!(verified.tampering, [""; 0]);
    assert_eq!(verified.registry.entries(&grove()).len(), 2);
    assert_eq!(verified.registry.entry(&grove(), &first_node()).unwrap().ip, "127.170.243.1");
}

#[test]
fn sample_cluster_record_is_signed_and_names_the_founder_and_the_witness() {
    let file: ClusterRecordFile = read_from_share(&cluster_record::file_paths(&grove()));
    let verified = file.verified(sealed_document().content(), None);

    assert_eq!(verified.problem, None);
    let record = verified.record.record().unwrap();
    assert_eq!(record.founder, "grove-node-1");
    assert_eq!(record.witness.as_ref().unwrap().name, "w-grove-node-1-1");
    assert!(record.has_named_accounts);
}

#[test]
fn sample_cluster_record_of_format_2_names_the_founder() {
    let file = ClusterRecordFile::parse(read_sample("0.2/share/secrets/grove.json").as_bytes()).unwrap();
    assert_eq!(file.record().unwrap().founder, "grove-node-1");
}

#[test]
fn sample_spec_of_release_0_2_keeps_its_new_keys() {
    let spec = ForestSpec::parse(&read_sample("0.2/operator/spec.yaml")).unwrap();
    assert!(spec.hetzner.load_balancer && spec.engine.declines_tunnel() && !spec.keeps_backups());
    assert_eq!(spec.clients.local_user_limit(), None);
}

#[test]
fn sample_signed_document_of_format_2_requires_the_tunnel() {
    let file =
        SignedForestDocument::parse(read_sample("0.2/share/secrets/grove.signed.json").as_bytes()).unwrap();
    let mut pins = agent_settings().operator;
    pins.instance = None;

    let document = file.verify(&grove(), &pins, None).unwrap().unseal(&operator_key());

    assert!(document.content().requires_tunnel && document.content().root.has_key());
}

/// Returns the `subject` and the `data` of each message in the sample of a stream.
fn stored_messages(stream: &str) -> Vec<(String, Vec<u8>)> {
    let sample: Value = read_sample(&format!("0.2/streams/{stream}.json")).parse().unwrap();
    let parse = |message: &Value| {
        (
            message["subject"].as_str().unwrap().to_owned(),
            BASE64_STANDARD.decode(message["data"].as_str().unwrap()).unwrap(),
        )
    };
    sample["messages"].as_array().unwrap().iter().map(parse).collect()
}

#[test]
fn sample_parked_event_has_a_known_cause() {
    let (subject, _) = stored_messages("RIVER").pop().unwrap();
    assert_eq!(subject.split('.').nth(2).unwrap().parse().ok(), Some(ParkCause::Undecodable));
}

#[test]
fn sample_stored_webhooks_are_unsealed_with_the_node_key() {
    let key: NodeKey = read_sample("0.2/node/throwaway-node.key").parse().unwrap();
    let unseal = |(_, sealed): &(String, Vec<u8>)| {
        String::from_utf8(seal::unseal_bytes(sealed, &key).unwrap()).unwrap()
    };

    let requests: Vec<_> = stored_messages("FOREST_WEBHOOKS").iter().map(unseal).collect();

    assert_eq!(requests.len(), 2);
    assert!(requests.iter().all(|request| request.contains(r#""target":"/shop""#)), "{requests:?}");
}

#[test]
fn sample_leases_name_their_holders() {
    let text = read_sample("0.1/share/lease.json");
    let holder = RegistryLeaseHolder::parse(text.as_bytes());
    let mut parsed = json!(holder.owner);
    parsed["since"] = holder.since.into();
    assert_json_includes(&parsed, &text.parse().unwrap());

    let mut sample: Value = read_sample("0.1/wire/leader-lease.json").parse().unwrap();
    serde_json::from_value::<LeaderLease>(sample.clone()).unwrap();
    // No agent reads these keys any more.
    for key in ["busy_components", "is_starting", "requested_meta_leader"] {
        sample.as_object_mut().unwrap().remove(key);
    }
    let lease: LeaderLease = parse_losslessly(&sample.to_string());
    assert_eq!(lease.holder, "grove-node-1");
}

#[test]
fn sample_backup_is_verified_and_decrypted_with_only_the_operator_key() {
    let share = BackupDirectory::at(&sample_path("0.1/share").canonicalize().unwrap()).unwrap();
    let repository = BackupRepository::on_share(Arc::new(share), &grove());
    let mut trust = BackupTrust::default();
    trust.operators.push(operator_key().public_key().clone());

    let backup = repository.verified(&backup_id(), &trust).unwrap();
    let stream = &backup.manifest.streams[0];
    let identities = [BackupIdentity::of_operator(&operator_key()).unwrap()];
    let mut snapshot_keys = BackupIdentity::of_ranges(&grove(), stream, &identities).unwrap();
    snapshot_keys.push(BackupIdentity::of_snapshot(&grove(), stream, &identities).unwrap());
    let decrypt = |path: String, digest| {
        let file = repository.open_checked(&path, digest).unwrap();
        let mut content = Vec::new();
        std::io::copy(&mut decrypt_reader(&snapshot_keys, file, &path).unwrap(), &mut content).unwrap();
        content
    };

    let record = String::from_utf8(decrypt(stream.path(SnapshotFileKind::Record), stream.record)).unwrap();
    let record: StreamBackupRecord = parse_losslessly(&record);
    assert_eq!(record.name, "ORDERS");
    assert_eq!(record.contents.messages, 3);
    assert_eq!(record.consumers[0].name, "billing");
    let s2_header = b"\xff\x06\x00\x00S2sTwO";
    assert_eq!(stream.ranges().len(), 2);
    assert!(stream.archive_files().all(|(path, digest)| decrypt(path, digest).starts_with(s2_header)));
}

#[test]
fn backup_in_a_later_format_is_not_reported_as_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let manifest = dir.path().join("grove").join(backup_id().manifest_path());
    fs::create_dir(dir.path().join("grove")).unwrap();
    let repository =
        BackupRepository::in_directory(Arc::new(BackupDirectory::at(dir.path()).unwrap()), &grove());

    for (format, reason) in [(99, Reason::ShareFormat), (MANIFEST_FORMAT, Reason::BackupCorrupt)] {
        fs::write(&manifest, json!({"format": format}).to_string()).unwrap();
        assert_eq!(repository.verified(&backup_id(), &BackupTrust::default()).unwrap_err().reason, reason);
    }
}

#[test]
fn sample_rpc_requests_and_messages_are_understood() {
    let requests = parse_lines::<AnyAgentRequest>("0.1/wire/rpc-requests.jsonl");
    let AnyAgentRequest::Upgrade(upgrade) = &requests[0] else { panic!("{:?}", requests[0]) };
    assert_eq!(upgrade.restart.wait, Duration::from_mins(1));

    let messages = parse_lines::<RpcMessage<CheckStateOutput>>("0.1/wire/rpc-messages.jsonl");
    assert!(matches!(messages.last(), Some(RpcMessage::Result(CheckStateOutput { format_version: 1, .. }))));
}

#[test]
fn sample_request_for_nimsforests_events_is_understood() {
    let requests = parse_lines::<AnyAgentRequest>("0.3/wire/queue-rpc-requests.jsonl");
    assert!(matches!(&requests[..], [AnyAgentRequest::QueueEvents(request)] if request.ids.len() == 3));
}

#[test]
fn sample_requests_for_the_messages_of_streams_are_understood() {
    let requests = parse_lines::<AnyAgentRequest>("0.3/wire/stream-rpc-requests.jsonl");
    assert!(matches!(requests[..], [AnyAgentRequest::ReadStream(_), AnyAgentRequest::ReplayJobs(_)]));
}

#[test]
fn sample_messages_of_the_built_in_share_are_understood() {
    let requests = parse_lines::<ShareRequest>("0.1/wire/share-requests.jsonl");
    assert!(matches!(requests.last(), Some(ShareRequest::DocumentAfter(6))));

    let responses = parse_lines::<Result<ShareOverview, ShareFailure>>("0.1/wire/share-overviews.jsonl");
    assert!(matches!(
        responses[..],
        [Ok(ShareOverview::Served(_)), Ok(ShareOverview::Cached { .. }), Err(_)]
    ));
}

#[test]
fn sample_http_responses_are_understood() {
    let report: HealthReport = parse_losslessly(&read_sample("0.1/http/health.json"));
    assert_eq!(report.status, HealthStatus::Pass);
    assert_eq!(report.signed_document, Some(sealed_document().content().version()));
    assert_eq!(report.stored_document, Some(sealed_document().summary()));

    parse_losslessly::<LivenessResponse>(&read_sample("0.1/http/livez.json"));
    parse_losslessly::<ReadinessResponse>(&read_sample("0.1/http/readyz.json"));
    parse_losslessly::<AgentEventsResponse>(&read_sample("0.1/http/events.json"));
    parse_losslessly::<StreamInventory>(&read_sample("0.1/http/streams.json"));
}

/// Losing no key also shows that the programs of that release, which require most keys, can read our responses.
#[test]
fn sample_http_responses_of_a_nimsforest_node_are_understood() {
    let report: HealthReport = parse_losslessly(&read_sample("0.2/http/health.json"));
    assert_eq!(report.nimsforest_events.unwrap().parked, Some(1));

    parse_losslessly::<AgentEventsResponse>(&read_sample("0.2/http/events.json"));
    parse_losslessly::<StreamInventory>(&read_sample("0.2/http/streams.json"));
}

#[test]
fn sample_view_token_is_accepted_on_its_day() {
    let pins = agent_settings().operator;
    let audience =
        ViewTokenAudience { forest: &grove(), instance: &pins.instance.unwrap(), node: &first_node() };
    let token = read_sample("0.1/wire/view-token.txt");
    assert!(audience.accepts(token.trim(), &pins.keys, "2026-12-29T17:00:00Z".parse().unwrap()));
}
