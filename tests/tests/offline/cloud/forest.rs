//! Plants and tears down a forest with a file system registry. The commands are interrupted after each API call, or run
//! concurrently.

use std::path::PathBuf;

use forest_core::id::ForestId;
use forest_core::registry::{
    Files, FsDoor, Limits, Owner, ReadError, Registry, SystemClock, UpdateError, UpdateOptions, read, update,
};
use morpheus::testing::args::Monitoring;
use morpheus::testing::forest::gifts::Gifts;
use morpheus::testing::forest::provider::{Edit, Ledger, change};
use morpheus::testing::forest::record::{self, Request, Worker};
use morpheus::testing::forest::shelf::{Programs, Shelved};
use morpheus::testing::forest::teardown::teardown as torn_down;
use morpheus::testing::provider::hetzner::fell::fell_all;
use morpheus::testing::provider::hetzner::forest::{Cloud, Kit};
use morpheus::testing::provider::hetzner::record::Plan;
use tempfile::TempDir;

use super::*;

/// A temporary directory that acts as the share.
struct Shelf(TempDir);

impl Shelf {
    fn new() -> Self {
        let shelf = Self(tempfile::tempdir().unwrap());
        std::fs::create_dir(shelf.0.path().join("secrets")).unwrap();
        shelf
    }

    fn door(&self) -> FsDoor {
        FsDoor::open(self.0.path(), None).unwrap()
    }

    fn secrets(&self) -> PathBuf {
        self.0.path().join("secrets/grove.json")
    }

    /// Writes the cluster record and a registry entry, as an agent would.
    fn agents_write(&self) {
        std::fs::write(self.secrets(), "{}").unwrap();
        self.update(&mut |registry| {
            let text = r#"{"id":"grove-node-1","ip":"2001:db8::1","forest_id":"grove"}"#;
            let mut value: serde_json::Value = serde_json::from_str(&render(registry)).unwrap();
            value["nodes"]["grove"] =
                serde_json::json!([serde_json::from_str::<serde_json::Value>(text).unwrap()]);
            Ok(Some(parse(&value.to_string())))
        })
        .unwrap();
    }

    fn plan(&self) -> Option<Plan> {
        Plan::find(&Ledger::read(self).unwrap(), &grove())
    }

    #[track_caller]
    fn is_empty(&self) {
        let registry = Ledger::read(self).unwrap();
        assert_eq!((registry.forest(&grove()), registry.entries(&grove()).len()), (None, 0));
        assert!(!self.secrets().exists());
    }
}

fn render(registry: &Registry) -> String {
    forest_core::registry::Document::render(registry)
}

fn parse(text: &str) -> Registry {
    forest_core::registry::Document::parse(text.as_bytes()).unwrap()
}

impl Ledger for Shelf {
    fn read(&self) -> Result<Registry, Failure> {
        match read(&self.door(), &SystemClock, &Limits::default(), &Files::default()) {
            Ok(snapshot) => Ok(snapshot.doc),
            Err(ReadError::Missing(_)) => Ok(parse("{}")),
            Err(err) => Err(Failure::new(err.reason(), err.to_string())),
        }
    }

    fn update(&self, change: Edit<'_>) -> Result<(), Failure> {
        let options = UpdateOptions { create_missing: true, ..UpdateOptions::default() };
        let owner = Owner::current("morpheus");
        match update(&self.door(), &SystemClock, &owner, &Limits::default(), &options, change) {
            Ok(_) => Ok(()),
            Err(UpdateError::Change(failure)) => Err(failure),
            Err(err) => panic!("{err}"),
        }
    }

    fn forget_secrets(&self, _: &ForestId) -> Result<(), Failure> {
        let _ = std::fs::remove_file(self.secrets());
        Ok(())
    }

    fn sweep(&self, _: &Registry, _: &ForestId, _: &[Shelved]) {}
}

fn grove() -> ForestId {
    "grove".parse().unwrap()
}

