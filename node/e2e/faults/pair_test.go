package faults

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/e2e/lab"
)

// awaitProtected waits until the guest's replica is in sync for its protection level.
func (s *site) protected(h *lab.Host, guest string) {
	s.t.Helper()
	s.must(lab.Eventually(s.t.Context(), 30*time.Second, func() error {
		v, err := h.API().VM(s.t.Context(), guest)
		if err == nil {
			err = lab.Synced(v)
		}
		return err
	}))
}

// expectOutputWithin returns a check that repeats the command on host a until its output contains
// want or the timeout expires.
func shows(word string, bound time.Duration, args ...string) func(*site) string {
	return func(s *site) string {
		return s.within(bound, func() string {
			if out, _ := s.vmctl(s.A, args...); !strings.Contains(out, word) {
				return out
			}
			return ""
		})
	}
}

// TestSetupMistakes checks the error messages for the wrong kind of token, a missing fence agent
// and a malformed listen address.
func TestSlips(t *testing.T) {
	token := func(s *site, h *lab.Host, args ...string) string {
		out, _ := s.vmctl(h, args...)
		return strings.TrimSpace(out)
	}
	try(t, func(s *site) { s.must(s.Form(s.t.Context())) }, []fault{
		{"a join token for a witness", "a witness token is needed", func(s *site) string {
			return says("`vmctl witness token` prints", "witness", "add", s.W.Addr+":7441", "--token", token(s, s.A, "cluster", "token"))(s)
		}},
		{"a fence agent that is not installed", "fence agent failed", func(s *site) string {
			s.restart(s.A, func() { s.must(s.A.Configure("fence: {agent: fence_nosuch}\n")) })
			if wrong := hears(s); wrong != "" {
				s.t.Fatal(wrong)
			}
			return says("fence_nosuch is not installed on node a", "ha", "mode", "fence")(s)
		}},
		{"an IPv6 address without brackets", "is not ADDR:PORT", func(s *site) string {
			s.agent(s.A, "", "--name", "a", "--listen", "2001:db8::1:7440")
			<-s.A.Gone()
			if said := lab.Tail(s.A.LogFile(), 3); !strings.Contains(said, "write [2001:db8::1]:7440") {
				return said
			}
			return ""
		}},
	})
}

// launchAgent replaces the agent of h by one with the given flags, in its own UTS namespace. A
// shell runs prelude before it executes the agent.
func (s *site) agent(h *lab.Host, before string, flags ...string) {
	s.t.Helper()
	if !h.Off() {
		s.must(h.KillAgent())
	}
	args := append([]string{"netns", "exec", h.Namespace(), "unshare", "--uts", "sh", "-c", before + `exec "$@"`, "sh", s.Binary, "node", "run",
		"--state-dir", h.StateDir(), "--runtime-dir", filepath.Dir(h.Socket()), "--ram-dir", h.RAMDir(), "--accel", "tcg"}, flags...)
	cmd := exec.Command("ip", args...)
	cmd.Env = append(os.Environ(), "PATH="+filepath.Dir(h.OwnQEMU())+":"+os.Getenv("PATH"))
	s.must(h.LaunchInstead(cmd))
}

// expectServing waits until the agent of h answers API requests. On timeout it returns the end of
// the agent's log.
func (s *site) serves(h *lab.Host) string {
	return s.within(soon, func() string {
		if _, err := h.API().Status(s.t.Context()); err != nil {
			return lab.Tail(h.LogFile(), 2)
		}
		return ""
	})
}

// expectPeerReachable waits until host a can reach host b, and returns a problem on timeout.
func hears(s *site) string {
	return s.within(soon, func() string {
		cluster, err := s.A.API().Cluster(s.t.Context())
		s.must(err)
		if !cluster.Members[1].Reachable {
			return fmt.Sprintf("b is not reachable at %s", cluster.Members[1].Addr)
		}
		return ""
	})
}
