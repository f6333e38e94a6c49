// Calls the HTTP API with TLS and a login, and tries the next machine if one fails.
package main

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"time"
)

type object = map[string]any

var (
	urls, transport = configure()
	current         atomic.Int32
)

func configure() ([]string, *http.Transport) {
	urls := os.Getenv("QUORATE_URL")
	if urls == "" {
		urls = "http://127.0.0.1:4780"
	}
	config := &tls.Config{}
	if file := os.Getenv("QUORATE_CA"); file != "" {
		authority, err := os.ReadFile(file)
		if err != nil {
			log.Fatal(err)
		}
		config.RootCAs = x509.NewCertPool()
		config.RootCAs.AppendCertsFromPEM(authority)
	}
	return strings.Split(urls, ","), &http.Transport{TLSClientConfig: config}
}

// refused means that the request itself is at fault, so no other machine would accept it.
type refused struct {
	status  int
	problem string
}

func (r refused) Error() string { return fmt.Sprint(r.status, ": ", r.problem) }

func attempt(method, url string, body []byte, timeout time.Duration) (io.ReadCloser, error) {
	request, err := http.NewRequest(method, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	if user := os.Getenv("QUORATE_USER"); user != "" {
		request.SetBasicAuth(user, os.Getenv("QUORATE_PASSWORD"))
	}
	response, err := (&http.Client{Transport: transport, Timeout: timeout}).Do(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode < 300 {
		return response.Body, nil
	}
	defer response.Body.Close()
	problem, _ := io.ReadAll(response.Body)
	if response.StatusCode < 500 && response.StatusCode != http.StatusTooManyRequests {
		return nil, refused{response.StatusCode, string(problem)}
	}
	return nil, errors.New(string(problem))
}

// send returns the open response, which ends after the timeout. A request may arrive twice, so send only those that
// are safe to repeat.
func send(method, path string, body object, timeout time.Duration) (io.ReadCloser, error) {
	var encoded []byte
	if body != nil {
		encoded, _ = json.Marshal(body)
	}
	for tries := 0; tries < 60; tries++ {
		machine := current.Load()
		response, err := attempt(method, urls[machine]+"/v1/"+path, encoded, timeout)
		if err == nil || errors.As(err, &refused{}) {
			return response, err
		}
		log.Print(urls[machine], " has failed: ", err)
		current.Store((machine + 1) % int32(len(urls)))
		time.Sleep(500 * time.Millisecond)
	}
	return nil, errors.New("no machine answers")
}

// call sends body as JSON, and decodes the response into result. Both may be nil.
func call(method, path string, body object, result any, timeout time.Duration) error {
	response, err := send(method, path, body, timeout)
	if err != nil {
		return err
	}
	defer response.Close()
	text, err := io.ReadAll(response)
	if err != nil || result == nil {
		return err
	}
	return json.Unmarshal(text, result)
}
