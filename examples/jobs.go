package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"strconv"
	"sync/atomic"
	"time"
)

type object map[string]any

const lease = 30 * time.Second

var (
	nodes  = []string{"http://localhost:8081", "http://localhost:8082", "http://localhost:8083"}
	moves  atomic.Int64 // from one node to the next
	client = http.Client{Timeout: 30 * time.Second}
)

// post tries one node after the other for up to a minute.
func post(path, key string, body object, result any) error {
	for deadline := time.Now().Add(time.Minute); ; moves.Add(1) {
		wait, err := try(nodes[moves.Load()%int64(len(nodes))]+path, key, body, result)
		if wait == 0 || time.Now().After(deadline) {
			return err
		}
		time.Sleep(wait)
	}
}

// try sends the request to one node. It returns how long to wait before another try, or 0 if that is not needed or does not help.
func try(url, key string, body object, result any) (time.Duration, error) {
	data, err := json.Marshal(body)
	if err != nil {
		return 0, err
	}
	request, err := http.NewRequest("POST", url, bytes.NewReader(data))
	if err != nil {
		return 0, err
	}
	request.Header.Set("Content-Type", "application/json")
	if key != "" {
		request.Header.Set("Idempotency-Key", key)
	}
	response, err := client.Do(request)
	if err != nil {
		return 100 * time.Millisecond, err // The node died, or is not there.
	}
	defer response.Body.Close()
	switch response.StatusCode {
	case 200, 201:
		return 0, json.NewDecoder(response.Body).Decode(result)
	case 204: // There is nothing to deliver.
		return 0, nil
	}
	problem, _ := io.ReadAll(response.Body)
	switch response.StatusCode {
	case 429, 503, 504:
		seconds, _ := strconv.Atoi(response.Header.Get("Retry-After"))
		return time.Duration(seconds)*time.Second + 100*time.Millisecond, errors.New(string(problem))
	}
	return 0, errors.New(string(problem))
}

// work runs handle for each message, one after the other, and extends its lease meanwhile.
func work(topic, consumer string, handle func(json.RawMessage) error) error {
	path := "/v1/topics/" + topic + "/consumers/" + consumer
	settle := func(leases object) {
		if err := post(path+"/ack", "", leases, &object{}); err != nil {
			log.Println("the message may come again:", err)
		}
	}
	for {
		var pulled struct {
			Deliveries []struct {
				Message json.RawMessage
				Lease   struct{ ID string }
			}
		}
		err := post(path+"/pull", "", object{"waitMs": 20_000, "leaseMs": lease.Milliseconds()}, &pulled)
		if err != nil {
			return err
		}
		for _, delivery := range pulled.Deliveries {
			id := delivery.Lease.ID
			ended := make(chan error)
			go func(message json.RawMessage) { ended <- handle(message) }(delivery.Message)
			for isRunning := true; isRunning; {
				select {
				case <-time.After(lease / 3):
					settle(object{"extend": []object{{"id": id, "leaseMs": lease.Milliseconds()}}})
				case err := <-ended:
					isRunning = false
					if err == nil {
						settle(object{"ack": []string{id}})
					} else {
						settle(object{"nack": []object{{"id": id}}})
					}
				}
			}
		}
	}
}

func main() {
	build := object{"message": object{"build": 18}}
	if err := post("/v1/topics/builds/messages", "build-18", build, &object{}); err != nil {
		log.Fatal(err)
	}
	log.Fatal(work("builds", "builder", func(message json.RawMessage) error {
		fmt.Println("building", string(message))
		return nil
	}))
}
