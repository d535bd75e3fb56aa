//! `morpheus init cloud` turns an API token into a working config. It reuses or orders a Storage Box, and never orders
//! two.

use std::fs;

use forest_tests::apache::USER;
use forest_tests::cloud::laptop::said;
use forest_tests::cloud::{Behind, Canned, Cloud, Laptop, Said};
use forest_tests::hetzner::{Fault, Rule};
use forest_tests::nats;
use forest_tests::wait::until_value;
use serde_json::{Value, json};

use crate::common::cloud::{behind, well};

const CONFIG: &str = "fresh.yaml";

/// A CLI host that has only an API token.
struct Newcomer<'a>(&'a Cloud, &'a Laptop);

impl<'a> Newcomer<'a> {
    /// Removes all Storage Boxes from the project.
    fn new(cloud: &'a Cloud, laptop: &'a Laptop) -> Self {
        cloud.api.without_boxes();
        Self(cloud, laptop)
    }

    fn bare(&self, command: &mut std::process::Command) -> Said {
        said(command.env_remove("STORAGEBOX_PASSWORD").env("MORPHEUS_CONFIG", CONFIG))
    }

    fn run(&self, args: &[&str]) -> Said {
        self.bare(&mut self.1.command(args))
    }

    fn boxes(&self) -> Vec<Value> {
        self.0.api.world().all("storage_boxes")
    }

    fn accounts(&self) -> Vec<Value> {
        self.0.api.world().all("subaccounts")
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn init_and_plant_create_a_three_node_forest_from_only_a_token() {
    let (cloud, laptop) = behind(Behind::Machine);
    let newcomer = Newcomer::new(&cloud, &laptop);
    let asked = newcomer.run(&["init", "cloud"]).exits(2);
    assert!(asked.err.contains("bx11 (1 TB) in fsn1, 3.20 EUR a month"), "{asked:?}");
    assert_eq!(newcomer.boxes(), [Value::Null; 0], "no Storage Box should be ordered without confirmation");

    newcomer.run(&["init", "cloud", "--yes"]).exits(0);
    let [ordered] = &newcomer.boxes()[..] else { panic!("expected exactly one Storage Box") };
    assert_eq!(ordered["labels"], json!({"managed-by": "morpheus"}));
    assert_eq!(ordered["protection"]["delete"], true);
    let config = fs::read_to_string(laptop.path(CONFIG)).unwrap();
    assert!(config.contains("# Nodes have IPv6"), "the config's comments should be preserved");
    let [own] = &newcomer.accounts()[..] else { panic!("expected exactly one subaccount") };
    assert_eq!(own["home_directory"], "morpheus", "the CLI's subaccount should be confined to its directory");
    assert!(config.contains(own["username"].as_str().unwrap()), "{config}");
    newcomer.run(&["init", "cloud", "--yes"]).exits(1);

    newcomer.bare(&mut laptop.plant(&nats::server(), &["medium", "--name", "grove"])).exits(0);
    // Under load, a healthy node may briefly report a warning.
    until_value("all nodes are healthy", || newcomer.run(&["status", "grove"]), |said| said.code == Some(0));
    assert_eq!(newcomer.accounts().len(), 4, "the CLI and each node should have a subaccount");
    newcomer.run(&["teardown", "grove", "--yes"]).exits(0);
    assert_eq!(newcomer.boxes().len(), 1, "teardown should keep the Storage Box");
    assert_eq!(newcomer.accounts(), std::slice::from_ref(own));
}

#[test]
#[ignore = "slow: make test-full"]
fn init_resumes_after_a_failure_at_any_call_without_ordering_twice() {
    let (cloud, laptop) = well();
    let newcomer = Newcomer::new(&cloud, &laptop);
    let mut cut = 0;
    for calls in 0.. {
        cloud.api.inject(Rule::next(Fault::Refuse(403, "forbidden")).after(calls));
        let code = newcomer.run(&["init", "cloud", "--yes"]).code;
        assert_eq!(newcomer.boxes().len().max(1), 1);
        cloud.api.world().rules.clear();
        if code == Some(0) {
            break;
        }
        cut += 1;
        // Also test a call that takes effect but whose response is lost.
        cloud.api.inject(Rule::next(Fault::Lost).after(calls));
    }
    assert!(cut > 3 && newcomer.boxes().len() == 1, "{cut}");
    assert_eq!(newcomer.accounts().len(), 1);
    newcomer.run(&["check", "storage"]).exits(0);
    cloud.api.shut_boxes();
    let shut = newcomer.run(&["check", "storage"]).exits(1);
    assert!(shut.out.contains("off: WebDAV; morpheus check storage --fix"), "{shut:?}");
    newcomer.run(&["check", "storage", "--fix"]).exits(0);
    newcomer.run(&["check", "storage"]).exits(0);
}

#[test]
#[ignore = "slow: make test-full"]
fn init_enables_access_to_an_existing_storage_box_only_after_confirmation() {
    let (cloud, laptop) = behind(Behind::Canned(Canned::well()));
    let newcomer = Newcomer::new(&cloud, &laptop);
    let host = cloud.api.world().storage.1.clone();
    cloud.api.put_box("files", USER, &host);
    let run = |args: &[&str]| newcomer.run(&[&["init", "cloud", "--storage-box", "files"], args].concat());
    let asked = run(&[]).exits(2);
    assert!(asked.err.contains("switch on WebDAV, SMB, external reachability"), "{asked:?}");
    assert_eq!(newcomer.boxes()[0]["access_settings"]["webdav_enabled"], false);
    run(&["--yes"]).exits(0);
    let [found] = &newcomer.boxes()[..] else { panic!("expected only the existing Storage Box") };
    assert_eq!(found["access_settings"]["ssh_enabled"], false, "SSH access should stay disabled");
    assert_eq!(found["protection"]["delete"], false);
}
