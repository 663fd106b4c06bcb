package vm

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/store/needtest"
	"vmctl/vm/specs"
)

// TestSwtpmEndsWithItsCheck uses a swtpm that loses its parent-death signal, as it does under AppArmor.
func TestSwtpmEndsWithItsCheck(t *testing.T) {
	needtest.Programs(t, "swtpm", "setpriv")
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	env := newCompatEnv(t)
	swtpm, err := exec.LookPath("swtpm")
	must(err)

	// swtpm holds a named pipe open for as long as it runs.
	dir := t.TempDir()
	pipePath := filepath.Join(dir, "running")
	must(unix.Mkfifo(pipePath, 0o600))
	running, err := os.OpenFile(pipePath, os.O_RDONLY|unix.O_NONBLOCK, 0)
	must(err)
	defer running.Close()
	wrapper := fmt.Sprintf("#!/bin/sh\nexec 9>'%s'; echo started >&9\nexec setpriv --pdeathsig clear '%s' \"$@\"\n", pipePath, swtpm)
	must(os.WriteFile(filepath.Join(dir, "swtpm"), []byte(wrapper), 0o700))
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))

	spec := compatTestSpec(env)
	spec.TPM = new(true)
	hardware := specs.HardwareOnlySpec(spec.WithDefaults(env.Host))
	options := StartOptions{Paused: true, NoHostNetwork: true}
	must(withCompatMachine(t.Context(), env, hardware, options, func(context.Context, *compatMachine) error { return nil }))

	must(running.SetReadDeadline(time.Now().Add(20 * time.Second)))
	said, err := io.ReadAll(running)
	if err != nil || string(said) != "started\n" {
		t.Errorf("swtpm has said %q, and has not ended: %v", said, err)
	}
}
