//go:build long

package faults

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// useNewerQEMU restarts the agent of h with the QEMU that VMCTL_NEWER_QEMU names (see `make
// newer-qemu`). The sandbox is disabled on that host.
func (s *site) useNewerQEMU(h *lab.Host) {
	s.t.Helper()
	s.restartAgent(h, func() {
		own, err := os.ReadFile(h.DefaultQEMUPath())
		s.must(err)
		h.DisableQEMUSandbox = true
		s.must(h.InstallScript("qemu-system-x86_64", execProgramRE.ReplaceAllLiteralString(string(own), "exec "+os.Getenv("VMCTL_NEWER_QEMU"))))
	})
}

// expectStateLoads returns a check that starts a protected guest on host b and waits until the
// peer's compatibility check has tried to load the guest's device state. The state must load.
func expectStateLoads(guest string, flags ...string) func(*site) string {
	return func(s *site) string {
		s.startSmallGuest(s.B, guest, append(flags, "--protection", "resume")...)
		s.awaitProtected(s.B, guest)
		var result string
		s.must(lab.Eventually(s.t.Context(), 30*time.Second, func() error {
			result = ""
			err := s.B.API().Events(s.t.Context(), api.EventFilter{VM: guest}, func(e api.Event) error {
				if e.Kind == "state-tried" || e.Kind == "state-would-not-load" {
					result = e.Kind + ": " + e.Message
				}
				return nil
			})
			if err == nil && result == "" {
				err = fmt.Errorf("the state of %s was not tried", guest)
			}
			return err
		}))
		// The current version reports a refused state with the first text, and the released vmctl
		// with the second.
		refused := strings.Contains(result, "cannot load the state") || strings.Contains(result, "it loads: false")
		if strings.HasPrefix(result, "state-tried") && !refused {
			return ""
		}
		return result
	}
}

// TestNewerQEMU checks that protection keeps working during a rolling upgrade from QEMU 7.2 to 10.
func TestNewerQEMU(t *testing.T) {
	if os.Getenv("VMCTL_NEWER_QEMU") == "" {
		t.Fatal("VMCTL_NEWER_QEMU does not name a second QEMU")
	}
	regressFirstRelease(t, func(s *site) {
		s.must(s.FormCluster(s.t.Context()))
		s.useNewerQEMU(s.B)
	}, []fault{
		{"a state is refused for what no guest sees", "would not load", expectStateLoads("one", "--cpus", "2")},
		{"a guest with two cards is refused", "slirp", expectStateLoads("two", "--nic", "bridge=br0", "--nic", "bridge=br0")},
		{"a resumed guest that reboots has no screen", "nobody has drawn on it: 640x480", func(s *site) string {
			s.useNewerQEMU(s.A)
			s.startSmallGuest(s.B, "seen", "--display", "vnc", "--protection", "resume")
			s.awaitProtected(s.B, "seen")
			time.Sleep(3 * time.Second)
			s.must(s.B.PowerCut(s.t.Context()))
			if problem := s.eventually(30*time.Second, s.checkRunning(s.A, "seen")); problem != "" {
				return problem
			}
			expectSuccess("vm", "reset", "seen")(s)
			time.Sleep(3 * time.Second) // let the reset clear the old screen content
			return s.eventually(defaultTimeout, func() string {
				v, err := s.A.API().VM(s.t.Context(), "seen")
				s.must(err)
				screen, err := lab.CaptureScreen(s.t.Context(), v.VNCSocket)
				if err != nil || screen.Width != 720 { // VGA text mode is 720 wide; an uninitialized display is 640x480
					return fmt.Sprintf("nobody has drawn on it: %dx%d, %v", screen.Width, screen.Height, err)
				}
				return ""
			})
		}},
	})
}
