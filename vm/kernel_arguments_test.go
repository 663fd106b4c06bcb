package vm

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/vm/specs"
)

func TestKernelArgumentsAreNotInTheProcessList(t *testing.T) {
	kernel, err := filepath.Abs("testdata/boot/kernel.bin")
	must(t, err)

	// The script that starts the QEMU of `make newer` needs a mount namespace, which the sandbox forbids.
	qemu, _ := exec.LookPath("qemu-system-x86_64")
	canJail := qemu != os.Getenv("VMCTL_NEWER_QEMU")

	for name, arguments := range map[string]string{
		"plain":          `password=secret a,b \c # [d] = 'é' `,
		"longest inline": "password=secret " + strings.Repeat("x", 984),
		"quoted":         `password="secret word"`,
		"long":           "password=secret " + strings.Repeat("x", 2000),
	} {
		t.Run(name, func(t *testing.T) {
			p := realPlatform(t)
			p.Jail = canJail
			r := testRequest(t, func(s *specs.Spec) { s.Kernel, s.Append, s.Display = kernel, arguments, specs.DisplayVNC })
			r.OnWritesTracked = func() error { return nil }
			m := mustStart(t, p, r)

			listed, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", m.Guard().QEMUPID()))
			must(t, err)
			if strings.Contains(string(listed), "secret") {
				t.Error("every user of the host can read the password")
			}
			awaitTrue(t, func() error {
				if lines := serialLines(t, r.Layout); !slices.Contains(lines, arguments) {
					return fmt.Errorf("the kernel has printed %q", lines)
				}
				return nil
			})

			must(t, m.Monitor().Close())
			adopted := NewMachine(p, r.Spec, r.Layout, m.Guard())
			must(t, adopted.ReconnectToRunningQEMU(t.Context()))
			mustState(t, adopted, StateRunning)
			must(t, adopted.Monitor().Close())

			standby := testRequest(t, func(s *specs.Spec) { s.Kernel, s.Append = kernel, arguments })
			standby.Options.Incoming = true
			must(t, createRAMFile(standby.Layout.RAMPath(), standby.Spec.MemoryFileSize()))
			mustState(t, mustStart(t, p, standby), "inmigrate")

			changed := r.Spec
			changed.Append += "x"
			if WhyChangeNeedsRestart(r.Spec, changed) == "" {
				t.Error("a running guest seems to take other arguments")
			}
		})
	}
}
