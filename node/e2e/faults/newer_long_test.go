//go:build long

package faults

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
)

// useNewerQEMU restarts the agent of h with the QEMU that VMCTL_NEWER_QEMU names (see `make
// newer-qemu`). The sandbox is disabled on that host.
func (s *site) newer(h *lab.Host) {
	s.t.Helper()
	s.restart(h, func() {
		own, err := os.ReadFile(h.OwnQEMU())
		s.must(err)
		h.NoJail = true
		s.must(h.Install("qemu-system-x86_64", program.ReplaceAllLiteralString(string(own), "exec "+os.Getenv("VMCTL_NEWER_QEMU"))))
	})
}

// expectStateLoads returns a check that starts a protected guest on host b and waits until the
// peer's compatibility check has tried to load the guest's device state. The state must load.
func tried(guest string, flags ...string) func(*site) string {
	return func(s *site) string {
		s.small(s.B, guest, append(flags, "--protection", "resume")...)
		s.protected(s.B, guest)
		var told string
		s.must(lab.Eventually(s.t.Context(), 30*time.Second, func() error {
			told = ""
			err := s.B.API().Events(s.t.Context(), api.EventFilter{VM: guest}, func(e api.Event) error {
				if e.Kind == "state-tried" || e.Kind == "state-would-not-load" {
					told = e.Kind + ": " + e.Message
				}
				return nil
			})
			if err == nil && told == "" {
				err = fmt.Errorf("the state of %s was not tried", guest)
			}
			return err
		}))
		if strings.HasPrefix(told, "state-tried") && !strings.Contains(told, "it loads: false") {
			return ""
		}
		return told
	}
}

// TestNewerQEMU checks that protection keeps working during a rolling upgrade from QEMU 7.2 to 10.
func TestNewerQEMU(t *testing.T) {
	if os.Getenv("VMCTL_NEWER_QEMU") == "" {
		t.Fatal("VMCTL_NEWER_QEMU names no other QEMU")
	}
	try(t, func(s *site) {
		s.must(s.Form(s.t.Context()))
		s.newer(s.B)
	}, []fault{
		{"a state is refused for what no guest sees", "would not load", tried("one", "--cpus", "2")},
		{"a guest with two cards is refused", "slirp", tried("two", "--nic", "bridge=br0", "--nic", "bridge=br0")},
		{"a resumed guest that reboots has no screen", "nobody has drawn on it: 640x480", func(s *site) string {
			s.newer(s.A)
			s.small(s.B, "seen", "--display", "vnc", "--protection", "resume")
			s.protected(s.B, "seen")
			time.Sleep(3 * time.Second)
			s.must(s.B.PowerCut(s.t.Context()))
			if wrong := s.within(30*time.Second, s.runs(s.A, "seen")); wrong != "" {
				return wrong
			}
			works("vm", "reset", "seen")(s)
			time.Sleep(3 * time.Second) // let the reset clear the old screen content
			return s.within(soon, func() string {
				v, err := s.A.API().VM(s.t.Context(), "seen")
				s.must(err)
				screen, err := lab.LookAt(s.t.Context(), v.VNCSocket)
				if err != nil || screen.Width != 720 { // VGA text mode is 720 wide; an uninitialized display is 640x480
					return fmt.Sprintf("nobody has drawn on it: %dx%d, %v", screen.Width, screen.Height, err)
				}
				return ""
			})
		}},
	})
}
