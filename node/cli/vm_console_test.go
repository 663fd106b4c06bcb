package cli

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"
)

func TestRelayConsole(t *testing.T) {
	for _, test := range []struct{ typed, sent string }{
		{"ls\n" + string(rune(consoleEscape)) + "rest", "ls\n"},
		{string(rune(consoleEscape)), ""},
	} {
		local, guest := net.Pipe()
		got := make(chan string)
		go func() { text, _ := io.ReadAll(guest); got <- string(text) }()
		if err := relayConsole(strings.NewReader(test.typed), io.Discard, local); err != nil {
			t.Errorf("%q: %v", test.typed, err)
		}
		if sent := <-got; sent != test.sent {
			t.Errorf("%q: the guest got %q", test.typed, sent)
		}
	}

	// EOF on the input does not cut off the guest's reply.
	local, guest := net.Pipe()
	go func() {
		buffer := make([]byte, 10)
		n, _ := guest.Read(buffer)
		_, _ = guest.Write(bytes.ToUpper(buffer[:n]))
		guest.Close()
	}()
	var out bytes.Buffer
	if err := relayConsole(strings.NewReader("ls"), &out, local); !errors.Is(err, errConsoleClosed) || out.String() != "LS" {
		t.Errorf("%q, %v", &out, err)
	}

	// A failed connection ends the relay; a failed input alone does not.
	local, guest = net.Pipe()
	guest.Close()
	reader, writer, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	defer writer.Close()
	if err := relayConsole(reader, io.Discard, local); !errors.Is(err, errConsoleClosed) && !errors.Is(err, io.ErrClosedPipe) {
		t.Error(err)
	}
}

func TestConsoleSaysWhyItClosed(t *testing.T) {
	for running, want := range map[bool]string{true: "migration", false: "was stopped"} {
		serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get("Upgrade") == "" {
				fmt.Fprintf(w, `{"run": %t}`, running)
			} else if conn, _, err := http.NewResponseController(w).Hijack(); err == nil {
				fmt.Fprintf(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: %s\r\n\r\n", r.Header.Get("Upgrade"))
				conn.Close()
			}
		}), nil)
		if code, _, stderr := run("", "vm", "console", "web"); code != 0 || !strings.Contains(stderr, want) {
			t.Errorf("exit code %d, %q; want %q", code, stderr, want)
		}
	}
}
