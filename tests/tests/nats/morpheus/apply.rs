//! `morpheus apply` and `morpheus export` on a local forest.

use std::fs;
use std::path::Path;

use forest_core::spec::{ForestSpec, MachineProviderKind};
use forest_tests::command::run_with_timeout;
use forest_tests::signed;
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, planned_subjects};

const SPEC: &str = "name: grove\nnodes: 1\nusers: { shop: { publish: ['orders.>'] } }\n";

#[test]
#[ignore = "needs nats-server: make test"]
fn apply_creates_a_forest_once_and_removes_a_user_only_with_prune() {
    let cli = LocalForestCliFixture::new();
    let document = || signed::read_document(&cli.state.path().join("morpheus/local"), "grove");
    let seed =
        |user: &str| fs::read(cli.state.path().join(format!("config/morpheus/clients/grove/{user}.nk"))).ok();

    let plan = cli.apply_expecting("planned", SPEC, &["--dry-run"]);
    assert_eq!(planned_subjects(&plan, "add"), ["users.shop", "grove-node-1"]);
    assert_eq!((cli.run(&["export", "grove"]).0, seed("shop")), (Some(3), None));

    cli.apply_expecting("applied", SPEC, &[]);
    let shop_seed = seed("shop").unwrap();
    cli.apply_expecting("unchanged", SPEC, &[]);

    // This stands for a key that the teardown of an earlier forest has kept.
    let clients_dir = cli.state.path().join("config/morpheus/clients");
    fs::write(clients_dir.join("grove/app.nk"), &shop_seed).unwrap();
    cli.run_ok(&["user", "add", "grove", "app"]);
    assert_ne!(seed("app").unwrap(), shop_seed);
    let preserved = fs::read_dir(clients_dir.join("grove.replaced")).unwrap().next().unwrap().unwrap();
    assert_eq!(fs::read(preserved.path()).unwrap(), shop_seed);

    let with_app = document();
    let exported = run_with_timeout(&mut cli.raw_command(&["export", "grove"])).stdout;
    cli.apply_expecting("unchanged", &String::from_utf8(exported).unwrap(), &[]);
    let refusal = cli.apply_expecting("refused", SPEC, &[]);
    assert_eq!(planned_subjects(&refusal, "remove"), ["users.app"]);
    assert_eq!(document(), with_app);

    cli.apply_expecting("applied", SPEC, &["--prune"]);
    assert_eq!(cli.run_ok(&["export", "grove"])["users"], json!({"shop": {"publish": ["orders.>"]}}));
    assert_eq!((seed("shop"), seed("app")), (Some(shop_seed), None));
}

/// The example for Hetzner is planned against the simulated cloud, in the slow tests.
#[test]
#[ignore = "slow: make test-slow"]
fn every_local_example_can_be_planned() {
    let mut planned = 0;
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "yaml") {
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        let spec = ForestSpec::parse(&text).unwrap();
        if spec.provider == Some(MachineProviderKind::Hetzner) {
            continue;
        }
        let cli = LocalForestCliFixture::new();
        let secrets =
            text.split("${").skip(1).filter_map(|rest| Some((rest.split_once('}')?.0, "example-secret")));
        let output = run_with_timeout(cli.apply_command(&text, &["--dry-run"]).envs(secrets));
        assert!(output.status.success(), "{}: {output:?}", path.display());
        let plan: Value = serde_json::from_slice(&output.stdout).unwrap();

        let added = planned_subjects(&plan, "add");
        let count = |part: &str| added.iter().filter(|subject| subject.contains(part)).count();
        let streams = count("streams.") + count("kv.") + count("objects.");
        assert_eq!(count("-node-"), usize::from(spec.node_count().unwrap_or(1)), "{plan:#}");
        assert_eq!(count("users."), spec.users().len(), "{plan:#}");
        assert_eq!(count("${"), spec.server.secret_names().len(), "{plan:#}");
        assert_eq!(streams, spec.declared_streams().count(), "{plan:#}");
        planned += 1;
    }
    assert!(planned > 0);
}
