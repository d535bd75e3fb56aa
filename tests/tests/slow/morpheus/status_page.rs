//! The page of `morpheus open` follows what happens to a forest while it is open.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;

use forest_tests::client::BlockingJetStreamTestClient;

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::status_page::OpenedStatusPage;
use crate::common::streams::create_compressed_orders;

/// More connections than a server lists in one response.
const SUBSCRIBERS: usize = 520;

#[test]
#[ignore = "slow: make test-slow"]
fn open_page_lists_every_client_and_notices_lost_backup_files_and_a_teardown() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    let addresses = cli.addresses("grove", 4222);
    create_compressed_orders(&BlockingJetStreamTestClient::connect(&addresses), 1);
    cli.run_ok(&["backup", "create", "grove"]);
    let page = OpenedStatusPage::start(&mut cli.command(&["open", "grove"]));

    let subscribe = |number| {
        let mut connection = TcpStream::connect(addresses[0]).unwrap();
        let lines = format!("CONNECT {{\"name\":\"listener-{number}\",\"verbose\":false}}\r\nSUB news 1\r\n");
        connection.write_all(lines.as_bytes()).unwrap();
        connection
    };
    let subscribers: Vec<_> = (0..SUBSCRIBERS).map(subscribe).collect();
    let rows: Vec<String> = (0..SUBSCRIBERS).map(|number| format!(">listener-{number}<")).collect();
    page.wait_for(&Vec::from_iter(rows.iter().map(String::as_str)));
    drop(subscribers);

    page.wait_for(&["verdict pass", ">all streams<"]);
    let repository = cli.run_ok(&["backup", "list", "grove"])["path"].take();
    fs::remove_dir_all(format!("{}/data", repository.as_str().unwrap())).unwrap();
    page.wait_for(&["verdict warn", "cannot be restored in full", "files are missing"]);

    cli.run_ok(&["teardown", "grove"]);
    page.wait_for(&[">Torn down<"]);
}
