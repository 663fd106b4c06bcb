//go:build long

package faults

import (
	"crypto/rand"
	"fmt"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
)

// formWithProtectedGuest forms a cluster of two hosts and a witness, with the protected guest
// "there" on host b.
func paired(s *site) {
	s.must(s.Form(s.t.Context()))
	s.small(s.B, "there", "--protection", "resume", "--disk", "1M")
	s.protected(s.B, "there")
}

// ip runs an ip(8) command in the network namespace of h.
func (s *site) ip(h *lab.Host, line string) {
	s.t.Helper()
	if out, err := exec.CommandContext(s.t.Context(), "ip", append([]string{"-n", h.Namespace()}, strings.Fields(line)...)...).CombinedOutput(); err != nil {
		s.t.Fatalf("on %s: ip %s: %v: %s", h.Name, line, err, out)
	}
}

// expectOutputLacks returns a check that the command's output on host b does not contain unwanted.
func hides(word string, args ...string) func(*site) string {
	return func(s *site) string {
		if out, _ := s.vmctl(s.B, args...); strings.Contains(out, word) {
			return out
		}
		return ""
	}
}

var spans = regexp.MustCompile(`[0-9.]+m?s\b`)

// TestStatusReporting checks that a cluster's status, events and alarms are accurate and free of
// noise.
func TestStatus(t *testing.T) {
	try(t, paired, []fault{
		{"each start of a guest raises an alarm", "unprotected", hides("unprotected", "events")},
		{"the peer's guests count as this node's", "1 guest", shows("0 guests", 0, "status")},
		{"what the peer did is missing", "agent-started", shows("guest-created      there", 0, "events")},
		{"decisions fill the events", "decision", hides(" decision ", "events")},
		{"the witness is called by a number", "witness-", hides("witness-", "ha", "why", "there")},
		{"one warning comes four times", "vmctl: warning", func(s *site) string {
			out, _ := s.vmctl(s.A, "vm", "create", "heavy", "--memory", "32M", "--cpus", "2", "--protection", "restart", "--start")
			if strings.Count(out, "vmctl: warning") > 1 {
				return out
			}
			return ""
		}},
		{"an alarm contradicts itself", "would lose more than", func(s *site) string {
			text := func() string {
				status, err := s.B.API().Status(s.t.Context())
				s.must(err)
				for _, alarm := range status.Node.Alarms {
					if alarm.Kind == "rpo-exceeded" {
						return alarm.Text
					}
				}
				return ""
			}
			s.must(s.Cut(s.t.Context(), s.A, s.B))
			s.must(lab.Eventually(s.t.Context(), 20*time.Second, func() error {
				if text() == "" {
					return fmt.Errorf("no alarm")
				}
				return nil
			}))
			s.must(s.Heal(s.t.Context()))
			for said := text(); said != ""; said = text() { // the alarm stays active for 3 s more
				var ages []time.Duration
				for _, span := range spans.FindAllString(said, -1) {
					age, err := time.ParseDuration(span)
					s.must(err)
					ages = append(ages, age)
				}
				if len(ages) != 2 || max(ages[0], ages[1]) <= 2500*time.Millisecond {
					return said
				}
				time.Sleep(100 * time.Millisecond)
			}
			return ""
		}},
		{"a planned move is a warning", "warning  guest-", func(s *site) string {
			_, _ = s.vmctl(s.B, "node", "maintenance", "on")
			s.must(lab.Eventually(s.t.Context(), 20*time.Second, func() error {
				if wrong := s.runs(s.A, "there")(); wrong != "" {
					return fmt.Errorf("%s", wrong)
				}
				return nil
			}))
			s.vmctl(s.B, "node", "maintenance", "off")
			return hides("warning  guest-", "events", "--vm", "there")(s)
		}},
		{"a resync shows an old reason", "it is copied, and says", func(s *site) string {
			const slow = 30_000_000 // bit/s; the resync takes about 10 s
			replica := func(test func(api.Replica) bool) (reason string) {
				s.t.Helper()
				s.must(lab.Eventually(s.t.Context(), 20*time.Second, func() error {
					v, err := s.A.API().VM(s.t.Context(), "copied")
					if err == nil && (v.Replica == nil || !test(*v.Replica)) {
						return fmt.Errorf("the replica is %+v", v.Replica)
					}
					if err == nil {
						reason = v.Replica.Reason
					}
					return err
				}))
				return reason
			}
			copying := func(r api.Replica) bool { return r.Progress > 0 && r.Progress < 1 }
			data := make([]byte, 32<<20)
			_, _ = rand.Read(data)
			s.must(s.B.Slow(s.t.Context(), slow))
			s.small(s.A, "copied", "--protection", "restart", "--disk", "image="+s.file("data.raw", string(data)))
			replica(copying)
			s.must(s.B.Unplug(s.t.Context())) // the link stays slow after replugging
			replica(func(r api.Replica) bool { return r.Reason != "" })
			s.must(s.B.Plug(s.t.Context()))
			if reason := replica(copying); reason != "" {
				return "it is copied, and says " + reason
			}
			return ""
		}},
	})
}

