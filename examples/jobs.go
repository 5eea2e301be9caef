// This program publishes a job, and then works until Ctrl-C or SIGTERM. It follows the rules of docs/clients/languages.md.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

type object map[string]any

// A handler's context ends when its lease is lost, because another worker may then have the message.
type handler func(context.Context, json.RawMessage) error

// A problem is a refusal that no retry can help.
type problem struct{ Code, Detail string }

func (p problem) Error() string { return p.Code + ": " + p.Detail }

const (
	lease       = 30 * time.Second
	concurrency = 4
)

var (
	// errHopeless, also when it is wrapped, makes a handler's message a dead letter.
	errHopeless = errors.New("hopeless")

	nodes  = []string{"http://localhost:8081", "http://localhost:8082", "http://localhost:8083"}
	moves  atomic.Int64 // from one node to the next
	client = http.Client{
		Timeout:       8 * time.Second,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
)

// post tries one node after the other for up to 20 seconds. After an error other than a problem, the outcome is unknown.
func post(path, key string, body object, result any) error {
	for deadline := time.Now().Add(20 * time.Second); ; {
		move := moves.Load()
		wait, err := try(nodes[move%int64(len(nodes))]+path, key, body, result)
		if wait == 0 || time.Now().Add(wait).After(deadline) {
			return err
		}
		moves.CompareAndSwap(move, move+1)
		time.Sleep(wait)
	}
}

// try sends the request to one node. It returns how long to wait before another try, or 0 if that is not needed or does not help.
func try(url, key string, body object, result any) (time.Duration, error) {
	const pause = 100 * time.Millisecond
	data, err := json.Marshal(body)
	if err != nil {
		return 0, problem{"bad_request", err.Error()}
	}
	request, err := http.NewRequest("POST", url, bytes.NewReader(data))
	if err != nil {
		return 0, problem{"bad_request", err.Error()}
	}
	request.Header.Set("Content-Type", "application/json")
	if key != "" {
		request.Header.Set("Idempotency-Key", key)
	}
	if token := os.Getenv("FALCONQ_TOKEN"); token != "" {
		request.Header.Set("Authorization", "Bearer "+token)
	}
	response, err := client.Do(request)
	if err != nil {
		return pause, err // The node died, or is not there.
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	switch status := response.StatusCode; {
	case err != nil:
		return pause, err
	case status == 408 || status == 429 || status == 502 || status == 503 || status == 504:
		seconds, _ := strconv.ParseUint(response.Header.Get("Retry-After"), 10, 16)
		return time.Duration(seconds)*time.Second + pause, fmt.Errorf("status %d: %.300q", status, text)
	case response.Header.Get("FalconQ-Node") == "":
		return 0, problem{"proxy_error", fmt.Sprint("something other than a node responded, with status ", status)}
	case status == 204: // There is nothing to deliver.
		return 0, nil
	case status >= 300:
		refusal := problem{"unknown", response.Status}
		_ = json.Unmarshal(text, &refusal)
		return 0, refusal
	}
	if err := json.Unmarshal(text, result); err != nil {
		return pause, err // The response was cut.
	}
	return 0, nil
}

// work handles one message after the other until stop ends or a pull is refused. It outlasts any outage.
func work(stop context.Context, topic, consumer string, handle handler) error {
	path := "/v1/topics/" + topic + "/consumers/" + consumer
	for stop.Err() == nil {
		var pulled struct {
			Deliveries []struct {
				Message json.RawMessage
				Lease   struct{ ID string }
			}
		}
		// The wait is short, because a worker that stops must not abandon a pull that may bring a message.
		err := post(path+"/pull", "", object{"waitMs": 1000, "leaseMs": lease.Milliseconds()}, &pulled)
		if _, isRefused := errors.AsType[problem](err); isRefused {
			return err
		} else if err != nil {
			log.Println("the pull will be retried:", err)
			time.Sleep(time.Second)
		}
		for _, delivery := range pulled.Deliveries {
			process(path+"/ack", delivery.Lease.ID, delivery.Message, handle)
		}
	}
	return nil
}

// process runs the handler, extends its lease meanwhile, and settles the message.
func process(path, id string, message json.RawMessage, handle handler) {
	held, end := context.WithCancel(context.Background())
	defer end()
	go func() {
		for {
			select {
			case <-held.Done():
				return
			case <-time.After(lease / 3):
				err := post(path, "", object{"extend": []object{{"id": id, "leaseMs": lease.Milliseconds()}}}, &object{})
				if refusal, ok := errors.AsType[problem](err); ok && refusal.Code == "lease_lost" {
					end()
				}
			}
		}
	}()
	outcome := object{"ack": []string{id}}
	if err := handle(held, message); errors.Is(err, errHopeless) {
		// A reason of more than 1,024 characters would be refused.
		outcome = object{"reject": []object{{"id": id, "reason": fmt.Sprintf("%.1024s", err)}}}
	} else if err != nil {
		log.Println("the handler failed:", err)
		outcome = object{"nack": []object{{"id": id}}}
	}
	if err := post(path, "", outcome, &object{}); err != nil {
		log.Println("the message may come again:", err)
	}
}

func build(held context.Context, message json.RawMessage) error {
	var job struct{ Build, Seconds int }
	if err := json.Unmarshal(message, &job); err != nil {
		return fmt.Errorf("%w: %s is not a job", errHopeless, message)
	}
	fmt.Println("building", job.Build)
	select {
	case <-time.After(time.Duration(job.Seconds) * time.Second): // This stands for the work.
		return nil
	case <-held.Done():
		fmt.Println("giving up", job.Build)
		return held.Err()
	}
}

func main() {
	if urls := os.Getenv("FALCONQ_URL"); urls != "" {
		nodes = strings.Split(urls, ",")
	}
	if err := post("/v1/topics/releases/messages", "build-18", object{"message": object{"build": 18}}, &object{}); err != nil {
		log.Fatal(err)
	}
	stop, stopAll := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	var workers sync.WaitGroup
	var exitCode atomic.Int32
	for range concurrency {
		workers.Go(func() {
			defer stopAll()
			if err := work(stop, "releases", "builder", build); err != nil {
				log.Println(err)
				exitCode.Store(1)
			}
		})
	}
	workers.Wait()
	os.Exit(int(exitCode.Load()))
}
