// Takes the lock "report", and writes a key on the condition that it still holds the lock.
package main

import (
	"errors"
	"fmt"
	"log"
	"time"
)

const timeout = 15 * time.Second

func report() error {
	// If this process dies or hangs, the lock is released ten seconds later.
	var lease struct{ ID string }
	if err := call("POST", "leases", object{"ttl": "10s", "key": "locks/report/"}, &lease, timeout); err != nil {
		return err
	}
	defer call("DELETE", "leases/"+lease.ID, nil, nil, timeout)
	go func() {
		for range time.Tick(3 * time.Second) {
			if err := call("POST", "leases/"+lease.ID+"/renew", nil, nil, 2*time.Second); err != nil {
				log.Print("cannot renew the lease: ", err)
			}
		}
	}()

	var lock struct {
		Key   string
		Token int64
	}
	if err := call("POST", "locks/report?wait=1m&lease="+lease.ID, nil, &lock, time.Minute+timeout); err != nil {
		return err
	}
	// Pass this fencing token to any other system that the lock protects. That system must reject older tokens.
	txn := object{
		"if":   []object{{"key": lock.Key, "created": lock.Token}},
		"then": []object{{"write": object{"key": "report/token", "value": fmt.Sprint(lock.Token)}}},
	}
	var result struct{ Held bool }
	if err := call("POST", "txn", txn, &result, timeout); err != nil {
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
