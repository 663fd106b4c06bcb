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
	"vmctl/packaging/lab"
)

// formWithProtectedGuest forms a cluster of two hosts and a witness, with the protected guest
// "there" on host b.
func formWithProtectedGuest(s *site) {
	s.must(s.FormCluster(s.t.Context()))
	s.startSmallGuest(s.B, "there", "--protection", "resume", "--disk", "1M")
	s.awaitProtected(s.B, "there")
}

// ip runs an ip(8) command in the network namespace of h.
func (s *site) ip(h *lab.Host, line string) {
	s.t.Helper()
	if out, err := exec.CommandContext(s.t.Context(), "ip", append([]string{"-n", h.NetNamespace()}, strings.Fields(line)...)...).CombinedOutput(); err != nil {
		s.t.Fatalf("on %s: ip %s: %v: %s", h.Name, line, err, out)
	}
}

// expectOutputLacks returns a check that the command's output on host b does not contain unwanted.
func expectOutputLacks(unwanted string, args ...string) func(*site) string {
	return func(s *site) string {
		if out, _ := s.vmctl(s.B, args...); strings.Contains(out, unwanted) {
			return out
		}
		return ""
	}
}

var durationRE = regexp.MustCompile(`[0-9.]+m?s\b`)

// TestStatusReporting checks that a cluster's status, events and alarms are accurate and free of
// noise.
func TestStatusReporting(t *testing.T) {
	runFaults(t, formWithProtectedGuest, []fault{
		{"each start of a guest raises an alarm", expectOutputLacks("unprotected", "events")},
		{"the peer's guests count as this node's", expectOutputWithin("0 guests", 0, "status")},
		{"what the peer did is missing", expectOutputWithin("guest-created      there", 0, "events")},
		{"decisions fill the events", expectOutputLacks(" decision ", "events")},
		{"the witness is called by a number", expectOutputLacks("witness-", "ha", "why", "there")},
		{"one warning comes four times", func(s *site) string {
			out, _ := s.vmctl(s.A, "vm", "create", "heavy", "--memory", "32M", "--cpus", "2", "--protection", "restart", "--start")
			if strings.Count(out, "vmctl: warning") > 1 {
				return out
			}
			return ""
		}},
		{"an alarm contradicts itself", func(s *site) string {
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
			s.must(s.Partition(s.t.Context(), s.A, s.B))
			s.must(lab.Eventually(s.t.Context(), 20*time.Second, func() error {
				if text() == "" {
					return fmt.Errorf("no alarm")
				}
				return nil
			}))
			s.must(s.HealFaults(s.t.Context()))
			for alarmText := text(); alarmText != ""; alarmText = text() { // the alarm stays active for 3 s after the partition heals
				var ages []time.Duration
				for _, span := range durationRE.FindAllString(alarmText, -1) {
					age, err := time.ParseDuration(span)
					s.must(err)
					ages = append(ages, age)
				}
				if len(ages) != 2 || max(ages[0], ages[1]) <= 2500*time.Millisecond {
					return alarmText
				}
				time.Sleep(100 * time.Millisecond)
			}
			return ""
		}},
		{"a planned move is a warning", func(s *site) string {
			_, _ = s.vmctl(s.B, "node", "maintenance", "on")
			s.must(lab.Eventually(s.t.Context(), 20*time.Second, func() error {
				if problem := s.checkRunning(s.A, "there")(); problem != "" {
					return fmt.Errorf("%s", problem)
				}
				return nil
			}))
			s.vmctl(s.B, "node", "maintenance", "off")
			return expectOutputLacks("warning  guest-", "events", "--vm", "there")(s)
		}},
		{"a resync shows an old reason", func(s *site) string {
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
			s.must(s.B.LimitBandwidth(s.t.Context(), slow))
			s.startSmallGuest(s.A, "copied", "--protection", "restart", "--disk", "image="+s.writeFile("data.raw", string(data)))
			replica(copying)
			s.must(s.B.UnplugNetwork(s.t.Context())) // the link stays slow after replugging
			replica(func(r api.Replica) bool { return r.Reason != "" })
			s.must(s.B.PlugNetwork(s.t.Context()))
			if reason := replica(copying); reason != "" {
				return "it is copied, and says " + reason
			}
			return ""
		}},
	})
}

