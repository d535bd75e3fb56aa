// @if unprinted
//! The program that `morpheus user show --code rust` prints, beside those in the other languages.
//! `cli/src/commands/user/snippets/template.rs` explains the comments that start with `@`.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the program reports to a terminal")]
#![expect(clippy::disallowed_methods, reason = "the program cannot depend on forest-core for its pauses")]
// @end
// Rust. Save this program as src/main.rs, and run `cargo add async-nats futures rand tokio -F tokio/full`.
//
//   cargo run                 checks the connection
// @if publisher
//   cargo run publish TEXT    stores a message
// @end
// @if worker
//   cargo run work            prints messages and acknowledges them, so no other worker gets them
// @end

use std::time::Duration;

// @if jetstream
use async_nats::jetstream;
// @end
use async_nats::{Client, ConnectOptions, Error, ServerAddr};
// @if worker
use futures::TryStreamExt as _;
// @end

const SERVERS: &str = "tls://nats.example.org:4224";
// @if publisher
// @line undeclared: // The spec declares no stream for this subject. Make sure that one exists before you publish.
const SUBJECT: &str = "orders.example";
// @end
// @if worker
const STREAM: &str = "ORDERS";
const CONSUMER: &str = "billing";
// @end

async fn connect() -> Result<Client, Error> {
    let servers: Vec<ServerAddr> = SERVERS.split(',').map(str::parse).collect::<Result<_, _>>()?;
    let options = ConnectOptions::new()
        // @if key
        .nkey(std::fs::read_to_string("shop.nk")?.trim().to_owned())
        // @end
        // @line password: .user_and_password("shop".into(), std::env::var("SHOP_PASSWORD")?)
        // @if private_ca
        .add_root_certificates("ca.pem".into())
        // @end
        .name("shop")
        .custom_inbox_prefix("_INBOX_shop")
        .connection_timeout(Duration::from_secs(3))
        // A frozen node does not close its connections, so only unanswered pings reveal it.
        .ping_interval(Duration::from_secs(2));
    Ok(options.connect(servers).await?)
}

// @if publisher
/// Stores a message, and retries for 30 seconds. After an error, it may or may not be stored.
async fn publish(
    context: &jetstream::Context,
    subject: &str,
    data: &[u8],
    message_id: &str,
) -> Result<jetstream::publish::PublishAck, Error> {
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    loop {
        // Every attempt has the same ID, so the stream drops repeats within its duplicate_window.
        let message =
            jetstream::message::PublishMessage::build().message_id(message_id).payload(data.to_vec().into());
        let attempt = async { context.send_publish(subject.to_owned(), message).await?.await };
        let error: Error = match tokio::time::timeout(Duration::from_secs(1), attempt).await {
            Ok(Ok(ack)) => return Ok(ack),
            Ok(Err(error)) => error.into(),
            Err(timeout) => timeout.into(),
        };

        if std::time::Instant::now() > deadline {
            return Err(error);
        }
        eprintln!("retrying message {message_id}: {error}");
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

// @end
// @if worker
/// Passes each message of an existing pull consumer to `handle_message`, and acknowledges it if that succeeds.
async fn work(context: &jetstream::Context, stream: &str, consumer_name: &str) -> Result<(), Error> {
    let consumer = context.get_consumer_from_stream(consumer_name, stream).await?;
    loop {
        let message = match fetch(&consumer).await {
            Ok(Some(message)) => message,
            Ok(None) => continue,
            Err(error) => {
                eprintln!("retrying the fetch from {stream}/{consumer_name}: {error}");
                tokio::time::sleep(Duration::from_millis(250)).await;
                continue;
            }
        };

        match handle_message(&message).await {
            Ok(()) => message.ack().await?,
            Err(error) => eprintln!("a message was not acknowledged: {error}"),
        }
    }
}

async fn fetch(consumer: &jetstream::consumer::PullConsumer) -> Result<Option<jetstream::Message>, Error> {
    // A request can be lost when the consumer's leader changes, so a longer wait means a longer stall.
    let mut batch = consumer.batch().max_messages(1).expires(Duration::from_secs(1)).messages().await?;
    tokio::time::timeout(Duration::from_millis(1500), batch.try_next()).await?
}

async fn handle_message(message: &jetstream::Message) -> Result<(), Error> {
    // Workers must tolerate duplicates: a message can arrive again, even after it was acknowledged.
    // If a job can outlast the consumer's ack_wait, call message.ack_with(AckKind::Progress) while it runs.
    println!("received {}", String::from_utf8_lossy(&message.payload));
    Ok(())
}

// @end
#[tokio::main]
async fn main() -> Result<(), Error> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let client = connect().await?;
    // @if jetstream
    let context = jetstream::new(client.clone());
    // @end

    match args.as_slice() {
        [] => println!("connected"),
        // @if publisher
        [command, text] if command == "publish" => {
            // Prefer an ID that survives a restart of this program, such as an order number.
            let message_id = format!("{:032x}", rand::random::<u128>());
            let ack = publish(&context, SUBJECT, text.as_bytes(), &message_id).await?;
            println!("stored in {} at sequence {}", ack.stream, ack.sequence);
        }
        // @end
        // @if worker
        [command] if command == "work" => work(&context, STREAM, CONSUMER).await?,
        // @end
        _ => return Err("unknown arguments; the first lines of this program list its commands".into()),
    }
    Ok(client.flush().await?)
}
