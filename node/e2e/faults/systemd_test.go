//go:build long

package faults

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/e2e/container"
	"vmctl/node/e2e/lab"
	packages "vmctl/packaging/package"
)

// releasedPackage builds the first release's Debian package once and returns its path. The path is
// empty if there is no Git history to build from.
var releasedPackage = sync.OnceValues(func() (string, error) {
	root, err := filepath.Abs("../../..")
	if err != nil {
		return "", err
	}
	return lab.FirstRelease.Package(context.Background(), root)
})

// formWithSystemdHost forms a cluster in which host a is a Debian container with systemd. Host a
// starts with the released package, as a user's host would, and is upgraded later.
func served(s *site) {
	ctx := s.t.Context()
	root, err := filepath.Abs("../../..")
	s.must(err)
	tree, err := container.Debian(ctx, filepath.Join(root, ".cache", "systemd"), container.Debian12)
	s.must(err)
	first, err := releasedPackage()
	s.must(err)
	s.upgrade = first
	if s.Binary == today {
		built, err := packages.Build(ctx, packages.Options{Root: root, Version: "0.2.0", Out: s.dir})
		s.must(err)
		s.upgrade = built.Deb
	}
	s.debian = &container.Host{Host: s.A, Tree: tree}
	s.must(s.debian.Serve(ctx, cmp.Or(first, s.upgrade)))

	s.must(s.B.PowerOn(ctx))
	s.inside("vmctl cluster init lab")
	_, err = s.B.CLI(ctx, "cluster", "join", s.A.Addr+":7440", "--token", strings.TrimSpace(s.inside("vmctl cluster token")))
	s.must(err)
}

// debianShell runs a shell script in the Debian container and returns its output.
func (s *site) inside(script string, args ...any) string {
	s.t.Helper()
	out, err := s.debian.Shell(s.t.Context(), script, args...)
	s.must(err)
	s.t.Logf("# "+script+"\n%s", append(args, out)...)
	return out
}

// qemuIdentity returns the PID and start time of the guest's QEMU process. The result changes if
// the guest is restarted.
func (s *site) process(uuid string) string {
	s.t.Helper()
	pid := s.A.Process(s.t.Context(), uuid)
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return "no process"
	}
	const startTime = 19 // field index after the command name, which may contain spaces
	return fmt.Sprintf("process %d of tick %s", pid, strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))[startTime])
}

// awaitSystemdIdle waits until systemd has no pending jobs. `systemctl isolate` waits only for its
// target to start, not for the other units to stop.
func (s *site) idle() {
	s.t.Helper()
	s.must(lab.Eventually(s.t.Context(), soon, func() error {
		if jobs := s.inside("systemctl list-jobs --no-legend"); strings.TrimSpace(jobs) != "" {
			return errors.New("systemd is at work: " + jobs)
		}
		return nil
	}))
}

// expectGuestSurvives starts a protected guest and calls act with the name of the guest's systemd
// unit. It returns a problem if the guest's QEMU process does not survive.
func (s *site) spared(guest string, act func(unit string)) string {
	s.t.Helper()
	s.inside("vmctl vm create %s --memory 32M --protection resume --start", guest)
	s.protected(s.A, guest)
	v, err := s.A.API().VM(s.t.Context(), guest)
	s.must(err)
	before := s.process(v.UUID)
	act("vmctl-guest-" + v.UUID[:8])
	s.idle()
	after := s.process(v.UUID)
	s.t.Logf("%s: before %s, after %s", guest, before, after)
	if after == before {
		return s.within(soon, s.runs(s.A, guest))
	}
	_ = lab.Eventually(s.t.Context(), soon, func() error { // the agent reports the exit, and then its reason, slightly later
		if v, err = s.A.API().VM(s.t.Context(), guest); err == nil && (v.State == "running" || v.Reason == "") {
			return errors.New("its end is not told")
		}
		return err
	})
	return fmt.Sprintf("before %s, after %s; %s is %s: %s", before, after, guest, v.State, v.Reason)
}

// TestSystemd checks that needrestart, `systemctl isolate` and systemd-oomd do not kill guests.
func TestSystemd(t *testing.T) {
	try(t, served, []fault{
		{"needrestart ends a protected guest after an upgrade", "on request", func(s *site) string {
			return s.spared("upgraded", func(unit string) {
				said, err := s.debian.Install(s.t.Context(), s.upgrade)
				s.must(err)
				s.t.Log(said)
				if said = s.inside("needrestart -r a"); !strings.Contains(said, unit) {
					s.t.Errorf("needrestart has not seen that %s runs a program that was replaced", unit)
				}
			})
		}},
		{"another target ends a protected guest", "on request", func(s *site) string {
			return s.spared("isolated", func(string) { s.inside("systemctl isolate multi-user.target") })
		}},
		{"systemd-oomd may choose a guest", "none", func(s *site) string {
			v, err := s.A.API().VM(s.t.Context(), "isolated")
			s.must(err)
			if s.released() {
				s.inside("vmctl vm start isolated")
			}
			said := strings.TrimSpace(s.inside("systemctl show --property ManagedOOMPreference --value vmctl-guest-%s", v.UUID[:8]))
			if said != "omit" {
				return said
			}
			// systemd-oomd reads an extended attribute of the cgroup, not the unit's property.
			group, err := os.ReadFile(fmt.Sprintf("/proc/%d/cgroup", s.A.Process(s.t.Context(), v.UUID)))
			s.must(err)
			return omitted(string(group))
		}},
	})
}

// checkOOMDOmit returns a problem unless the cgroup has the attribute user.oomd_omit=1, which
// exempts it from systemd-oomd. group is the content of /proc/PID/cgroup.
func omitted(group string) string {
	for line := range strings.Lines(group) {
		path, plain := strings.CutPrefix(strings.TrimSpace(line), "0::")
		if !plain {
			continue
		}
		mark := make([]byte, 8)
		for _, top := range []string{"/sys/fs/cgroup/unified", "/sys/fs/cgroup"} {
			if n, err := unix.Getxattr(top+path, "user.oomd_omit", mark); err == nil {
				if string(mark[:n]) == "1" {
					return ""
				}
				return fmt.Sprintf("%s is marked %q", path, mark[:n])
			}
		}
	}
	return "no mark at " + group
}
