package faults

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/e2e/lab"
)

// TestStoppedGuestsTakeNoMemory checks that admission control ignores stopped guests, and that the
// peer frees the RAM image of a killed guest. Each host has memory for one running guest.
func TestStoppedGuestsTakeNoMemory(t *testing.T) {
	regress(t, func(s *site) {
		for _, h := range []*lab.Host{s.A, s.B} {
			s.must(h.Configure("guest-memory: 600M\n"))
		}
		s.must(s.Form(s.t.Context()))
		if out, code := s.vmctl(s.B, "vm", "create", "theirs", "--memory", "32M"); code != 0 {
			s.t.Fatal(out)
		}
	}, []fault{
		{"a stopped guest of the peer counts", "already need", works("vm", "create", "one", "--memory", "32M")},
		{"a stopped guest of this host counts", "already need", works("vm", "create", "two", "--memory", "32M")},
		{"a killed guest's image stays on the peer", "the peer holds", func(s *site) string {
			works("vm", "rm", "theirs", "--force")(s)
			s.small(s.A, "killed", "--protection", "resume", "--disk", "1M")
			s.protected(s.A, "killed")
			if wrong := works("vm", "kill", "killed")(s); wrong != "" {
				s.t.Fatal(wrong)
			}
			wrong := s.within(soon, func() string {
				if images, _ := filepath.Glob(filepath.Join(s.B.RAMDir(), "*.ram")); len(images) > 0 {
					return "the peer holds " + images[0]
				}
				return ""
			})
			if wrong == "" {
				wrong = works("vm", "start", "killed")(s)
				s.protected(s.A, "killed")
			}
			return wrong
		}},
	})
}

// TestNothingIsSilentlyDisabled checks that a standalone host reports problems instead of ignoring
// them. The agent must refuse to start if one of its directories changes under a running guest, and
// must warn that MAC filtering is off if it may not load eBPF programs.
func TestSilentlyOff(t *testing.T) {
	refused := func(option string, dir func(*site) string) func(*site) string {
		return func(s *site) string {
			if !s.A.Off() {
				s.must(s.A.KillAgent())
			}
			dirs := map[string]string{"state-dir": s.A.StateDir(), "runtime-dir": filepath.Dir(s.A.Socket()), "ram-dir": s.A.RAMDir()}
			dirs[option] = dir(s)
			args := []string{"netns", "exec", s.A.Namespace(), s.Binary, "node", "run", "--name", "a", "--accel", "tcg"}
			for flag, value := range dirs {
				args = append(args, "--"+flag, value)
			}
			s.must(s.A.LaunchInstead(exec.Command("ip", args...)))
			ended := s.within(soon, func() string {
				select {
				case <-s.A.Gone():
					return ""
				default:
					return "the agent runs"
				}
			})
			if said := lab.Tail(s.A.LogFile(), 3); ended == "" && !strings.Contains(said, "Set "+option+" back") {
				return said
			}
			return ended
		}
	}
	regress(t, func(s *site) {
		s.must(s.A.Configure("guest-memory: 600M\n"))
		alone(s)
		s.small(s.A, "db")
	}, []fault{
		{"a second guest is refused at its creation, not at its start", "already need", func(s *site) string {
			if wrong := works("vm", "create", "second", "--memory", "32M")(s); wrong != "" {
				return wrong
			}
			return says("would have to run", "vm", "start", "second")(s)
		}},
		{"state-dir changes", "the agent runs", refused("state-dir", func(s *site) string { return filepath.Join(s.dir, "data") })},
		{"ram-dir changes", "the agent runs", refused("ram-dir", func(s *site) string { return filepath.Join(s.A.RAMDir(), "other") })},
		{"runtime-dir changes", "the agent runs", refused("runtime-dir", func(s *site) string { return filepath.Join(filepath.Dir(s.A.Socket()), "2") })},
		{"the MAC filter is off without a warning", "it is done", func(s *site) string {
			s.agent(s.A, `set -- setpriv --bounding-set -bpf,-sys_admin "$@"; `, "--name", "a", "--jail=false")
			if wrong := s.serves(s.A); wrong != "" {
				s.t.Fatal(wrong)
			}
			if out, code := s.vmctl(s.A, "vm", "create", "chosen", "--memory", "32M", "--nic", "bridge=br0,filter=off"); code != 0 || strings.Contains(out, "MAC filter") {
				s.t.Errorf("a NIC whose user chose filter=off: %s", out)
			}
			for _, args := range [][]string{{"vm", "create", "web", "--memory", "32M", "--nic", "bridge=br0"}, {"vm", "nic", "add", "chosen", "bridge=br0"}, {"events"}} {
				if wrong := says("has no MAC filter", args...)(s); wrong != "" {
					return wrong
				}
			}
			return ""
		}},
	})
}
