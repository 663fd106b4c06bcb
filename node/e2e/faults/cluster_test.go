package faults

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// awaitProtected waits until the guest's replica is in sync for its protection level.
func (s *site) awaitProtected(h *lab.Host, guest string) {
	s.t.Helper()
	s.must(lab.Eventually(s.t.Context(), 30*time.Second, func() error {
		v, err := h.API().VM(s.t.Context(), guest)
		if err == nil {
			err = lab.ReplicaSynced(v)
		}
		return err
	}))
}

// expectOutputWithin returns a check that repeats the command on host a until its output contains
// want or the timeout expires.
func expectOutputWithin(want string, timeout time.Duration, args ...string) func(*site) string {
	return func(s *site) string {
		return s.eventually(timeout, func() string {
			if out, _ := s.vmctl(s.A, args...); !strings.Contains(out, want) {
				return out
			}
			return ""
		})
	}
}

// TestSetupMistakes checks the error messages for the wrong kind of token, a missing fence agent
// and a malformed listen address.
func TestSetupMistakes(t *testing.T) {
	token := func(s *site, h *lab.Host, args ...string) string {
		out, _ := s.vmctl(h, args...)
		return strings.TrimSpace(out)
	}
	regressFirstRelease(t, func(s *site) { s.must(s.FormCluster(s.t.Context())) }, []fault{
		{"a join token for a witness", "a witness token is needed", func(s *site) string {
			return expectOutput("`vmctl witness token` prints", "witness", "add", s.Witness.Addr+":7441", "--token", token(s, s.A, "cluster", "token"))(s)
		}},
		{"a fence agent that is not installed", "fence agent failed", func(s *site) string {
			s.restartAgent(s.A, func() { s.must(s.A.WriteAgentConfig("fence: {agent: fence_nosuch}\n")) })
			if problem := expectPeerReachable(s); problem != "" {
				s.t.Fatal(problem)
			}
			return expectOutput("fence_nosuch is not installed on node a", "ha", "mode", "fence")(s)
		}},
		{"an IPv6 address without brackets", "is not ADDR:PORT", func(s *site) string {
			s.launchAgent(s.A, "", "--name", "a", "--listen", "2001:db8::1:7440")
			<-s.A.AgentExited()
			if logTail := lab.TailFile(s.A.AgentLogPath(), 3); !strings.Contains(logTail, "write [2001:db8::1]:7440") {
				return logTail
			}
			return ""
		}},
	})
}

// launchAgent replaces the agent of h by one with the given flags, in its own UTS namespace. A
// shell runs prelude before it executes the agent.
func (s *site) launchAgent(h *lab.Host, prelude string, flags ...string) {
	s.t.Helper()
	if !h.HasAgentExited() {
		s.must(h.KillAgent())
	}
	args := append([]string{"netns", "exec", h.NetNamespace(), "unshare", "--uts", "sh", "-c", prelude + `exec "$@"`, "sh", s.VmctlPath, "node", "run",
		"--state-dir", h.StateDir(), "--runtime-dir", filepath.Dir(h.APISocket()), "--ram-dir", h.GuestRAMDir(), "--accel", "tcg"}, flags...)
	cmd := exec.Command("ip", args...)
	cmd.Env = append(os.Environ(), "PATH="+filepath.Dir(h.DefaultQEMUPath())+":"+os.Getenv("PATH"))
	s.must(h.StartCommandAsAgent(cmd))
}

// expectServing waits until the agent of h answers API requests. On timeout it returns the end of
// the agent's log.
func (s *site) expectServing(h *lab.Host) string {
	return s.eventually(defaultTimeout, func() string {
		if _, err := h.API().Status(s.t.Context()); err != nil {
			return lab.TailFile(h.AgentLogPath(), 2)
		}
		return ""
	})
}

// expectPeerReachable waits until host a can reach host b, and returns a problem on timeout.
func expectPeerReachable(s *site) string {
	return s.eventually(defaultTimeout, func() string {
		cluster, err := s.A.API().Cluster(s.t.Context())
		s.must(err)
		if !cluster.Members[1].Reachable {
			return fmt.Sprintf("b is not reachable at %s", cluster.Members[1].Addr)
		}
		return ""
	})
}
