package guard

import (
	"syscall"
	"testing"
	"time"
)

func TestKernelStopsTheGuestOfAHungGuard(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	b.waitForTicks()
	pid := b.status().GuardPID
	for range 2 { // the second time after a thaw
		b.expireIn(400 * time.Millisecond)
		b.expireIn(500 * time.Millisecond) // moves timers that run
		if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
			t.Fatal(err)
		}
		defer syscall.Kill(pid, syscall.SIGCONT)
		b.waitUntil("every thread stopped", func() bool { return len(runningThreads(t, b.client.QEMUPID())) == 0 })
		b.assertFrozen()
		if err := syscall.Kill(pid, syscall.SIGCONT); err != nil {
			t.Fatal(err)
		}
		b.renew(NoLeaseDeadline)
		b.waitForTicks()
	}
}
