package qmp

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"os"
	"strings"
	"testing"
	"testing/iotest"
)

// An endless message hits the size limit, however the reads are split.
func TestMessageTooLong(t *testing.T) {
	whole := `{"return": "` + strings.Repeat("x", 2000) + `", "id": "1"}`
	for _, read := range []func(io.Reader) io.Reader{
		func(r io.Reader) io.Reader { return r }, iotest.OneByteReader, iotest.HalfReader,
	} {
		d := newDecoder(read(strings.NewReader(strings.Repeat(whole, 5))), 4096)
		for range 5 {
			if m, err := d.next(); err != nil || m.id() != "1" {
				t.Fatalf("message below the limit: %v", err)
			}
		}
		if _, err := d.next(); err != io.EOF {
			t.Fatalf("at the end of input: got %v, want EOF", err)
		}
		endless := io.MultiReader(strings.NewReader(whole), strings.NewReader(`{"return": "`+strings.Repeat("x", 20000)))
		d = newDecoder(read(endless), 4096)
		if _, err := d.next(); err != nil {
			t.Fatal(err)
		}
		if _, err := d.next(); !errors.Is(err, ErrProtocol) || !errors.Is(err, errTooLong) {
			t.Fatalf("endless message: %v", err)
		}
	}
}

// FuzzDecode checks that decoding and dispatch never panic, fail only with the documented errors,
// and deliver only valid JSON.
func FuzzDecode(f *testing.F) {
	for _, seed := range []string{
		`{"QMP": {"version": {"qemu": {"micro": 22, "minor": 2, "major": 7}, "package": ""}, "capabilities": ["oob"]}}`,
		`{"return": {}, "id": "x-1"}` + "\r\n" + `{"return": [{"a": 18446744073709551615}], "id": 5}`,
		`{"error": {"class": "GenericError", "desc": "no"}, "id": "x-1"}`,
		`{"error": null, "return": null, "id": null}`,
		`{"timestamp": {"seconds": 1, "microseconds": -1}, "event": "STOP"}`,
		`{"timestamp": {"seconds": 9e99}, "event": "STOP"}`,
		`{"event": "RESET", "data": {"guest": false}, "timestamp": {"seconds": 1700000000, "microseconds": 999999}}`,
		`{"return": "` + "\xff\xfe" + `"}`, `[]`, `{"QMP": 5}`, `{"return"`, `}{`, "\x00",
	} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		c := newClient(nil, slog.New(slog.DiscardHandler))
		c.in = newDecoder(bytes.NewReader(data), 1<<20)
		k := &call{command: "fuzz", reply: make(chan message, 1)}
		c.pending["x-1"] = k
		s := &subscriber{wake: make(chan struct{}, 1)}
		c.subscribers[s] = struct{}{}
		for {
			m, err := c.in.next()
			if err != nil {
				if err != io.EOF && !errors.Is(err, io.ErrUnexpectedEOF) && !errors.Is(err, ErrProtocol) {
					t.Fatalf("error is %v", err)
				}
				break
			}
			if m.QMP != nil {
				m.QMP.hasCapability("oob")
			}
			if c.dispatch(m) != nil {
				break
			}
		}
		for _, e := range s.queue {
			if e.Name == "" || e.Data != nil && !json.Valid(e.Data) {
				t.Fatalf("event %+v", e)
			}
		}
		select {
		case m := <-k.reply:
			var v any
			if m.Error == nil && decodeReply(m.Return, &v) != nil {
				t.Fatalf("reply %q", m.Return)
			}
		default:
		}
	})
}

// QEMU can crash if it reads a byte while it runs a command that takes a file.
func TestNothingFollowsCommandWithFile(t *testing.T) {
	c := newClient(nil, nil)
	if err := c.SendAhead("getfd", "cont", nil); err != nil {
		t.Fatal(err)
	}
	if _, text := c.frame(packet{&call{command: "getfd"}, `{"execute":"getfd"`, os.Stdin}); !strings.HasSuffix(text, "}") {
		t.Errorf("the command is sent as %q; want it to end at its closing brace", text)
	}
}

func TestPredictedCommandTakesTwoBytes(t *testing.T) {
	c := newClient(nil, nil)
	if err := c.SendAhead("cont", "stop", nil); err != nil {
		t.Fatal(err)
	}
	c.frame(packet{&call{command: "cont"}, `{"execute":"cont"`, nil})
	if withdrawal, text := c.frame(packet{&call{command: "stop"}, `{"execute":"stop"`, nil}); withdrawal+text != "\"}\n" {
		t.Errorf("stop is sent as %q", withdrawal+text)
	}
}
