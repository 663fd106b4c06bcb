package cli

import (
	"bytes"
	"errors"
	"io"
	"net"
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
	if err := relayConsole(strings.NewReader("ls"), &out, local); err != nil || out.String() != "LS" {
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
	if err := relayConsole(reader, io.Discard, local); err != nil && !errors.Is(err, io.ErrClosedPipe) {
		t.Error(err)
	}
}
