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

	"vmctl/packaging/lab"
	"vmctl/packaging/lab/container"
	packages "vmctl/packaging/package"
)

// releasedPackage builds the first release's Debian package once and returns its path. The path is
// empty if there is no Git history to build from.
var releasedPackage = sync.OnceValues(func() (string, error) {
	root, err := filepath.Abs("../../..")
	if err != nil {
		return "", err
	}
	return lab.FirstRelease.BuildDeb(context.Background(), root)
})

// formWithSystemdHost forms a cluster in which host a is a Debian container with systemd. Host a
// starts with the released package, as a user's host would, and is upgraded later.
func formWithSystemdHost(s *site) {
	ctx := s.t.Context()
	root, err := filepath.Abs("../../..")
	s.must(err)
	tree, err := container.BuildQEMUHostRootFS(ctx, filepath.Join(root, ".cache", "systemd"), container.Debian12)
	s.must(err)
	first, err := releasedPackage()
	s.must(err)
	s.upgradePackage = first
	if s.VmctlPath == currentBinary {
		built, err := packages.Build(ctx, packages.BuildOptions{ModuleRoot: root, Version: "0.2.0", OutputDir: s.dir})
		s.must(err)
		s.upgradePackage = built.Deb
	}
	s.debian = &container.Host{Host: s.A, RootFS: tree}
	s.must(s.debian.BootAndInstallVmctl(ctx, cmp.Or(first, s.upgradePackage)))

	s.must(s.B.PowerOn(ctx))
	s.debianShell("vmctl cluster init lab")
	_, err = s.B.RunVmctl(ctx, "cluster", "join", s.A.Addr+":7440", "--token", strings.TrimSpace(s.debianShell("vmctl cluster token")))
	s.must(err)
}

// debianShell runs a shell script in the Debian container and returns its output.
func (s *site) debianShell(script string, args ...any) string {
	s.t.Helper()
	out, err := s.debian.RunShellf(s.t.Context(), script, args...)
	s.must(err)
	s.t.Logf("# "+script+"\n%s", append(args, out)...)
	return out
}

// qemuIdentity returns the PID and start time of the guest's QEMU process. The result changes if
// the guest is restarted.
func (s *site) qemuIdentity(uuid string) string {
	s.t.Helper()
	pid := s.A.QEMUPID(s.t.Context(), uuid)
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return "no process"
	}
	const startTime = 19 // field index after the command name, which may contain spaces
	return fmt.Sprintf("process %d of tick %s", pid, strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))[startTime])
}

// awaitSystemdIdle waits until systemd has no pending jobs. `systemctl isolate` waits only for its
// target to start, not for the other units to stop.
func (s *site) awaitSystemdIdle() {
	s.t.Helper()
	s.must(lab.Eventually(s.t.Context(), defaultTimeout, func() error {
		if jobs := s.debianShell("systemctl list-jobs --no-legend"); strings.TrimSpace(jobs) != "" {
			return errors.New("systemd is at work: " + jobs)
		}
		return nil
	}))
}

// expectGuestSurvives starts a protected guest and calls act with the name of the guest's systemd
// unit. It returns a problem if the guest's QEMU process does not survive.
func (s *site) expectGuestSurvives(guest string, act func(unit string)) string {
	s.t.Helper()
	s.debianShell("vmctl vm create %s --memory 32M --protection resume --start", guest)
	s.awaitProtected(s.A, guest)
	v, err := s.A.API().VM(s.t.Context(), guest)
	s.must(err)
	before := s.qemuIdentity(v.UUID)
	act("vmctl-guest-" + v.UUID[:8])
	s.awaitSystemdIdle()
	after := s.qemuIdentity(v.UUID)
	s.t.Logf("%s: before %s, after %s", guest, before, after)
	if after == before {
		return s.eventually(defaultTimeout, s.checkRunning(s.A, guest))
	}
	_ = lab.Eventually(s.t.Context(), defaultTimeout, func() error { // the agent reports the exit, and then its reason, slightly later
		if v, err = s.A.API().VM(s.t.Context(), guest); err == nil && (v.State == "running" || v.Reason == "") {
			return errors.New("its end is not told")
		}
		return err
	})
	return fmt.Sprintf("before %s, after %s; %s is %s: %s", before, after, guest, v.State, v.Reason)
}

// TestSystemd checks that needrestart, `systemctl isolate` and systemd-oomd do not kill guests.
func TestSystemd(t *testing.T) {
	regressFirstRelease(t, formWithSystemdHost, []fault{
		{"needrestart ends a protected guest after an upgrade", "on request", func(s *site) string {
			return s.expectGuestSurvives("upgraded", func(unit string) {
				out, err := s.debian.InstallPackage(s.t.Context(), s.upgradePackage)
				s.must(err)
				s.t.Log(out)
				if out = s.debianShell("needrestart -r a"); !strings.Contains(out, unit) {
					s.t.Errorf("needrestart did not detect that %s runs a replaced binary", unit)
				}
			})
		}},
		{"another target ends a protected guest", "on request", func(s *site) string {
			return s.expectGuestSurvives("isolated", func(string) { s.debianShell("systemctl isolate multi-user.target") })
		}},
		{"systemd-oomd may choose a guest", "none", func(s *site) string {
			v, err := s.A.API().VM(s.t.Context(), "isolated")
			s.must(err)
			if s.isRelease() {
				s.debianShell("vmctl vm start isolated")
			}
			out := strings.TrimSpace(s.debianShell("systemctl show --property ManagedOOMPreference --value vmctl-guest-%s", v.UUID[:8]))
			if out != "omit" {
				return out
			}
			// systemd-oomd reads an extended attribute of the cgroup, not the unit's property.
			group, err := os.ReadFile(fmt.Sprintf("/proc/%d/cgroup", s.A.QEMUPID(s.t.Context(), v.UUID)))
			s.must(err)
			return checkOOMDOmit(string(group))
		}},
	})
}

// checkOOMDOmit returns a problem unless the cgroup has the attribute user.oomd_omit=1, which
// exempts it from systemd-oomd. group is the content of /proc/PID/cgroup.
func checkOOMDOmit(group string) string {
	for line := range strings.Lines(group) {
		path, isV2 := strings.CutPrefix(strings.TrimSpace(line), "0::")
		if !isV2 {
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