/// Runs the steps of `plant`, except the wait for health. `command` is the id that distinguishes one invocation from
/// another.
async fn plant(fake: &FakeHetzner, shelf: &Shelf, offers: &[Offer], command: &str) -> Result<(), Failure> {
    let api = client(fake);
    let cloud = Cloud { api: &api, ledger: shelf };
    let (location, planting) = ("fsn1".to_owned(), command.to_owned());
    let request = Request::<Option<Programs>> {
        provider: "hetzner",
        count: 2,
        location,
        planting,
        network: None,
        programs: None,
        monitoring: Monitoring::Open,
        gifts: Gifts::default(),
    };
    let (plan, nodes) =
        change(shelf, |registry| record::plant(registry, &grove(), &request, &Worker::current()))?;
    made(&cloud, &plan, nodes, offers).await
}

async fn grow(fake: &FakeHetzner, shelf: &Shelf, offers: &[Offer], count: u8) -> Result<(), Failure> {
    let api = client(fake);
    let cloud = Cloud { api: &api, ledger: shelf };
    let (plan, nodes) = more(shelf, count)?;
    made(&cloud, &plan, nodes, offers).await
}

/// Adds `count` nodes to the forest record.
fn more(shelf: &Shelf, count: u8) -> Result<(Plan, Vec<NodeId>), Failure> {
    change(shelf, |registry| record::grow(registry, &grove(), count, &Worker::current()))
}

async fn made(cloud: &Cloud<'_>, plan: &Plan, nodes: Vec<NodeId>, offers: &[Offer]) -> Result<(), Failure> {
    let key = Some(PublicKey { name: "laptop".to_owned(), text: "ssh-ed25519 AAAA me@here".to_owned() });
    let kit = Kit { offers, key, instructions: &|_: &NodeId| Secret::from("#cloud-config\n"), ipv4: false };
    cloud.raise(plan, nodes, &kit, LONG, &mut Progress::silent()).await.map(drop)
}

async fn teardown(fake: &FakeHetzner, shelf: &Shelf) -> Result<(), Failure> {
    let api = client(fake);
    let fell = async |registry: &Registry, plan: &Plan| fell_all(&api, registry, plan, LONG).await;
    torn_down(shelf, &grove(), fell).await.map(drop)
}

#[tokio::test]
async fn plant_and_teardown_complete_when_rerun_after_a_kill_at_any_call() {
    let offers = choice().await;
    let mut calls = 0;
    loop {
        let (fake, shelf) = (FakeHetzner::start(), Shelf::new());
        let planting = killed_after(&fake, calls, plant(&fake, &shelf, &offers, "first")).await;
        plant(&fake, &shelf, &offers, "second").await.unwrap();
        is_whole(&fake, 2);
        let plan = shelf.plan().unwrap();
        assert_eq!((plan.members.len(), plan.next_node, plan.planting.as_str()), (2, 3, "first"));
        shelf.agents_write();
        let falling = killed_after(&fake, calls, teardown(&fake, &shelf)).await;
        if falling {
            assert!(shelf.plan().is_some(), "the forest record should outlive the forest's resources");
            teardown(&fake, &shelf).await.unwrap();
        }
        is_empty(&fake);
        shelf.is_empty();
        assert_eq!(teardown(&fake, &shelf).await.unwrap_err().reason, Reason::ForestUnknown);
        if !planting && !falling {
            break;
        }
        calls += 1;
    }
    assert!(calls >= 10, "{calls} calls");
}

#[tokio::test]
async fn concurrent_plants_create_one_forest_and_concurrent_grows_add_up() {
    let (fake, shelf, offers) = (FakeHetzner::start(), Shelf::new(), choice().await);
    let (one, other) =
        tokio::join!(plant(&fake, &shelf, &offers, "one"), plant(&fake, &shelf, &offers, "other"));
    one.unwrap();
    other.unwrap();
    is_whole(&fake, 2);
    let (one, other) = tokio::join!(grow(&fake, &shelf, &offers, 2), grow(&fake, &shelf, &offers, 2));
    one.unwrap();
    other.unwrap();
    is_whole(&fake, 6);
    assert_eq!(shelf.plan().unwrap().next_node, 7);
    teardown(&fake, &shelf).await.unwrap();
    is_empty(&fake);
    shelf.is_empty();
}

