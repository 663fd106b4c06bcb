package node_test

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/witness"
	"vmctl/vm/guard"
)

// TestMain lets the test binary act as the guard and watchdog subprocesses, which are started by
// re-executing the current program.
func TestMain(m *testing.M) {
	if len(os.Args) == 3 && os.Args[1] == "guard" {
		if err := guard.Main(context.Background(), os.Args[2], slog.New(slog.DiscardHandler)); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		os.Exit(0)
	}
	if len(os.Args) == 4 && os.Args[1] == "watchdog" {
		runFakeWatchdogDaemon(os.Args[2], os.Args[3])
	}
	os.Exit(m.Run())
}

// TestFailedStartIsReported checks that a start that cannot succeed fails promptly and is not
// retried forever.
func TestFailedStartIsReported(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	ctx := t.Context()
	disk := filepath.Join(t.TempDir(), "disk")
	if err := os.WriteFile(disk, make([]byte, 1<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := a.Create(ctx, fmt.Appendf(nil, "{name: web, memory: 64M, disks: [{path: %s, format: raw}]}", disk)); err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(disk); err != nil {
		t.Fatal(err)
	}
	startCtx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	err := errOf(a.Act(startCtx, "web", api.Start, 0))
	if err == nil || startCtx.Err() != nil {
		t.Fatalf("a start without its disk: %v", err)
	}
	wantError(t, "a start without its disk", err, api.AsError(err).Code, disk)
	v, err := a.VM(ctx, "web")
	if err != nil || v.State != "stopped" || v.Run || v.PID != 0 {
		t.Errorf("after a failed start: %+v, %v", v, err)
	}
	if got := a.alarmKinds(t); len(got) != 0 || !slices.Contains(a.eventKinds(t), "guest-failed-over") {
		t.Errorf("the guest is set to stopped, and the active alarms are %q", got)
	}
	if err := a.Remove(ctx, "web", false); err != nil {
		t.Error(err)
	}
}

func TestAddAndRemoveWitness(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	ctx, cancel := context.WithCancel(t.Context())
	ready, done := make(chan string, 1), make(chan error, 1)
	go func() {
		config := witness.Config{Name: "w", StateDir: dir, Listen: "127.0.0.1:0", Log: slog.New(slog.DiscardHandler)}
		done <- witness.Run(ctx, config, func(addr string) { ready <- addr })
	}()
	var addr string
	select {
	case addr = <-ready:
	case err := <-done:
		cancel()
		t.Fatal("the witness exited: ", err)
	}
	defer func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	}()
	token := func() string {
		text, err := witness.ReadEnrolToken(dir)
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	a, b := startPair(t)
	wantError(t, "a witness where nobody is", errOf(a.AddWitness(ctx, freeAddr(t), token())), api.Unreachable, "cannot be reached")
	wantError(t, "a witness at a node's address", errOf(a.AddWitness(ctx, b.addr, token())), api.Unsafe, "certificate")
	wantError(t, "a witness by a join token", errOf(a.AddWitness(ctx, addr, a.token(t))), api.Usage,
		"what is needed is a witness token, which `vmctl witness token` prints")
	wantError(t, "a witness at no address", errOf(a.AddWitness(ctx, "nonsense", token())), api.Usage, "write nonsense:7441")
	used := token()
	if _, err := a.AddWitness(ctx, addr, used); err != nil {
		t.Fatal(err)
	}
	wantError(t, "a witness by a used token", errOf(b.AddWitness(ctx, addr, used)), api.Unsafe, "witness token")
	for _, n := range []*agent{a, b} {
		eventually(t, "both nodes to reach the witness", func() bool {
			cluster, err := n.Cluster(ctx)
			return err == nil && cluster.Mode == "witness" && cluster.Witness != nil && cluster.Witness.Reachable
		})
	}
	if err := b.RemoveWitness(ctx); err != nil {
		t.Fatal(err)
	}
	eventually(t, "both nodes to do without", func() bool {
		cluster, err := a.Cluster(ctx)
		return err == nil && cluster.Mode == "none" && cluster.Witness == nil
	})
}
