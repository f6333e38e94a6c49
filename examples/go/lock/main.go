// Takes the lock "report", and writes a key on the condition that it still holds the lock.
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"time"
)

type object = map[string]any

func baseURL() string {
	if url := os.Getenv("QUORATE_URL"); url != "" {
		return url
	}
	return "http://127.0.0.1:4780"
}

// call sends body as JSON, and decodes the response into result. Both may be nil.
func call(method, path string, body object, result any) error {
	var encoded []byte
	if body != nil {
		encoded, _ = json.Marshal(body)
	}
	request, err := http.NewRequest(method, baseURL()+"/v1/"+path, bytes.NewReader(encoded))
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if response.StatusCode >= 300 {
		return errors.New(string(text))
	}
	if err != nil || result == nil {
		return err
	}
	return json.Unmarshal(text, result)
}

func report() error {
	// If this process dies or hangs, the lock is released ten seconds later.
	var lease struct{ ID string }
	if err := call("POST", "leases", object{"ttl": "10s", "key": "locks/report/"}, &lease); err != nil {
		return err
	}
	defer call("DELETE", "leases/"+lease.ID, nil, nil)
	go func() {
		for range time.Tick(3 * time.Second) {
			if err := call("POST", "leases/"+lease.ID+"/renew", nil, nil); err != nil {
				log.Print("cannot renew the lease: ", err)
			}
		}
	}()

	var lock struct {
		Key   string
		Token int64
	}
	if err := call("POST", "locks/report?wait=1m&lease="+lease.ID, nil, &lock); err != nil {
		return err
	}
	// Pass this fencing token to any other system that the lock protects. That system must reject older tokens.
	txn := object{
		"if":   []object{{"key": lock.Key, "created": lock.Token}},
		"then": []object{{"write": object{"key": "report/token", "value": fmt.Sprint(lock.Token)}}},
	}
	var result struct{ Held bool }
	if err := call("POST", "txn", txn, &result); err != nil {
		return err
	}
	if !result.Held {
		return errors.New("the lock was lost, so nothing was written")
	}
	fmt.Println("wrote the report with token", lock.Token)
	return nil
}

func main() {
	if err := report(); err != nil {
		log.Fatal(err)
	}
}
