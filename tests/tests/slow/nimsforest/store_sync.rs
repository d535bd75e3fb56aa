//! The agent syncs NimsForest's store, so a power failure loses only the last moments.

use std::fs;
use std::time::Duration;

use forest_tests::loop_disk::Ext4LoopDisk;
use forest_tests::nimsforest::{NimsforestFixture, NimsforestLoadPublisher};
use forest_tests::process;
use forest_tests::wait::{sleep_before_fault, wait_until};
use rustix::process::Signal;

use super::failover::kill_and_wait_for_restart;

const PAYMENTS: usize = 20;
/// The age from which a task must survive. The kernel writes data on its own only after 30 s.
const DURABLE_AGE: Duration = Duration::from_secs(2);
const LONG_INTERVAL: &str = "jetstream: { sync: 1h }";

/// A NimsForest node whose store has its own disk.
struct NodeWithDisk {
    /// Declared first, so that it is unmounted before the node's directory is deleted.
    disk: Ext4LoopDisk,
    forest: NimsforestFixture,
}

impl NodeWithDisk {
    /// Starts the node with the agent.yaml lines `config`.
    fn start(config: &str) -> Self {
        let mut forest = NimsforestFixture::new(1);
        let mut node = forest.next_node().config(config).prepare();
        let disk = Ext4LoopDisk::new(&node.path("jetstream"));
        node.start();
        forest.nodes.push(node);
        Self { disk, forest }
    }

    /// Starts the node after a power failure, which has emptied its runtime directory.
    fn boot(&mut self) {
        let node = &mut self.forest.nodes[0];
        fs::remove_dir_all(node.path("run")).unwrap();
        node.start();
    }

    /// Publishes payments, and returns their numbers once each has a task.
    fn finish_tasks(&self) -> Vec<u64> {
        self.forest.nodes[0].wait_until_healthy();
        let stats = NimsforestLoadPublisher::publish_backlog(&self.forest.network, 1, PAYMENTS, true);
        self.forest.wait_for_tasks(1, &stats.acknowledged);
        stats.acknowledged
    }

    /// Cuts the power, and returns the number of `payments` whose task is on the disk.
    fn tasks_after_power_failure(&self, payments: &[u64]) -> usize {
        let node = &self.forest.nodes[0];
        self.disk.cut_power();
        wait_until("all processes of the node have exited", || {
            let processes = node.processes();
            processes.iter().for_each(|(pid, _)| process::signal(*pid, Signal::KILL));
            processes.is_empty().then_some(())
        });
        self.disk.restore_power();
        let block =
            fs::read(node.path("jetstream/jetstream/$G/streams/HUMUS/msgs/1.blk")).unwrap_or_default();
        let block = String::from_utf8_lossy(&block);
        payments.iter().filter(|number| block.contains(&format!("cus_{number}"))).count()
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn store_is_synced_every_second_by_default() {
    let mut fixture = NodeWithDisk::start("");
    power_failure_keeps_the_tasks_that_finished_two_seconds_earlier(&mut fixture);
    failed_sync_is_reported_in_health(&fixture);
}

#[test]
#[ignore = "slow: make test-slow"]
fn store_is_synced_whenever_nimsforest_exits() {
    let mut fixture = NodeWithDisk::start(LONG_INTERVAL);
    stopped_agent_leaves_all_tasks_on_disk(&mut fixture);
    fixture.boot();
    long_sync_interval_keeps_only_the_tasks_of_a_nimsforest_that_has_exited(&fixture);
}

fn power_failure_keeps_the_tasks_that_finished_two_seconds_earlier(fixture: &mut NodeWithDisk) {
    let payments = fixture.finish_tasks();
    assert_eq!(fixture.forest.nodes[0].health()["jetstream"]["sync"], "1s");
    sleep_before_fault(DURABLE_AGE);

    fixture.forest.nodes[0].signal(Signal::KILL);
    fixture.forest.nodes[0].wait_for_exit();
    assert_eq!(fixture.tasks_after_power_failure(&payments), PAYMENTS);

    fixture.boot();
    fixture.finish_tasks();
    fixture.forest.wait_for_tasks(1, &payments);
}

/// This also shows that the simulation discards unsynced data, and therefore that the other tests can fail.
fn long_sync_interval_keeps_only_the_tasks_of_a_nimsforest_that_has_exited(fixture: &NodeWithDisk) {
    let earlier = fixture.finish_tasks();
    kill_and_wait_for_restart(&fixture.forest, 1);
    let later = fixture.finish_tasks();
    sleep_before_fault(DURABLE_AGE);

    fixture.forest.nodes[0].signal(Signal::KILL);
    assert_eq!(fixture.tasks_after_power_failure(&[earlier, later].concat()), PAYMENTS);
}

fn stopped_agent_leaves_all_tasks_on_disk(fixture: &mut NodeWithDisk) {
    let payments = fixture.finish_tasks();

    assert_eq!(fixture.forest.nodes[0].stop(), Some(0));

    assert_eq!(fixture.tasks_after_power_failure(&payments), PAYMENTS);
}

fn failed_sync_is_reported_in_health(fixture: &NodeWithDisk) {
    fixture.disk.cut_power();

    let check = fixture.forest.nodes[0].wait_for_reason("nats:jetstream", "store_sync_failed");
    assert!(check["output"].as_str().unwrap().contains("os error 5"), "{check}");
}
