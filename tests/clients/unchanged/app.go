// The application of app.py, with nats.go.
// Usage: app URL CONSUMER
package main

import (
	"fmt"
	"log"
	"os"
	"time"

	"github.com/nats-io/nats.go"
)

func work(js nats.JetStreamContext, name string) error {
	if _, err := js.Publish("moved."+name, []byte("job")); err != nil {
		return err
	}
	subscription, err := js.PullSubscribe("moved."+name, name, nats.Bind("MOVED", name))
	if err != nil {
		return err
	}
	defer subscription.Unsubscribe()
	messages, err := subscription.Fetch(1)
	if err != nil {
		return err
	}
	if err := messages[0].AckSync(); err != nil {
		return err
	}

	bucket, err := js.KeyValue("settings")
	if err != nil {
		return err
	}
	if _, err := bucket.PutString(name, "value"); err != nil {
		return err
	}
	_, err = bucket.Get(name)
	return err
}

func main() {
	client, err := nats.Connect(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	js, err := client.JetStream()
	if err != nil {
		log.Fatal(err)
	}
	for ; ; time.Sleep(500 * time.Millisecond) {
		if err := work(js, os.Args[2]); err != nil {
			log.Print(err)
		} else {
			fmt.Println("worked")
		}
	}
}
