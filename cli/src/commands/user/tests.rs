use clap::Parser;
use forest_core::cluster_record::{PublicNkey, UserPermissions};
use nkeys::KeyPair;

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

/// Returns the settings after `user add grove shop FLAGS` has created the user with `key`.
fn clients_with_user(key: &PublicNkey, flags: &str) -> ExternalClientSettings {
    let user = UserEntry { key: key.clone(), ..user_after(&[flags]).unwrap() };
    ExternalClientSettings { users: vec![user], ..ExternalClientSettings::default() }
}

/// Applies `user add grove shop FLAGS` once for each item of `runs`, and returns the resulting user.
fn user_after(runs: &[&str]) -> Result<UserEntry, CliError> {
    let mut permissions = None;
    for flags in runs {
        permissions = Some(parse_add(flags).unwrap().permissions.apply(permissions.as_ref())?);
    }
    Ok(UserEntry { name: "shop".parse().unwrap(), key: new_key(), permissions: permissions.unwrap() })
}

fn permissions_after(runs: &[&str]) -> String {
    permissions::summary(&user_after(runs).unwrap().permissions)
}

#[test]
fn new_nats_user_gets_only_the_permissions_that_its_command_line_flags_grant() {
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
fn user_add_flag_changes_only_its_own_publish_subscribe_or_respond_list_of_a_limited_user() {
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
fn limiting_publish_of_an_unrestricted_user_leaves_subscribe_open_and_vice_versa() {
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
fn nats_user_does_not_become_unrestricted_when_its_last_permission_is_withdrawn() {
    assert_eq!(
        permissions_after(&["--respond", "--no-respond", ""]),
        "publish (none); subscribe (none); respond (none)"
    );
}

#[test]
fn user_add_rejects_the_no_respond_flag_for_a_user_with_unrestricted_permissions() {
    assert_eq!(user_after(&["", "--no-respond"]).unwrap_err().reason, Reason::Usage);
}

#[test]
fn user_add_rejects_contradictory_permission_flags_and_unsafe_reply_subject_prefixes() {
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
fn suggested_user_add_command_recreates_the_same_nats_permissions() {
    for flags in ["", "--no-publish", "--publish a.> --publish $JS.ACK.> --subscribe b.* --respond"] {
        let user = user_after(&[flags]).unwrap();
        let command = permissions::add_command(&grove(), &user);
        let suggested = command.strip_prefix("morpheus user add grove shop ").unwrap().replace('\'', "");
        assert_eq!(user_after(&[&suggested]).unwrap().permissions, user.permissions, "{command}");
    }
}

#[test]
fn missing_nkey_seed_error_suggests_a_user_add_command_with_shell_quoted_permissions() {
    let error = missing_seed_error(&grove(), &user_after(&["--publish orders.>"]).unwrap());
    assert!(error.message.contains("morpheus user add grove shop --publish='orders.>'"), "{error}");
}

#[test]
fn user_permissions_that_cover_the_jetstream_api_or_shared_inboxes_cause_a_warning() {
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
fn user_add_warns_if_the_respond_flag_is_redundant_or_the_user_cannot_receive_requests() {
    let flags = parse_add("--respond").unwrap().permissions;
    assert!(flags.warnings(&UserPermissions::Unrestricted).concat().contains("no effect"));
    assert!(flags.warnings(&flags.apply(None).unwrap()).concat().contains("cannot receive a request"));
}

#[test]
fn user_show_prints_the_public_nkey_and_the_permissions() {
    let key = new_key();
    let clients = clients_with_user(&key, "--subscribe time --respond");
    let output = show_user(&grove(), &clients, &"shop".parse().unwrap()).unwrap();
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
fn user_show_lists_the_known_users_when_the_name_is_unknown() {
    let clients = clients_with_user(&new_key(), "");
    let error = show_user(&grove(), &clients, &"shoq".parse().unwrap()).unwrap_err();
    assert_eq!(error.exit_kind(), CliExitCode::NotFound);
    assert!(
        error.message.starts_with("user `shoq` not found") && error.message.ends_with("known users: shop"),
        "{error}"
    );
}

#[test]
fn allowed_client_source_flag_accepts_a_cidr_network_an_ip_address_or_the_word_any() {
    assert_eq!(parse_network("any"), Ok(None));
    assert_eq!(parse_network("192.0.2.7").unwrap().unwrap().to_string(), "192.0.2.7/32");
    assert_eq!(parse_network("fd00::/8").unwrap().unwrap().to_string(), "fd00::/8");
    assert!(parse_network("home").unwrap_err().message.contains("192.0.2.0/24"));
}

#[test]
fn allowed_client_source_flag_rejects_the_word_any_combined_with_a_cidr_network() {
    let office = parse_network("192.0.2.0/24").unwrap();
    assert_eq!(allowed_networks(&[office]), Ok(Some(vec!["192.0.2.0/24".to_owned()])));
    assert_eq!(allowed_networks(&[None]), Ok(None));
    assert_eq!(allowed_networks(&[office, None]).unwrap_err().reason, Reason::Usage);
}
