//! Snapshot, size and validation tests of the user data.

use forest_cloud_init::{Engine, Fetch, UserData};
use forest_core::program::EngineKind;
use forest_core::secret::Secret;

use super::{download, example, rendered};

#[test]
fn user_data_with_all_options() {
    insta::assert_snapshot!(rendered(&example()));
}

#[test]
fn user_data_with_minimal_options() {
    let mut plan = example();
    plan.agent = Fetch { download: download("https://[2001:db8::1]/forest-agent"), login: false };
    plan.engine = Engine { kind: EngineKind::NatsServer, download: None };
    plan.witness = None;
    insta::assert_snapshot!(rendered(&plan));
}

#[test]
fn user_data_stays_within_40_lines_and_3_kib() {
    let text = rendered(&example());
    assert!(text.lines().count() <= 40, "{} lines", text.lines().count());
    assert!(text.len() <= 3 * 1024, "{} bytes", text.len());
}

#[test]
fn invalid_values_are_rejected_without_being_printed() {
    let refused = |change: &dyn Fn(&mut UserData)| {
        let mut plan = example();
        change(&mut plan);
        let err = plan.render().expect_err("the value is rejected").to_string();
        assert!(!err.contains("hunter2"), "{err}");
        err
    };
    let password = |text: &str| {
        let text = Secret::from(text);
        refused(&|plan| plan.share.password = text.clone())
    };
    assert_eq!(password(""), "the share's password is empty");
    assert_eq!(password("hunter2\nx"), "the share's password must be a single line of text");
    assert_eq!(password("hunter2\r"), "the share's password must be a single line of text");
    assert_eq!(password("hunter2\0"), "the share's password must be a single line of text");
    assert!(password(&"hunter2".repeat(74)).contains("512 bytes"));
    let url = |text: &str| refused(&|plan| plan.agent.download = download(text));
    assert_eq!(url("http://box.test/agent"), "the download URL of the agent must use https");
    assert!(url("https://u:hunter2@box.test/agent").contains("must not contain a user name"));
    assert!(refused(&|plan| plan.witness = Some(download("https://hunter2@x/"))).contains("of the witness"));
    assert!(refused(&|plan| plan.share.username = "a:hunter2".into()).contains("a colon"));
    assert!(refused(&|plan| plan.share.username.clear()).contains("is empty"));
    assert!(refused(&|plan| plan.share.source = "\\\\box\\backup".into()).contains("two slashes"));
    assert!(refused(&|plan| plan.share.source = "//box/backup\n".into()).contains("control character"));
    assert!(
        refused(&|plan| plan.share.source = format!("//box/{}", "x".repeat(40_000)))
            .contains("the limit is 32768")
    );
}

#[test]
fn debug_output_hides_the_share_password() {
    let plan = example();
    let shown = format!("{plan:?} {:?}", plan.render().unwrap());
    assert!(!shown.contains("horse"), "{shown}");
}
