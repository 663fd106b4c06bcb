package guard

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"vmctl/store/needtest"
)

// TestNothingOutlivesWithoutTheParentDeathSignal starts QEMU and a helper, such as swtpm, as if both had entered an
// AppArmor profile.
func TestNothingOutlivesWithoutTheParentDeathSignal(t *testing.T) {
	needtest.Programs(t, "setpriv")
	t.Parallel()
	for name, victim := range map[string]func(Status) int{
		"QEMU":  func(s Status) int { return s.PID },
		"guard": func(s Status) int { return s.GuardPID },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const wrapper = `sleep 300 & echo $! >"$0"; exec setpriv --pdeathsig clear "$@"`
			pidFile := filepath.Join(t.TempDir(), "helper")
			b := newFixture(t, "PATH="+os.Getenv("PATH"))
			b.launch.Argv = append([]string{"sh", "-c", wrapper, pidFile}, b.launch.Argv...)
			b.start()
			b.waitForTicks()

			text, _ := os.ReadFile(pidFile)
			helper, err := strconv.Atoi(strings.TrimSpace(string(text)))
			if err != nil || !isAlive(helper) {
				t.Fatalf("the helper %q does not run: %v", text, err)
			}

			status := b.status()
			err = syscall.Kill(victim(status), syscall.SIGKILL)
			if err != nil {
				t.Fatal(err)
			}
			b.waitUntil("QEMU and its helper are gone", func() bool { return !isAlive(status.PID) && !isAlive(helper) })
		})
	}
}
