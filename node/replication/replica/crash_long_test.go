//go:build long

package replica

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
)

// TestCrashAtEveryChange checks that a crash at any file operation leaves the last acknowledged
// checkpoint or its successor intact, even with a second crash during recovery. Under the race
// detector it tests every fifth point; "make sim-long" tests all points.
func TestCrashAtEveryChange(t *testing.T) {
	crashAtEveryChange(t, false)
}

// TestCrashAtEveryChangeAwaited is TestCrashAtEveryChange for checkpoints that buffered output
// waits for, which have no reverse delta.
func TestCrashAtEveryChangeAwaited(t *testing.T) {
	crashAtEveryChange(t, true)
}

func crashAtEveryChange(t *testing.T, awaited bool) {
	trace, step := traceChangesFor(t, awaited), 1
	if underRace {
		step = 5
	}
	for at := 1; at <= len(trace); at += step {
		for _, torn := range []bool{false, true} {
			if torn && !strings.HasPrefix(trace[at-1], "write") && !strings.HasPrefix(trace[at-1], "page") {
				continue
			}
			for again, more := 0, true; more; again++ {
				if !t.Run(fmt.Sprintf("%d-%v-%d", at, torn, again), func(t *testing.T) {
					more = crashTwice(t, awaited, &crashInjector{at: at, torn: torn}, &crashInjector{at: again}) && again < 6
				}) {
					return
				}
			}
		}
	}
}

// crashTwice reports whether the second crash occurred during the recovery.
func crashTwice(t *testing.T, awaited bool, first, second *crashInjector) bool {
	cfg := configIn(t, t.TempDir())
	src, acked := newSource(t, 1, 3, cfg.Disks.(testDisks)), uint64(0)
	src.awaited = awaited
	runScenario(t, withCrashInjector(cfg, first), src, func(n uint64) { acked = n })
	if second.at > 0 {
		if r, err := Open(context.Background(), withCrashInjector(cfg, second)); err == nil {
			_ = r.Close()
		}
	}
	if n := verify(t, cfg, src.ramAtPause, 4); n != acked && n != acked+1 {
		t.Fatalf("crash before %s: replica holds %d, acknowledged was %d", first.trace[min(first.at, len(first.trace))-1], n, acked)
	}
	return second.n >= second.at && first.at%7 == 0
}

// runUntilKilled is the child process of TestKilledAtEveryChange.
func runUntilKilled(t *testing.T, dir string) {
	at, err := strconv.Atoi(os.Getenv("VMCTL_TEST_KILL"))
	if err != nil {
		t.Fatal(err)
	}
	cfg := configIn(t, dir)
	runScenario(t, withCrashInjector(cfg, &crashInjector{at: at, kill: true}), newSource(t, 1, 3, cfg.Disks.(testDisks)), func(n uint64) {
		// The replica applies pages after its acknowledgement, so the kill can interrupt this write.
		next := filepath.Join(dir, "acked.next")
		err := errors.Join(os.WriteFile(next, strconv.AppendUint(nil, n, 10), 0o600), os.Rename(next, filepath.Join(dir, "acked")))
		if err != nil {
			t.Fatal(err)
		}
	})
}

// TestKilledAtEveryChange is like TestCrashAtEveryChange, but kills a real process.
func TestKilledAtEveryChange(t *testing.T) {
	if dir := os.Getenv("VMCTL_TEST_CHILD"); dir != "" {
		runUntilKilled(t, dir)
		return
	}
	trace := traceChanges(t)
	// The simulated guest is seeded, so its memory at each checkpoint is the same in every process.
	reference := configIn(t, t.TempDir())
	src := newSource(t, 1, 3, reference.Disks.(testDisks))
	runScenario(t, reference, src, func(uint64) {})
	for at := 1; at <= len(trace)+1; at += 3 {
		dir := t.TempDir()
		child := exec.Command(os.Args[0], "-test.run=^TestKilledAtEveryChange$", "-test.count=1")
		child.Env = append(os.Environ(), "VMCTL_TEST_CHILD="+dir, "VMCTL_TEST_KILL="+strconv.Itoa(at))
		out, err := child.CombinedOutput()
		var exit *exec.ExitError
		if killed := errors.As(err, &exit) && exit.Sys().(syscall.WaitStatus).Signal() == syscall.SIGKILL; killed != (at <= len(trace)) {
			t.Fatalf("child with kill at %d of %d: %v\n%s", at, len(trace), err, out)
		}
		data, _ := os.ReadFile(filepath.Join(dir, "acked"))
		acked, _ := strconv.ParseUint(string(data), 10, 64)
		if n := verify(t, configIn(t, dir), src.ramAtPause, 4); n != acked && n != acked+1 {
			t.Fatalf("killed before %s: replica holds %d, acknowledged was %d", trace[min(at, len(trace))-1], n, acked)
		}
	}
}

// TestPromoteCrashesAtEveryChange checks that Promote can be retried after a crash at any point,
// and that the old owner is refused in every case.
func TestPromoteCrashesAtEveryChange(t *testing.T) {
	for at, more := 1, true; more; at++ {
		if !t.Run(fmt.Sprint(at), func(t *testing.T) { more = promoteTwice(t, at) }) {
			return
		}
	}
}

// promoteTwice reports whether the crash occurred during the promotion.
func promoteTwice(t *testing.T, at int) bool {
	cfg := configIn(t, t.TempDir())
	src := newSource(t, 2, 3, cfg.Disks.(testDisks))
	runScenario(t, cfg, src, func(uint64) {})
	crash := &crashInjector{at: at}
	r := mustOpen(t, withCrashInjector(cfg, crash))
	c, err := r.Promote(context.Background(), 7)
	if err == nil {
		_, err = r.ActivatePromotedCheckpoint(context.Background())
	}
	fenced := mustFloor(t, r)
	if r.Close() != nil || fenced != 7 {
		t.Fatalf("crash at %d: epoch floor is %d, want 7", at, fenced)
	}
	if err == nil { // only the cleanup could still crash
		if disk, err := os.ReadFile(c.DiskPaths[0]); err != nil || string(disk) != "disk of 5" {
			t.Fatalf("crash at %d: disk is %q, %v", at, disk, err)
		}
	} else if n := verify(t, cfg, src.ramAtPause, 7); n != 5 {
		t.Fatalf("crash at %d: promoted checkpoint %d, want 5", at, n)
	}
	r = mustOpen(t, cfg)
	l, _ := dial(r)
	if _, err := src.sender.Attach(context.Background(), l); !errors.Is(err, errStaleEpoch) {
		t.Fatalf("crash at %d: old owner attached: %v", at, err)
	}
	finished := err == nil && crash.n < at
	if finished && at < 11 {
		t.Fatalf("only %d file operations in a promotion: %v", at, crash.trace)
	}
	return !finished
}

func mustFloor(t testing.TB, r *Replica) uint64 { return mustStatus(t, r).MinAcceptedEpoch }
