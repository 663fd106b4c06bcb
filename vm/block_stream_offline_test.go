package vm

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"testing"
	"time"
)

func TestStartingQEMUMayLoseTheFirstCommand(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "qmp")
	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()

	go func() {
		for isFirst := true; ; isFirst = false {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			fmt.Fprintln(conn, `{"QMP": {"version": {}, "capabilities": []}}`)
			var command struct{ ID string }
			if json.NewDecoder(conn).Decode(&command) == nil && !isFirst {
				fmt.Fprintf(conn, "{\"return\": {}, \"id\": %q}\n", command.ID)
			}
			_, _ = io.Copy(io.Discard, conn) // until the client leaves
			conn.Close()
		}
	}()

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	monitor, err := dialStartingQEMU(ctx, socket, 100*time.Millisecond, nil)
	if err != nil {
		t.Fatal(err)
	}
	monitor.Close()
}
