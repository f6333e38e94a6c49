// Checks a receipt with Go's own code for signed notes and transparency logs.
//
//	verifier LEDGER-FILE RECEIPT
//
// This shows that the formats are standard. It requires signatures from 2f+1 of the machines in the current ledger file.
package main

import (
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"

	"golang.org/x/mod/sumdb/note"
	"golang.org/x/mod/sumdb/tlog"
)

type member struct{ Key string }

type ledger struct {
	Founding   struct{ Machines []member }
	Amendments []struct {
		Motion struct {
			Action struct {
				Replace *struct {
					Seat   int
					Member member
				}
			}
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func verifiers(path string) []note.Verifier {
	var file ledger
	must(0, json.Unmarshal(must(os.ReadFile(path)), &file))
	for _, amendment := range file.Amendments {
		if replace := amendment.Motion.Action.Replace; replace != nil {
			file.Founding.Machines[replace.Seat-1] = replace.Member
		}
	}
	var all []note.Verifier
	for at, machine := range file.Founding.Machines {
		key := must(note.NewEd25519VerifierKey(fmt.Sprintf("n%d", at+1), must(hex.DecodeString(machine.Key))))
		all = append(all, must(note.NewVerifier(key)))
	}
	return all
}

func main() {
	machines := verifiers(os.Args[1])
	fields, signed, _ := bytes.Cut(must(os.ReadFile(os.Args[2])), []byte("\n\n"))
	checkpoint := must(note.Open(signed, note.VerifierList(machines...)))
	if len(checkpoint.Sigs) <= 2*len(machines)/3 {
		log.Fatal("too few signatures")
	}
	lines := strings.Split(checkpoint.Text, "\n")
	size, root := must(strconv.ParseInt(lines[1], 10, 64)), must(tlog.ParseHash(lines[2]))

	values := map[string]string{}
	var proof tlog.RecordProof
	for _, line := range strings.Split(string(fields), "\n") {
		name, value, _ := strings.Cut(line, " ")
		values[name] = value
		if name == "proof" {
			proof = append(proof, must(tlog.ParseHash(value)))
		}
	}
	leaf := binary.BigEndian.AppendUint64(nil, must(strconv.ParseUint(values["block"], 10, 64)))
	for _, name := range []string{"request", "answer"} {
		hash := sha256.Sum256(must(base64.StdEncoding.DecodeString(values[name])))
		leaf = append(leaf, hash[:]...)
	}
	index := must(strconv.ParseInt(values["index"], 10, 64))
	must(0, tlog.CheckRecord(proof, size, root, index, tlog.RecordHash(leaf)))
	fmt.Printf("request %d of %d in %s, with %d signatures\n", index, size, lines[0], len(checkpoint.Sigs))
}
