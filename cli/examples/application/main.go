// Go, with nats.go. Save this program as main.go in a module, and run `go mod tidy`.
//
//	go run .                 checks the connection
//	@if publisher
//	go run . publish TEXT    stores a message
//	@end
//	@if worker
//	go run . work            prints messages and acknowledges them, so no other worker gets them
//	@end
package main

import (
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/nats-io/nats.go"
	// @if publisher
	"github.com/nats-io/nuid"
	// @end
)

const servers = "tls://nats.example.org:4224"

// @if publisher
// @line undeclared: // The spec declares no stream for this subject. Make sure that one exists before you publish.
const subject = "orders.example"

// @end
// @if worker
const stream = "ORDERS"
const consumer = "billing"

// @end
func connect() (*nats.Conn, error) {
	// @if key
	login, err := nats.NkeyOptionFromSeed("shop.nk")
	if err != nil {
		return nil, err
	}
	// @end
	// @line password: login := nats.UserInfo("shop", os.Getenv("SHOP_PASSWORD"))

	return nats.Connect(
		servers,
		login,
		// @if private_ca
		nats.RootCAs("ca.pem"),
		// @end
		nats.Name("shop"),
		nats.CustomInboxPrefix("_INBOX_shop"),
		// A frozen node does not close its connections, so only unanswered pings reveal it.
		nats.PingInterval(2*time.Second),
		nats.MaxPingsOutstanding(2),
		nats.MaxReconnects(-1),
		nats.ReconnectWait(500*time.Millisecond),
	)
}

// @if publisher
// publish stores a message, and retries for 30 seconds. After an error, it may or may not be stored.
func publish(client *nats.Conn, subject string, data []byte, messageID string) (*nats.PubAck, error) {
	jetstream, err := client.JetStream()
	if err != nil {
		return nil, err
	}

	deadline := time.Now().Add(30 * time.Second)
	for {
		// Every attempt has the same ID, so the stream drops repeats within its duplicate_window.
		ack, err := jetstream.Publish(subject, data, nats.MsgId(messageID), nats.AckWait(time.Second))
		if err == nil || client.IsClosed() || time.Now().After(deadline) {
			return ack, err
		}
		log.Printf("retrying message %s: %v", messageID, err)
		time.Sleep(250 * time.Millisecond)
	}
}

// @end
// @if worker
// work passes each message of an existing pull consumer to handle, and acknowledges it if that succeeds.
func work(client *nats.Conn, stream, consumer string, handle func(*nats.Msg) error) error {
	jetstream, err := client.JetStream()
	if err != nil {
		return err
	}
	info, err := jetstream.ConsumerInfo(stream, consumer)
	if err != nil {
		return err
	}
	subscription, err := jetstream.PullSubscribe(info.Config.FilterSubject, consumer, nats.Bind(stream, consumer))
	if err != nil {
		return err
	}

	for {
		// A request can be lost when the consumer's leader changes, so a longer wait means a longer stall.
		messages, err := subscription.Fetch(1, nats.MaxWait(time.Second))
		if client.IsClosed() {
			return nats.ErrConnectionClosed
		}
		if err != nil && !errors.Is(err, nats.ErrTimeout) {
			log.Printf("retrying the fetch from %s/%s: %v", stream, consumer, err)
			time.Sleep(250 * time.Millisecond)
		}

		for _, message := range messages {
			err := handle(message)
			if err == nil {
				err = message.Ack()
			}
			if err != nil {
				log.Printf("a message was not acknowledged: %v", err)
			}
		}
	}
}

func handleMessage(message *nats.Msg) error {
	// Workers must tolerate duplicates: a message can arrive again, even after it was acknowledged.
	// If a job can outlast the consumer's ack_wait, call message.InProgress() while it runs.
	fmt.Println("received", string(message.Data))
	return nil
}

// @end
func run(args []string) error {
	client, err := connect()
	if err != nil {
		return err
	}
	defer client.Close()

	switch {
	case len(args) == 0:
		fmt.Println("connected")
		return nil
	// @if publisher
	case len(args) == 2 && args[0] == "publish":
		// Prefer an ID that survives a restart of this program, such as an order number.
		ack, err := publish(client, subject, []byte(args[1]), nuid.Next())
		if err != nil {
			return err
		}
		fmt.Printf("stored in %s at sequence %d\n", ack.Stream, ack.Sequence)
		return nil
	// @end
	// @if worker
	case len(args) == 1 && args[0] == "work":
		return work(client, stream, consumer, handleMessage)
	// @end
	default:
		return errors.New("unknown arguments; the first lines of this program list its commands")
	}
}

func main() {
	if err := run(os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}
