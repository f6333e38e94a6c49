// Keeps a live copy of the settings below app/, and prints it whenever it changes.
package main

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"log"
	"net/http"
	"os"
	"time"
)

func baseURL() string {
	if url := os.Getenv("QUORATE_URL"); url != "" {
		return url
	}
	return "http://127.0.0.1:4780"
}

// Keys and values that are not UTF-8 arrive in the base64 fields instead. This program prints them undecoded.
type entry struct {
	Change, Key, Value string
	KeyBase64          string `json:"key_base64"`
	ValueBase64        string `json:"value_base64"`
}

func get(path string) (io.ReadCloser, error) {
	response, err := http.Get(baseURL() + "/v1/" + path)
	if err != nil {
		return nil, err
	}
	if response.StatusCode != http.StatusOK {
		defer response.Body.Close()
		problem, _ := io.ReadAll(response.Body)
		return nil, errors.New(string(problem))
	}
	return response.Body, nil
}

// list fills settings, and returns the position from which to watch for later changes.
func list(settings map[string]string) (string, error) {
	for query := ""; ; {
		body, err := get("kv?prefix=app/" + query)
		if err != nil {
			return "", err
		}
		var page struct {
			Items          []entry
			Next, Position string
		}
		err = json.NewDecoder(body).Decode(&page)
		body.Close()
		for _, item := range page.Items {
			settings[item.Key+item.KeyBase64] = item.Value + item.ValueBase64
		}
		if err != nil || page.Next == "" {
			return page.Position, err
		}
		query = "&page=" + page.Next
	}
}

func follow() error {
	settings, output := map[string]string{}, json.NewEncoder(os.Stdout)
	position, err := list(settings)
	if err != nil {
		return err
	}
	output.Encode(settings)

	stream, err := get("watch?prefix=app/&after=" + position)
	if err != nil {
		return err
	}
	defer stream.Close()
	for lines := bufio.NewReader(stream); ; {
		line, err := lines.ReadBytes('\n')
		if err != nil {
			return err
		}
		var event entry
		if bytes.HasPrefix(line, []byte("data: ")) {
			if err := json.Unmarshal(line[6:], &event); err != nil {
				return err
			}
		}
		switch event.Change {
		case "write":
			settings[event.Key+event.KeyBase64] = event.Value + event.ValueBase64
		case "delete":
			delete(settings, event.Key+event.KeyBase64)
		default:
			continue
		}
		output.Encode(settings)
	}
}

func main() {
	for {
		log.Print("trying again: ", follow())
		time.Sleep(time.Second)
	}
}
