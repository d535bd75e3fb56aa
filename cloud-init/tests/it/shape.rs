//! Snapshot, size and validation tests of the user data.

use forest_basics::binary::EngineKind;
use forest_basics::secret::Secret;
use forest_cloud_init::{AgentDownloadSource, CloudInitInputs, EngineInstallSource};
use forest_core::keys::NodeKey;

use super::{download, example_inputs, render};

#[test]
fn cloud_init_user_data_with_all_options_matches_its_snapshot() {
    insta::assert_snapshot!(render(&example_inputs()));
}

#[test]
fn cloud_init_user_data_with_minimal_options_matches_its_snapshot() {
    let mut inputs = example_inputs();
    inputs.agent = AgentDownloadSource {
        download: download("https://[2001:db8::1]/forest-agent"),
        uses_share_login: false,
    };
    inputs.engine = EngineInstallSource { kind: EngineKind::NatsServer, download: None };
    inputs.witness = None;
    inputs.operator = None;
    insta::assert_snapshot!(render(&inputs));
}

#[test]
fn cloud_init_user_data_stays_within_50_lines_and_3_kib() {
    // A host key has this size and these line breaks.
    let host_key = Secret::from(format!("{}\n", "k".repeat(56)).repeat(7));
    let node_key = Some(NodeKey::generate().unwrap().to_secret());
    let text = render(&CloudInitInputs { ssh_host_key: Some(host_key), node_key, ..example_inputs() });
    assert!(text.contains("\nssh_keys: {ed25519_private: \"kkk"), "{text}");
    assert!(text.lines().count() <= 50, "{} lines", text.lines().count());
    assert!(text.len() <= 3 * 1024, "{} bytes", text.len());
}

#[test]
fn invalid_cloud_init_inputs_are_rejected_without_printing_their_values() {
    let render_error = |change: &dyn Fn(&mut CloudInitInputs)| {
        let mut inputs = example_inputs();
        change(&mut inputs);
        let err = inputs.render().expect_err("the value is rejected").to_string();
        assert!(!err.contains("hunter2"), "{err}");
        err
    };
    let password = |text: &str| {
        let text = Secret::from(text);
        render_error(&|inputs| inputs.share.password = text.clone())
    };
    assert_eq!(password(""), "the share's password is empty");
    assert_eq!(password("hunter2\nx"), "the share's password must be a single line of text");
    assert_eq!(password("hunter2\r"), "the share's password must be a single line of text");
    assert_eq!(password("hunter2\0"), "the share's password must be a single line of text");
    assert!(password(&"hunter2".repeat(74)).contains("512 bytes"));
    let url = |text: &str| render_error(&|inputs| inputs.agent.download = download(text));
    assert_eq!(url("http://box.test/agent"), "the download URL of the agent must use https");
    assert!(url("https://u:hunter2@box.test/agent").contains("must not contain a user name"));
    assert!(
        render_error(&|inputs| inputs.witness = Some(download("https://hunter2@x/")))
            .contains("of the witness")
    );
    assert!(render_error(&|inputs| inputs.share.username = "a:hunter2".into()).contains("a colon"));
    assert!(render_error(&|inputs| inputs.share.username.clear()).contains("is empty"));
    assert!(render_error(&|inputs| inputs.share.source = "\\\\box\\backup".into()).contains("two slashes"));
    assert!(
        render_error(&|inputs| inputs.share.source = "//box/backup\n".into()).contains("control character")
    );
    assert!(
        render_error(&|inputs| inputs.share.source = format!("//box/{}", "x".repeat(40_000)))
            .contains("the limit is 32768")
    );
}

#[test]
fn debug_output_of_cloud_init_inputs_hides_the_file_share_password() {
    let inputs = example_inputs();
    let debug_output = format!("{inputs:?} {:?}", inputs.render().unwrap());
    assert!(!debug_output.contains("horse"), "{debug_output}");
}