// TestProtectedStatus checks that status reports PROTECTED only if the peer could really run the
// guest.
func TestProtectedStatus(t *testing.T) {
	notProtected := func(cause string) func(*site) string {
		return func(s *site) string {
			return s.eventually(defaultTimeout, func() string {
				out, _ := s.vmctl(s.A, "status")
				first, _, _ := strings.Cut(out, "\n")
				if !strings.HasPrefix(first, "NOT PROTECTED") || !strings.Contains(first, cause) {
					return "it says " + first
				}
				return ""
			})
		}
	}
	runFaults(t, formWithProtectedGuest, []fault{
		{"a port that the guest wants is taken there", func(s *site) string {
			s.startSmallGuest(s.B, "first", "--nic", "user,forward=tcp:0.0.0.0:18080:80")
			s.startSmallGuest(s.A, "second", "--nic", "user,forward=tcp:0.0.0.0:18080:80", "--protection", "resume")
			s.awaitProtected(s.A, "second")
			problem := notProtected("18080")(s)
			expectSuccess("vm", "rm", "--force", "second")(s)
			return problem
		}},
		{"the firewall there drops what crosses the bridge", func(s *site) string {
			s.startSmallGuest(s.A, "bridged", "--nic", "bridge=br0", "--protection", "resume")
			s.awaitProtected(s.A, "bridged")
			const rules = `echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables
nft add table ip filter
nft 'add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }'
nft add rule ip filter FORWARD oifname docker0 accept`
			if out, err := exec.CommandContext(s.t.Context(), "ip", "netns", "exec", s.B.NetNamespace(), "sh", "-ec", rules).CombinedOutput(); err != nil {
				s.t.Fatalf("%v: %s", err, out)
			}
			problem := notProtected("firewall")(s)
			s.must(s.HealFaults(s.t.Context()))
			expectSuccess("vm", "rm", "--force", "bridged")(s)
			return problem
		}},
		{"it is shutting down", func(s *site) (problem string) {
			s.ip(s.B, "link add lonely0 type bridge")
			s.startSmallGuest(s.B, "stays", "--nic", "bridge=lonely0") // ignores the power button and cannot migrate
			expectSuccess("vm", "rm", "--force", "there")(s)           // this guest would move to host a and be unprotected there
			s.startSmallGuest(s.A, "here", "--protection", "restart", "--disk", "1M")
			s.awaitProtected(s.A, "here")
			down := exec.Command(s.VmctlPath, "--socket", s.B.APISocket(), "node", "shutdown")
			s.must(down.Start())
			for began := time.Now(); problem == "" && time.Since(began) < 3*time.Second; {
				if out, _ := s.vmctl(s.A, "status"); strings.HasPrefix(out, "PROTECTED") && strings.Contains(out, "shut down on purpose") {
					problem = "it says " + out
				}
			}
			s.must(s.B.PowerCut(s.t.Context()))
			_ = down.Wait()
			return problem
		}},
	})
}

