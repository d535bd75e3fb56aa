use clap::Parser;
use forest_core::signed_document::UserCredentials;

use super::*;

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

/// Applies `user add grove shop FLAGS` once for each item of `runs`, and returns the resulting user.
fn user_after(runs: &[&str]) -> Result<ExternalNatsUser, CliError> {
    let mut spec = None;
    for flags in runs {
        spec = Some(parse_add(flags).unwrap().spec.apply(spec.as_ref())?);
    }
    let credentials = UserCredentials::default();
    Ok(ExternalNatsUser {
        name: "shop".parse().unwrap(),
        account: DEFAULT_ACCOUNT.to_owned(),
        spec: spec.unwrap(),
        credentials,
    })
}

fn permissions_after(runs: &[&str]) -> String {
    permissions::summary(&user_after(runs).unwrap().spec)
}

#[test]
fn flags_of_a_new_user_mean_the_same_as_its_keys_in_a_spec() {
    for (flags, keys) in [
        ("", ""),
        ("--unrestricted", "unrestricted: true"),
        ("--publish a --publish b --deny-publish c", "publish: { allow: [a, b], deny: [c] }"),
        ("--respond --respond=_INBOX_app", "respond: [_INBOX, _INBOX_app]"),
        (
            "--consume A/b --kv c=read --objects d=write",
            "consume: [A/b], kv: { c: read }, objects: { d: write }",
        ),
        ("--password-env SECRET --protocol mqtt", "password: '${SECRET}', protocols: [mqtt]"),
    ] {
        let mut spec = ForestSpec::parse(&format!("name: grove\nusers: {{ shop: {{ {keys} }} }}")).unwrap();
        let user = user_after(&[flags]).unwrap();
        assert_eq!(Some(&user.spec), spec.default_account.users.remove(&user.name).as_ref(), "{flags}");

        let command = permissions::add_command(&spec, &user);
        let suggested = command.strip_prefix("morpheus user add grove shop").unwrap().replace('\'', "");
        assert_eq!(user_after(&[&suggested]).unwrap(), user, "{command}");
    }
}

fn spec_with(keys: &str) -> ForestSpec {
    ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap()
}

/// Returns the account in which `user add grove shop FLAGS` puts the user.
fn account_after(spec: &ForestSpec, flags: &str) -> Result<String, CliError> {
    let args = parse_add(flags).unwrap();
    args.choose_account(spec, &args.spec.apply(None)?).map(str::to_owned)
}

#[test]
fn new_user_needs_an_account_only_if_the_default_one_is_unused() {
    let error = account_after(&spec_with("accounts: { sales: {} }"), "--unrestricted").unwrap_err();
    assert_eq!(error.next_step(), Some("repeat the command with --account sales"));

    for (keys, flags, account) in [
        ("accounts: { sales: {} }", "--account sales", "sales"),
        ("accounts: { sales: {} }", "--account default", "default"),
        ("accounts: { sales: {} }", "--system", "default"),
        ("accounts: { sales: { users: { shop: {} } } }", "", "sales"),
        ("accounts: { sales: {} }\nstreams: { ORDERS: {} }", "", "default"),
        ("", "", "default"),
    ] {
        assert_eq!(account_after(&spec_with(keys), flags).unwrap(), account, "{keys} {flags}");
    }
}

#[test]
fn last_user_of_the_default_account_can_be_added_again_as_advised() {
    let spec = spec_with("accounts: { sales: {} }");

    let command = permissions::add_command(&spec, &user_after(&["--unrestricted"]).unwrap());

    let flags = command.strip_prefix("morpheus user add grove shop").unwrap().replace('\'', "");
    assert_eq!(account_after(&spec, &flags).unwrap(), DEFAULT_ACCOUNT);
}

#[test]
fn user_add_flag_changes_only_its_own_list_of_a_limited_user() {
    for (flags, expected) in [
        ("", "publish a; subscribe b; kv k=read"),
        ("--publish c", "publish c; subscribe b; kv k=read"),
        ("--subscribe c", "publish a; subscribe c; kv k=read"),
        ("--kv l=write --respond", "publish a; subscribe b; respond _INBOX; kv l=write"),
        ("--no-publish", "subscribe b; kv k=read"),
        ("--no-publish --no-subscribe --no-kv", "nothing"),
        ("--unrestricted", UNRESTRICTED),
    ] {
        assert_eq!(permissions_after(&["--publish a --subscribe b --kv k=read", flags]), expected, "{flags}");
    }
}

#[test]
fn unrestricted_user_is_limited_to_what_both_directions_name() {
    for (flags, expected) in [
        ("", UNRESTRICTED),
        ("--publish a --subscribe >", "publish a; subscribe >"),
        ("--subscribe a --no-publish", "subscribe a"),
        ("--publish a --no-subscribe --no-respond", "publish a"),
    ] {
        assert_eq!(permissions_after(&["--unrestricted", flags]), expected, "{flags}");
    }
}

#[test]
fn user_add_refuses_to_limit_an_unrestricted_user_without_both_directions() {
    for flags in ["--no-respond", "--kv config=read", "--publish a", "--subscribe a", "--no-publish"] {
        assert_eq!(user_after(&["--unrestricted", flags]).unwrap_err().reason, Reason::Usage);
    }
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
fn advice_for_a_missing_seed_names_its_path_and_does_not_remove_the_user() {
    let keyring = ClientCredentialStore::for_forest(&grove(), &[("HOME", "/home/bob")].into()).unwrap();
    let advice = missing_seed_error(&grove(), &"admin".parse().unwrap(), &keyring).to_string();
    assert!(advice.contains("/home/bob/.config/morpheus/clients/grove/admin.nk"), "{advice}");
    assert!(!advice.contains("remove"), "{advice}");
}

#[test]
fn suggested_user_add_command_has_shell_quoted_permissions() {
    let command =
        permissions::add_command(&ForestSpec::new(grove()), &user_after(&["--publish orders.>"]).unwrap());
    assert!(command.contains("morpheus user add grove shop --publish='orders.>'"), "{command}");
}

#[test]
fn only_permissions_that_can_destroy_data_cause_a_warning() {
    let warns = |flags| user_after(&[flags]).unwrap().spec.destruction_warning().is_some();
    for flags in [
        "--publish >",
        "--publish *.API.>",
        "--publish $JS.API.STREAM.PURGE.A",
        "--publish > --deny-publish $JS.API.STREAM.DELETE.*",
    ] {
        assert!(warns(flags), "{flags}");
    }
    for flags in [
        "--publish orders.> --subscribe > --respond",
        "--publish $JS.API.CONSUMER.MSG.NEXT.s.c --publish $JS.ACK.> --publish *",
        "--publish > --deny-publish $JS.API.>",
        "--consume A/b --kv c=write --objects d=write",
    ] {
        assert!(!warns(flags), "{flags}");
    }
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
