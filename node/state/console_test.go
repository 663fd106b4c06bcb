package state

import (
	"errors"
	"io"
	"net"
	"path/filepath"
	"testing"
)

func TestSerialConsoleIsShared(t *testing.T) {
	m, socket := new(Machine), filepath.Join(t.TempDir(), "serial")
	defer m.serial.close()
	if _, err := m.DialSerial(t.Context(), socket); err == nil {
		t.Fatal("DialSerial succeeded before the socket existed")
	}
	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	for range 2 { // the second round needs a new connection to QEMU
		typist, err := m.DialSerial(t.Context(), socket)
		sleeper, secondErr := m.DialSerial(t.Context(), socket)
		if err = errors.Join(err, secondErr); err != nil {
			t.Fatal(err)
		}
		qemu, err := listener.Accept()
		if err != nil {
			t.Fatal(err)
		}
		defer qemu.Close()
		chunk := make([]byte, 32<<10)
		for range 2 * maxSerialBacklog / len(chunk) {
			_, writeErr := qemu.Write(chunk)
			if _, err := io.ReadFull(typist, chunk); err != nil || writeErr != nil {
				t.Fatalf("a client that does not read disturbs the others: %v, %v", err, writeErr)
			}
		}
		if n, err := io.Copy(io.Discard, sleeper); n < maxSerialBacklog || !errors.Is(err, errSerialOverrun) {
			t.Errorf("the slow client got %d bytes and %v", n, err)
		}
		_, _ = io.WriteString(typist, "ls")
		typist.Close()
		if typed, err := io.ReadAll(qemu); string(typed) != "ls" || err != nil {
			t.Errorf("QEMU got %q and %v", typed, err)
		}
	}
}
