//! The storage of backups in a bucket, against real S3 servers.

use std::fs;
use std::io::{Read as _, Write as _};
use std::sync::Arc;

use forest_basics::http::TrustRoots;
use forest_basics::reason::Reason;
use forest_core::backup::{BackupStorage as _, S3Storage, WritableBackupStorage as _, WritableRepository};
use forest_core::backup_location::BucketAccess;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::s3_server::{BACKUP_URL, Direction, LOCKED_URL, ROOT_KEY, S3Implementation, S3Server};
use forest_tests::tls_front::TlsFront;

use crate::common::cloud::healthy_cloud;
use crate::common::s3::recover_from_total_loss;

fn open(access: &BucketAccess) -> S3Storage {
    S3Storage::new(access, || TrustRoots::Empty).unwrap()
}

fn transfers_are_repeated_and_refusals_name_their_cause(implementation: S3Implementation) {
    let server = S3Server::start(implementation);
    let storage = open(&server.access(BACKUP_URL, ROOT_KEY));
    // One object needs a single request, and the other has two parts and ends exactly with its second range.
    for size in [1 << 20, 8 << 20] {
        let content: Vec<u8> = (0..251).cycle().take(size).collect();
        let path = format!("grove/data/{size}");
        server.break_connections(Direction::Upload, 500_000, 2);
        let mut writer = storage.create(&path).unwrap();
        writer.write_all(&content).and_then(|()| writer.flush()).unwrap();
        assert_eq!(server.remaining_breaks(), 0);

        server.break_connections(Direction::Download, 300_000, 2);
        let mut read = Vec::new();
        storage.open(&path).unwrap().read_to_end(&mut read).unwrap();
        assert!(read == content && server.remaining_breaks() == 0);
    }
    storage.create("grove/data/abandoned").unwrap().write_all(&vec![0; 6 << 20]).unwrap();
    assert_eq!(storage.list("grove/data").unwrap(), ["1048576", "8388608"]);
    assert_eq!(storage.list_backups("grove").unwrap(), [""; 0]);

    let probe = |url, key| {
        WritableRepository::in_directory(Arc::new(open(&server.access(url, key))), &"grove".parse().unwrap())
            .probe()
    };
    assert!(probe(BACKUP_URL, ROOT_KEY).unwrap().can_delete);
    let mut doubled = server.access(BACKUP_URL, ROOT_KEY);
    doubled.endpoint = Some(format!("{}/{}", server.endpoint(), doubled.url.bucket));
    let unlisted = WritableRepository::in_directory(Arc::new(open(&doubled)), &"grove".parse().unwrap());
    let error = unlisted.probe().unwrap_err();
    assert!(error.remedy().contains("the endpoint contains the bucket's name"), "{error:?}");
    for (url, key, reason, cause) in [
        (BACKUP_URL, [ROOT_KEY[0], "wrong"], Reason::BackupDenied, "the secret access key is wrong"),
        (BACKUP_URL, ["unknown", ROOT_KEY[1]], Reason::BackupDenied, "does not know the access key"),
        ("s3://missing", ROOT_KEY, Reason::BackupStorage, "the bucket does not exist"),
    ] {
        let error = probe(url, key).unwrap_err();
        assert!(
            error.reason == reason && error.message.contains(cause) && error.message.contains(url),
            "{error:?}"
        );
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn minio_transfers_are_repeated_and_refusals_name_their_cause() {
    transfers_are_repeated_and_refusals_name_their_cause(S3Implementation::Minio);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn bucket_with_a_default_retention_accepts_small_and_large_objects() {
    let server = S3Server::start(S3Implementation::Minio);
    server.add_locked_bucket();
    let storage = open(&server.access(LOCKED_URL, ROOT_KEY));

    for size in [0, 1000, 6 << 20] {
        let path = format!("grove/data/{size}");
        let mut writer = storage.create(&path).unwrap();
        writer.write_all(&vec![7; size]).and_then(|()| writer.flush()).unwrap();

        assert_eq!(storage.info(&path).unwrap().bytes, size as u64);
    }
    WritableRepository::in_directory(Arc::new(storage), &"grove".parse().unwrap()).probe().unwrap();
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn amazon_is_reached_from_a_network_that_has_only_ipv6() {
    let server = S3Server::start(S3Implementation::Minio);
    let (cloud, cli) = healthy_cloud();
    // Amazon's other names have no IPv6 address.
    let amazon = TlsFront::start(&cloud, &["s3.dualstack.us-east-1.amazonaws.com"], server.proxy_address());
    let roots = [&amazon.ca_file, &cloud.storage.certificate_path()].map(|path| fs::read(path).unwrap());
    fs::write(cli.path("roots.pem"), roots.concat()).unwrap();

    let mut list = cli.command(&["backup", "list", "grove", "--from", BACKUP_URL]);
    list.envs(server.operator_env()).env_remove("AWS_ENDPOINT_URL").env("SSL_CERT_FILE", "roots.pem");

    run_command(&mut list).assert_exit_code(0);
    assert!(server.take_read_count() > 0);
}

#[test]
#[ignore = "slow: make test-slow"]
fn rclone_transfers_are_repeated_and_refusals_name_their_cause() {
    transfers_are_repeated_and_refusals_name_their_cause(S3Implementation::Rclone);
}

#[test]
#[ignore = "slow: make test-slow"]
fn clients_continue_with_their_old_files_after_a_total_loss() {
    recover_from_total_loss(&S3Server::start(S3Implementation::Minio), 1);
}
