// Keeps a live copy of the settings below app/, and prints it whenever it changes.
package main

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"log"
	"os"
	"time"
)

// Keys and values that are not UTF-8 arrive in the base64 fields instead. This program prints them undecoded.
type entry struct {
	Change, Key, Value string
	KeyBase64          string `json:"key_base64"`
	ValueBase64        string `json:"value_base64"`
}

// list fills settings, and returns the position from which to watch for later changes.
func list(settings map[string]string) (string, error) {
	for query := ""; ; {
		var page struct {
			Items          []entry
			Next, Position string
		}
		err := call("GET", "kv?prefix=app/"+query, nil, &page, 15*time.Second)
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

	stream, err := send("GET", "watch?prefix=app/&after="+position, nil, time.Hour)
	if err != nil {
		return err
	}
	defer stream.Close()
	// An idle stream sends a line every five seconds, so a longer silence means that the machine is gone.
	silence := time.AfterFunc(20*time.Second, func() { stream.Close() })
	defer silence.Stop()
	for lines := bufio.NewReader(stream); ; {
		line, err := lines.ReadBytes('\n')
		if err != nil {
			return err
		}
		silence.Reset(20 * time.Second)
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
		err := follow()
		// Status 410 asks for a new list. Trying again does not fix a wrong password.
		var why refused
		if errors.As(err, &why) && why.status != 410 {
			log.Fatal(err)
		}
		log.Print("trying again: ", err)
		time.Sleep(time.Second)
	}
}
