use clap::Parser;
use forest_core::cluster_record::UserPermissions;
use forest_core::registry::SharedDocument as _;
use nkeys::KeyPair;
use serde_json::Value;

use super::*;
use crate::error::CliExitCode;

const UNRESTRICTED: &str = "unrestricted (every subject, including the JetStream API)";

#[derive(Debug, Parser)]
struct UserAddTestParser {
    #[command(flatten)]
    add: UserAddArgs,
}

fn parse_add(flags: &str) -> Result<UserAddArgs, clap::Error> {
    let args = ["add", "grove", "shop"].into_iter().chain(flags.split_whitespace());
    UserAddTestParser::try_parse_from(args).map(|command| command.add)
}

fn grove() -> ForestId {
    "grove".parse().unwrap()
}

fn new_key() -> PublicNkey {
    KeyPair::new_user().public_key().parse().unwrap()
}

/// Returns a forest's secrets whose only user is `shop`, with the stored form `entry`.
fn secrets_with_entry(entry: &Value) -> ClusterRecordDocument {
    ClusterRecordDocument::parse(json!({"clients": {"users": {"shop": entry}}}).to_string().as_bytes())
        .unwrap()
}

/// Applies `user add grove shop FLAGS` once for each item of `runs`, and returns the resulting user.
fn user_after(runs: &[&str]) -> Result<UserEntry, CliError> {
    let key = new_key();
    let mut secrets = ClusterRecordDocument::empty();
    for (index, flags) in runs.iter().enumerate() {
        let user = parse_add(flags).unwrap().updated_user(&grove(), &secrets, &key, index > 0)?;
        secrets = secrets.with_user(&user).unwrap_or(secrets);
    }
    require_user(&grove(), &secrets, &"shop".parse().unwrap())
}

fn permissions_after(runs: &[&str]) -> String {
    permissions::summary(&user_after(runs).unwrap().permissions)
}

#[test]
fn new_user_gets_only_what_its_flags_grant() {
    for (flags, expected) in [
        ("", UNRESTRICTED),
        ("--publish a --publish b", "publish a b; subscribe (none); respond (none)"),
        ("--subscribe a", "publish (none); subscribe a; respond (none)"),
        ("--respond --respond=_INBOX_app", "publish (none); subscribe (none); respond _INBOX.> _INBOX_app.>"),
        ("--no-respond", "publish (none); subscribe (none); respond (none)"),
    ] {
        assert_eq!(permissions_after(&[flags]), expected, "{flags}");
    }
}

#[test]
fn each_flag_changes_only_its_own_list_of_a_limited_user() {
    for (flags, expected) in [
        ("", "publish a; subscribe b; respond _INBOX.>"),
        ("--publish c", "publish c; subscribe b; respond _INBOX.>"),
        ("--subscribe c", "publish a; subscribe c; respond _INBOX.>"),
        ("--respond=_INBOX_c", "publish a; subscribe b; respond _INBOX_c.>"),
        ("--no-publish", "publish (none); subscribe b; respond _INBOX.>"),
        ("--no-subscribe", "publish a; subscribe (none); respond _INBOX.>"),
        ("--no-respond", "publish a; subscribe b; respond (none)"),
        ("--unrestricted", UNRESTRICTED),
    ] {
        assert_eq!(permissions_after(&["--publish a --subscribe b --respond", flags]), expected, "{flags}");
    }
}

#[test]
fn each_flag_changes_only_its_own_direction_of_an_unrestricted_user() {
    for (flags, expected) in [
        ("", UNRESTRICTED),
        ("--respond", UNRESTRICTED),
        ("--publish a", "publish a; subscribe >; respond (none)"),
        ("--subscribe a", "publish >; subscribe a; respond (none)"),
        ("--publish a --no-subscribe --no-respond", "publish a; subscribe (none); respond (none)"),
    ] {
        assert_eq!(permissions_after(&["", flags]), expected, "{flags}");
    }
}

#[test]
fn user_stays_limited_when_its_last_permission_is_withdrawn() {
    assert_eq!(
        permissions_after(&["--respond", "--no-respond", ""]),
        "publish (none); subscribe (none); respond (none)"
    );
}

#[test]
fn no_respond_is_rejected_for_an_unrestricted_user() {
    assert_eq!(user_after(&["", "--no-respond"]).unwrap_err().reason, Reason::Usage);
}

#[test]
fn contradictory_flags_and_unsafe_prefixes_are_rejected() {
    for flags in [
        "--unrestricted --publish a",
        "--unrestricted --no-respond",
        "--publish a --no-publish",
        "--subscribe a --no-subscribe",
        "--respond --no-respond",
        "--respond=$JS.API",
        "--respond=>",
    ] {
        assert!(parse_add(flags).is_err(), "{flags}");
    }
}

#[test]
fn add_does_not_replace_an_invalid_entry() {
    let key = new_key();
    let secrets = secrets_with_entry(&json!({"nkey": key.as_str(), "publish": "orders.>"}));
    let error = parse_add("").unwrap().updated_user(&grove(), &secrets, &key, false).unwrap_err();
    assert!(error.message.contains("morpheus user remove grove shop"), "{error}");
}