/// A second CLI starts a teardown after each API call of `plant`, and both commands run to completion.
#[tokio::test]
async fn teardown_during_plant_leaves_no_resources() {
    let offers = choice().await;
    let (mut calls, mut cut) = (0, 0);
    loop {
        let (fake, shelf) = (FakeHetzner::start(), Shelf::new());
        let planting = plant(&fake, &shelf, &offers, "one");
        let tearing = async {
            while fake.world().requests < calls || shelf.plan().is_none() {
                tokio::task::yield_now().await;
                if whole(&fake) {
                    break;
                }
            }
            let made = whole(&fake);
            teardown(&fake, &shelf).await.map(|()| made)
        };
        let (planted, made) = tokio::join!(planting, tearing);
        let made = made.unwrap();
        if let Err(err) = planted {
            assert_eq!((err.reason, err.exit() as u8), (Reason::TornDown, 1), "after {calls} API calls: {err}");
            assert!(err.message.contains("forest grove was torn down by another command"), "{err}");
            cut += 1;
        }
        is_empty(&fake);
        shelf.is_empty();
        if made {
            break;
        }
        calls += 1;
    }
    assert!(calls >= 10 && cut >= 10, "{calls} API calls, {cut} plants interrupted");
}

/// Returns whether both servers are running.
fn whole(fake: &FakeHetzner) -> bool {
    let servers = fake.world().all("servers");
    servers.len() == 2 && servers.iter().all(|server| server["status"] == "running")
}

#[tokio::test]
async fn server_is_deleted_if_its_node_is_removed_during_creation() {
    let (fake, shelf, offers) = (FakeHetzner::start(), Shelf::new(), choice().await);
    plant(&fake, &shelf, &offers, "one").await.unwrap();
    let api = client(&fake);
    let cloud = Cloud { api: &api, ledger: &shelf };
    let (plan, nodes) = more(&shelf, 1).unwrap();
    let taking = async {
        while fake.world().all("servers").len() < 3 {
            tokio::task::yield_now().await;
        }
        let out = |registry: &Registry| {
            let mut value: serde_json::Value = serde_json::from_str(&render(registry)).unwrap();
            value["forests"]["grove"]["members"].as_array_mut().unwrap().pop();
            parse(&value.to_string())
        };
        shelf.update(&mut |registry| Ok(Some(out(registry)))).unwrap();
    };
    let (grown, ()) = tokio::join!(made(&cloud, &plan, nodes, &offers), taking);
    let err = grown.unwrap_err();
    assert_eq!(err.reason, Reason::TornDown);
    assert!(err.message.contains("grove-node-3 of forest grove was taken out"), "{err}");
    is_whole(&fake, 2);
}

#[tokio::test]
async fn teardown_cleans_up_after_a_token_expired_during_plant() {
    let (fake, shelf, offers) = (FakeHetzner::start(), Shelf::new(), choice().await);
    fake.inject(Rule::next(Fault::Refuse(401, "unauthorized")).after(9).always());
    let err = plant(&fake, &shelf, &offers, "one").await.unwrap_err();
    assert_eq!(err.reason, Reason::HetznerUnauthorized);
    assert!(shelf.plan().is_some());
    assert_eq!(teardown(&fake, &shelf).await.unwrap_err().reason, Reason::HetznerUnauthorized);
    assert!(shelf.plan().is_some(), "a failed teardown should keep the forest record");
    fake.world().rules.clear();
    teardown(&fake, &shelf).await.unwrap();
    is_empty(&fake);
    shelf.is_empty();
}
