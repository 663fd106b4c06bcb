//go:build long

package faults

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// checkRunning returns a check that the guest is running on h.
func (s *site) checkRunning(h *lab.Host, guest string) func() string {
	return func() string {
		v, err := h.API().VM(s.t.Context(), guest)
		if err != nil {
			return err.Error()
		}
		if v.State != "running" {
			return fmt.Sprintf("%s is %s: %s", guest, v.State, v.Reason)
		}
		return ""
	}
}

// reboot cuts the power of h, calls whileDown, and powers h on again.
func (s *site) reboot(h *lab.Host, whileDown func()) {
	s.t.Helper()
	s.must(h.PowerCut(s.t.Context()))
	whileDown()
	s.must(h.PowerOn(s.t.Context()))
}

// TestStandaloneHost checks that guests on a host without a peer start again after an external
// signal or a reboot, and can be registered again after the database is lost.
func TestStandaloneHost(t *testing.T) {
	regressFirstRelease(t, startStandalone, []fault{
		{"a signal from outside ends a guest for good", "on request", func(s *site) string {
			s.startSmallGuest(s.A, "signalled")
			v, err := s.A.API().VM(s.t.Context(), "signalled")
			s.must(err)
			s.must(lab.SignalProcess(v.PID, syscall.SIGTERM)) // as systemd does on behalf of needrestart
			s.must(lab.Eventually(s.t.Context(), defaultTimeout, func() error {
				if now, err := s.A.API().VM(s.t.Context(), "signalled"); err != nil || now.PID == v.PID {
					return fmt.Errorf("it still runs: %w", err)
				}
				return nil
			}))
			return s.eventually(defaultTimeout, s.checkRunning(s.A, "signalled"))
		}},
		{"autostart does nothing", "is stopped", func(s *site) string {
			expectSuccess("vm", "create", "first", "--memory", "32M", "--autostart")(s)
			s.reboot(s.A, func() {})
			return s.eventually(defaultTimeout, s.checkRunning(s.A, "first"))
		}},
		{"a disk that comes late costs the guest its start", "is stopped", func(s *site) string {
			disk := filepath.Join(s.dir, "late.raw")
			s.must(os.WriteFile(disk, make([]byte, 1<<20), 0o600))
			s.startSmallGuest(s.A, "late", "--disk", "path="+disk+",format=raw", "--attempts", "1")
			s.reboot(s.A, func() { s.must(os.Rename(disk, disk+".away")) })
			time.Sleep(3 * time.Second)
			s.must(os.Rename(disk+".away", disk))
			return s.eventually(defaultTimeout, s.checkRunning(s.A, "late"))
		}},
		{"a bridge that comes late costs the guest its start", "is stopped", func(s *site) string {
			bridge := func(verb string, more ...string) {
				args := append([]string{"-n", s.A.NetNamespace(), "link", verb, "late0"}, more...)
				if out, err := exec.CommandContext(s.t.Context(), "ip", args...).CombinedOutput(); err != nil {
					s.t.Fatalf("%v: %s", err, out)
				}
			}
			bridge("add", "type", "bridge")
			s.startSmallGuest(s.A, "bridged", "--nic", "bridge=late0", "--attempts", "1")
			s.reboot(s.A, func() { bridge("del") })
			time.Sleep(3 * time.Second)
			bridge("add", "type", "bridge")
			return s.eventually(defaultTimeout, s.checkRunning(s.A, "bridged"))
		}},
		{"files of guests that the database has lost are not told of", "no alarm", func(s *site) string {
			expectSuccess("vm", "create", "lost", "--memory", "32M", "--disk", "1M")(s)
			s.restartAgent(s.A, func() { s.must(os.Remove(filepath.Join(s.A.StateDir(), "vmctl.db"))) })
			if problem := s.eventually(defaultTimeout, func() string {
				status, err := s.A.API().Status(s.t.Context())
				s.must(err)
				for _, alarm := range status.Node.Alarms {
					if strings.Contains(alarm.Text, "vmctl vm register") {
						return ""
					}
				}
				return "no alarm"
			}); problem != "" {
				return problem
			}
			return expectSuccess("vm", "register", "lost")(s)
		}},
	})
}