// TestHostNetworkChanges checks that a missing or changed address, a DNS failure or a new hostname
// does not keep the agent from starting and running its guests.
func TestHostNetworkChanges(t *testing.T) {
	runFaults(t, func(s *site) {
		s.must(s.FormCluster(s.t.Context()))
		s.startSmallGuest(s.B, "there")
	}, []fault{
		{"the address is not there yet", func(s *site) string {
			s.must(s.B.PowerCut(s.t.Context())) // leaves the cable unplugged, so DHCP would give no address
			s.ip(s.B, "addr del "+s.B.Addr+"/24 dev br0")
			s.must(s.B.StartAgentNoWait())
			problem := s.expectServing(s.B)
			if problem == "" {
				problem = s.eventually(defaultTimeout, s.checkRunning(s.B, "there"))
			}
			s.ip(s.B, "addr add "+s.B.Addr+"/24 dev br0")
			s.must(s.B.PlugNetwork(s.t.Context()))
			if problem == "" {
				problem = expectPeerReachable(s)
			}
			return problem
		}},
		{"a name does not resolve", func(s *site) string {
			s.launchAgent(s.B, "", "--name", "b", "--listen", "nowhere.invalid:7440")
			return s.expectServing(s.B)
		}},
		{"the host was renamed", func(s *site) string {
			s.launchAgent(s.B, "hostname elsewhere; ", "--listen", s.B.Addr+":7440")
			return s.expectServing(s.B)
		}},
		{"the address has changed", func(s *site) string {
			if !s.B.HasAgentExited() {
				s.must(s.B.KillAgent())
			}
			s.ip(s.B, "addr del "+s.B.Addr+"/24 dev br0")
			s.B.Addr = "10.77.0.22"
			s.ip(s.B, "addr add "+s.B.Addr+"/24 dev br0")
			s.must(s.B.StartAgent(s.t.Context()))
			s.startSmallGuest(s.A, "here", "--protection", "resume")
			return s.eventually(defaultTimeout, func() string {
				v, err := s.A.API().VM(s.t.Context(), "here")
				s.must(err)
				if err := lab.ReplicaSynced(v); err != nil {
					return "the guest is not protected: " + err.Error()
				}
				return ""
			})
		}},
	})
}

// TestFailovers checks that a guest resumes although its bridge appears late, that repeated
// failovers retain only the configured number of diverged disks, and that an in-sync replica takes
// over after an outage of all hosts.
func TestFailovers(t *testing.T) {
	runFaults(t, formWithProtectedGuest, []fault{
		{"a bridge that comes late costs the guest its memory", func(s *site) string {
			s.ip(s.A, "link add till0 type bridge")
			s.startSmallGuest(s.A, "till", "--protection", "resume", "--nic", "bridge=till0")
			s.awaitProtected(s.A, "till")
			s.must(s.A.PowerCut(s.t.Context()))
			time.Sleep(5 * time.Second) // let host b attempt the resume without the bridge
			s.ip(s.B, "link add till0 type bridge")
			if problem := s.eventually(defaultTimeout, s.checkRunning(s.B, "till")); problem != "" {
				s.vmctl(s.B, "vm", "start", "till") // as the user would
			}
			problem := expectOutputLacks("guest-started", "events", "--vm", "till")(s)
			s.must(s.A.PowerOn(s.t.Context()))
			s.awaitProtected(s.B, "there")
			return problem
		}},
		{"five copies are kept, where two were asked for", func(s *site) string {
			for _, h := range []*lab.Host{s.B, s.A, s.B, s.A, s.B} {
				time.Sleep(2 * time.Second)
				s.must(h.PowerCut(s.t.Context()))
				other := s.A
				if h == s.A {
					other = s.B
				}
				s.must(lab.Eventually(s.t.Context(), 30*time.Second, func() error {
					v, err := other.API().VM(s.t.Context(), "there")
					if err == nil && (v.Owner != other.Name || v.State != "running") {
						err = fmt.Errorf("there is %s on %s: %s", v.State, v.Owner, v.Reason)
					}
					return err
				}))
				s.must(h.PowerOn(s.t.Context()))
				s.awaitProtected(other, "there")
			}
			return s.eventually(defaultTimeout, func() string {
				out, _ := s.vmctl(s.A, "vm", "diverged", "there")
				if copies := strings.Count(out, "kept-epoch-"); copies > 2 {
					return fmt.Sprintf("%d copies: %s", copies, out)
				}
				return ""
			})
		}},
		{"an outage of all hosts leaves a guest off whose replica was in sync", func(s *site) string {
			ctx := s.t.Context()
			v, err := s.A.API().VM(ctx, "there")
			s.must(err)
			owner, other := s.A, s.B
			if v.Owner != s.A.Name {
				owner, other = s.B, s.A
			}
			s.must(s.Witness.PowerCut(ctx))
			s.must(owner.PowerCut(ctx))
			time.Sleep(9 * time.Second) // let the peer persist that it is waiting on the unreachable owner
			s.must(other.PowerCut(ctx))
			s.must(other.PowerOn(ctx))
			s.must(s.Witness.PowerOn(ctx))
			return s.eventually(2*defaultTimeout, s.checkRunning(other, "there"))
		}},
	})
}