#[test]
fn add_does_not_restore_a_user_that_was_removed_concurrently() {
    let result =
        parse_add("").unwrap().updated_user(&grove(), &ClusterRecordDocument::empty(), &new_key(), true);
    assert_eq!(result.unwrap_err().reason, Reason::Busy);
}

#[test]
fn add_does_not_replace_a_user_that_was_created_concurrently() {
    let secrets = secrets_with_entry(&json!({"nkey": new_key().as_str(), "publish": ["a"]}));
    let result = parse_add("").unwrap().updated_user(&grove(), &secrets, &new_key(), false);
    assert_eq!(result.unwrap_err().reason, Reason::Busy);
}

#[test]
fn suggested_add_command_recreates_the_same_permissions() {
    for flags in ["", "--no-publish", "--publish a.> --publish $JS.ACK.> --subscribe b.* --respond"] {
        let user = user_after(&[flags]).unwrap();
        let command = permissions::add_command(&grove(), &user);
        let suggested = command.strip_prefix("morpheus user add grove shop ").unwrap().replace('\'', "");
        assert_eq!(user_after(&[&suggested]).unwrap().permissions, user.permissions, "{command}");
    }
}

#[test]
fn advice_for_replacing_a_key_includes_the_quoted_permissions() {
    let error = missing_seed_error(&grove(), &user_after(&["--publish orders.>"]).unwrap());
    assert!(error.message.contains("morpheus user add grove shop --publish='orders.>'"), "{error}");
}

#[test]
fn warnings_cover_the_jetstream_api_and_shared_inboxes() {
    let warnings = |flags| permissions::warnings(&user_after(&[flags]).unwrap().permissions).join("\n");
    assert_eq!(warnings("--publish orders.> --subscribe news.* --respond"), "");
    for flags in ["--publish >", "--publish *.>", "--publish a --publish $JS.API.CONSUMER.MSG.NEXT.s.c"] {
        assert!(warnings(flags).contains("JetStream API"), "{flags}");
    }
    for flags in ["--subscribe >", "--subscribe _INBOX.>"] {
        assert!(warnings(flags).contains("replies to other clients"), "{flags}");
    }
    assert_eq!(permissions::warnings(&UserPermissions::Unrestricted), [""; 0]);
}

#[test]
fn ineffective_respond_flag_causes_a_warning() {
    let flags = parse_add("--respond").unwrap().permissions;
    assert!(flags.warnings(&UserPermissions::Unrestricted).concat().contains("no effect"));
    assert!(flags.warnings(&flags.apply(None).unwrap()).concat().contains("cannot receive a request"));
}

#[test]
fn show_prints_the_key_and_the_permissions() {
    let key = new_key();
    let secrets =
        secrets_with_entry(&json!({"nkey": key.as_str(), "subscribe": ["time"], "respond": ["_INBOX"]}));
    let output = show_user(&grove(), &secrets, &"shop".parse().unwrap()).unwrap();
    let expected = format!(
        "user:     shop\n\
         nkey:     {key}\n\
         access:   publish (none); subscribe time; respond _INBOX.>\n\
         inbox:    _INBOX_shop\n\
         from:     any address"
    );
    assert_eq!(output.text, expected);
}

#[test]
fn show_lists_the_known_users_when_the_name_is_unknown() {
    let secrets = secrets_with_entry(&json!({"nkey": new_key().as_str()}));
    let error = show_user(&grove(), &secrets, &"shoq".parse().unwrap()).unwrap_err();
    assert_eq!(error.exit_kind(), CliExitCode::NotFound);
    assert!(
        error.message.starts_with("user `shoq` not found") && error.message.ends_with("known users: shop"),
        "{error}"
    );
}

#[test]
fn from_accepts_a_network_an_address_or_any() {
    assert_eq!(parse_network("any"), Ok(None));
    assert_eq!(parse_network("192.0.2.7").unwrap().unwrap().to_string(), "192.0.2.7/32");
    assert_eq!(parse_network("fd00::/8").unwrap().unwrap().to_string(), "fd00::/8");
    assert!(parse_network("home").unwrap_err().contains("192.0.2.0/24"));
}

#[test]
fn from_rejects_any_combined_with_a_network() {
    let office = parse_network("192.0.2.0/24").unwrap();
    assert_eq!(allowed_networks(&[office]), Ok(Some(vec!["192.0.2.0/24".to_owned()])));
    assert_eq!(allowed_networks(&[None]), Ok(None));
    assert_eq!(allowed_networks(&[office, None]).unwrap_err().reason, Reason::Usage);
}

#[test]
fn missing_ca_advises_waiting_only_before_the_bootstrap() {
    let id: ForestId = "grove".parse().unwrap();
    let now = jiff::Timestamp::now();
    let without_ca =
        ClusterRecordDocument::empty().bootstrap(&"grove-node-1".parse().unwrap(), "id", now).unwrap();
    let ca = forest_core::ca::CertificateAuthority::generate(&id, now).unwrap();

    assert!(missing_ca_message(&id, &ClusterRecordDocument::empty()).unwrap().contains("wait until"));
    let message = missing_ca_message(&id, &without_ca).unwrap();
    assert!(message.contains("plant a new forest") && !message.contains("wait"), "{message}");
    assert_eq!(missing_ca_message(&id, &without_ca.with_ca(&ca).unwrap()), None);
}