// TestProtectedStatus checks that status reports PROTECTED only if the peer could really run the
// guest.
func TestProtected(t *testing.T) {
	notProtected := func(word string) func(*site) string {
		return func(s *site) string {
			return s.within(soon, func() string {
				out, _ := s.vmctl(s.A, "status")
				first, _, _ := strings.Cut(out, "\n")
				if !strings.HasPrefix(first, "NOT PROTECTED") || !strings.Contains(first, word) {
					return "it says " + first
				}
				return ""
			})
		}
	}
	try(t, paired, []fault{
		{"a port that the guest wants is taken there", "it says PROTECTED", func(s *site) string {
			s.small(s.B, "first", "--nic", "user,forward=tcp:0.0.0.0:18080:80")
			s.small(s.A, "second", "--nic", "user,forward=tcp:0.0.0.0:18080:80", "--protection", "resume")
			s.protected(s.A, "second")
			wrong := notProtected("18080")(s)
			works("vm", "rm", "--force", "second")(s)
			return wrong
		}},
		{"the firewall there drops what crosses the bridge", "it says PROTECTED", func(s *site) string {
			s.small(s.A, "bridged", "--nic", "bridge=br0", "--protection", "resume")
			s.protected(s.A, "bridged")
			const rules = `echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables
nft add table ip filter
nft 'add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }'
nft add rule ip filter FORWARD oifname docker0 accept`
			if out, err := exec.CommandContext(s.t.Context(), "ip", "netns", "exec", s.B.Namespace(), "sh", "-ec", rules).CombinedOutput(); err != nil {
				s.t.Fatalf("%v: %s", err, out)
			}
			wrong := notProtected("firewall")(s)
			s.must(s.Heal(s.t.Context()))
			works("vm", "rm", "--force", "bridged")(s)
			return wrong
		}},
		{"it is shutting down", "it says PROTECTED", func(s *site) (wrong string) {
			s.ip(s.B, "link add lonely0 type bridge")
			s.small(s.B, "stays", "--nic", "bridge=lonely0") // ignores the power button and cannot migrate
			works("vm", "rm", "--force", "there")(s)         // would otherwise move to a and be unprotected there
			s.small(s.A, "here", "--protection", "restart", "--disk", "1M")
			s.protected(s.A, "here")
			down := exec.Command(s.Binary, "--socket", s.B.Socket(), "node", "shutdown")
			s.must(down.Start())
			for began := time.Now(); wrong == "" && time.Since(began) < 3*time.Second; {
				if out, _ := s.vmctl(s.A, "status"); strings.HasPrefix(out, "PROTECTED") && strings.Contains(out, "shut down on purpose") {
					wrong = "it says " + out
				}
			}
			s.must(s.B.PowerCut(s.t.Context()))
			_ = down.Wait()
			return wrong
		}},
	})
}

// TestHostNetworkChanges checks that a missing or changed address, a DNS failure or a new hostname
// does not keep the agent from starting and running its guests.
func TestOutside(t *testing.T) {
	try(t, func(s *site) {
		s.must(s.Form(s.t.Context()))
		s.small(s.B, "there")
	}, []fault{
		{"the address is not there yet", "cannot assign requested address", func(s *site) string {
			s.must(s.B.PowerCut(s.t.Context())) // leaves the cable unplugged, so DHCP would give no address
			s.ip(s.B, "addr del "+s.B.Addr+"/24 dev br0")
			s.must(s.B.Launch())
			wrong := s.serves(s.B)
			if wrong == "" {
				wrong = s.within(soon, s.runs(s.B, "there"))
			}
			s.ip(s.B, "addr add "+s.B.Addr+"/24 dev br0")
			s.must(s.B.Plug(s.t.Context()))
			if wrong == "" {
				wrong = hears(s)
			}
			return wrong
		}},
		{"a name does not resolve", "lookup nowhere.invalid", func(s *site) string {
			s.agent(s.B, "", "--name", "b", "--listen", "nowhere.invalid:7440")
			return s.serves(s.B)
		}},
		{"the host was renamed", "this state directory is node b", func(s *site) string {
			s.agent(s.B, "hostname elsewhere; ", "--listen", s.B.Addr+":7440")
			return s.serves(s.B)
		}},
		{"the address has changed", "is not protected", func(s *site) string {
			if !s.B.Off() {
				s.must(s.B.KillAgent())
			}
			s.ip(s.B, "addr del "+s.B.Addr+"/24 dev br0")
			s.B.Addr = "10.77.0.22"
			s.ip(s.B, "addr add "+s.B.Addr+"/24 dev br0")
			s.must(s.B.StartAgent(s.t.Context()))
			s.small(s.A, "here", "--protection", "resume")
			return s.within(soon, func() string {
				v, err := s.A.API().VM(s.t.Context(), "here")
				s.must(err)
				if err := lab.Synced(v); err != nil {
					return "the guest is not protected: " + err.Error()
				}
				return ""
			})
		}},
	})
}
