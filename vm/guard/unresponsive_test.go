package guard

import (
	"context"
	"errors"
	"syscall"
	"testing"
	"time"
)

// KillUnresponsive kills a stopped guard, which could never freeze its QEMU, along with that QEMU.
func TestKillUnresponsive(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	status := b.status()
	if err := syscall.Kill(status.GuardPID, syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	short, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	if _, err := Attach(short, b.launch.ConfigPath); !errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("attach to a stopped guard: %v", err)
	}
	if err := KillUnresponsive(t.Context(), b.launch.ConfigPath); err != nil {
		t.Fatal(err)
	}
	if isAlive(status.PID) {
		t.Error("QEMU is still running")
	}
	if _, err := Attach(t.Context(), b.launch.ConfigPath); !errors.Is(err, ErrGone) {
		t.Errorf("attach afterwards: %v", err)
	}
	if err := KillUnresponsive(t.Context(), b.launch.ConfigPath); !errors.Is(err, ErrGone) {
		t.Errorf("second kill: got %v, want ErrGone", err)
	}
	if err := KillUnresponsive(t.Context(), b.launch.ConfigPath+".none"); !errors.Is(err, ErrNoGuard) {
		t.Errorf("kill of a nonexistent guard: got %v, want ErrNoGuard", err)
	}
}
