package state

import (
	"context"
	"errors"
	"net"
	"path/filepath"
	"testing"
)

func TestSerialConsoleIsExclusive(t *testing.T) {
	socket, m := filepath.Join(t.TempDir(), "s"), &Machine{}
	if _, err := m.DialSerial(t.Context(), socket); err == nil {
		t.Fatal("DialSerial succeeded before the socket existed")
	}
	qemu, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	defer qemu.Close()
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	for range 2 {
		first, err := m.DialSerial(t.Context(), socket)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := m.DialSerial(canceled, socket); !errors.Is(err, ErrSerialInUse) {
			t.Errorf("second connection: got %v, want ErrSerialInUse", err)
		}
		first.Close()
	}
}
