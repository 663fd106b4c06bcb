package node_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
)

// TestKillDuringStop checks that a kill does not wait for a pending stop of a guest that ignores
// its power button.
func TestKillDuringStop(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	ctx := t.Context()
	if _, err := a.Create(ctx, []byte("{name: web, memory: 64M}")); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = a.Remove(context.Background(), "web", true) })
	if _, err := a.Act(ctx, "web", api.Start, 0); err != nil {
		t.Fatal(err)
	}
	stopped := make(chan error, 1)
	go func() { _, err := a.Act(ctx, "web", api.Stop, time.Hour); stopped <- err }()
	eventually(t, "the stop to begin", func() bool { v, err := a.VM(ctx, "web"); return err == nil && !v.Run })
	soon, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	if v, err := a.Act(soon, "web", api.Kill, 0); err != nil || v.State != "stopped" {
		t.Fatalf("killed: %s, %v", v.State, err)
	}
	if err := <-stopped; err != nil {
		t.Errorf("the pending stop returned %v", err)
	}
}

// qemuPIDs returns the PIDs of the guest's QEMU processes, omitting except.
func qemuPIDs(t *testing.T, uuid string, except int) (pids []int) {
	t.Helper()
	files, err := filepath.Glob("/proc/[0-9]*/cmdline")
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range files {
		cmdline, err := os.ReadFile(file)
		if err != nil || !strings.Contains(string(cmdline), fmt.Sprintf("-uuid\x00%s\x00", uuid)) || strings.Contains(string(cmdline), "\x00guard\x00") {
			continue
		}
		if pid, err := strconv.Atoi(filepath.Base(filepath.Dir(file))); err == nil && pid != except {
			pids = append(pids, pid)
		}
	}
	return pids
}
