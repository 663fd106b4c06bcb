//go:build long

package faults

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// vault is an ext4 file system on which the program fscrypt encrypts directories.
type vault struct {
	*site
	root string
}

func (s *site) newVault() vault {
	v := vault{s, filepath.Join(s.Dir, "vault")}
	v.sh(`truncate -s 2G vault.img; mkfs.ext4 -q -b 4096 -O encrypt vault.img; mkdir %[1]s; mount -o loop vault.img %[1]s
		head -c 32 /dev/urandom >vault.key
		echo '{"hash_costs": {"time": 1, "memory": 8, "parallelism": 1}, "options": {"policy_version": 2}}' >fscrypt.conf
		fscrypt setup --quiet %[1]s`, v.root)
	s.t.Cleanup(func() { v.sh("umount --lazy %s", v.root) })
	return v
}

func (v vault) sh(format string, args ...any) string {
	v.t.Helper()
	cmd := exec.Command("sh", "-ec", fmt.Sprintf(format, args...))
	cmd.Dir, cmd.Env = v.dir, append(os.Environ(), "FSCRYPT_CONF="+v.dir+"/fscrypt.conf")
	out, err := cmd.CombinedOutput()
	if err != nil {
		v.t.Fatalf("%s: %v: %s", cmd, err, out)
	}
	return string(out)
}

// encrypt creates an encrypted directory, and makes link point to it.
func (v vault) encrypt(name, link string) {
	v.sh(`mkdir -p %[1]s/%[2]s $(dirname %[3]s); fscrypt encrypt --quiet --source raw_key --key vault.key --name %[2]s %[1]s/%[2]s
		rm -rf %[3]s; ln -s %[1]s/%[2]s %[3]s`, v.root, name, link)
}

func (v vault) lock(name string) { v.sh("fscrypt lock --quiet %s/%s", v.root, name) }
func (v vault) unlock(name string) {
	v.sh("fscrypt unlock --quiet --key vault.key %s/%s", v.root, name)
}

func (v vault) awaitText(want string, read func() string) {
	v.t.Helper()
	v.must(lab.Eventually(v.t.Context(), time.Minute, func() error {
		if text := read(); !strings.Contains(text, want) {
			return fmt.Errorf("want %q, got:\n%s", want, text)
		}
		return nil
	}))
}

func (v vault) awaitOutput(h *lab.Host, want string, args ...string) {
	v.t.Helper()
	v.awaitText(want, func() string { return fmt.Sprint(h.RunVmctl(v.t.Context(), args...)) })
}

func TestLockedDirectoriesAreAwaited(t *testing.T) {
	runFaults(t, func(s *site) {
		v, ctx, pool := s.newVault(), t.Context(), filepath.Join(s.Dir, "pool")
		v.encrypt("state", s.A.StateDir())
		v.encrypt("witness", s.Witness.Dir())
		v.encrypt("pool", pool)
		s.must(s.FormCluster(ctx, "--allow-unencrypted"))
		s.mustVmctl(s.A, "pool", "add", "big", "dir:"+pool)
		s.startSmallGuest(s.A, "db", "--disk", "size=1M,pool=big")
		s.startSmallGuest(s.B, "web", "--disk", "size=1M,replica-pool=big", "--protection", "restart")
		s.awaitProtected(s.B, "web")
		own := s.writeFile("own.raw", strings.Repeat("\x00", 1<<20))
		s.mustVmctl(s.A, "vm", "create", "own", "--protection", "none", "--disk", "path="+own+",format=raw")
		report, _ := s.vmctl(s.A, "doctor")
		if strings.Count(report, "is encrypted with fscrypt") != 2 || !strings.Contains(report, "the disk "+own) {
			t.Error("doctor must list the state directory, the pool and the disk outside of both")
		}
		listDisks := func() string {
			return v.sh(`find %s -name '*.raw' -printf '%%i %%p\n' -o -name '*.qcow2' -printf '%%i %%p\n' | sort`, v.root)
		}
		disks := listDisks()

		s.must(s.Witness.KillAgent())
		v.lock("witness")
		s.must(s.Witness.StartAgentNoWait())
		v.awaitText("is locked", func() string { return string(lab.ReadFileFrom(s.Witness.AgentLogPath(), 0)) })
		v.awaitOutput(s.B, "NOT REACHABLE", "witness", "status")
		v.unlock("witness")
		v.awaitOutput(s.B, ": reachable", "witness", "status")

		s.must(s.A.PowerCut(ctx))
		v.lock("state")
		v.lock("pool")
		s.must(os.MkdirAll(filepath.Dir(s.A.APISocket()), 0o700)) // as systemd does
		booted := make(chan error, 1)
		go func() { booted <- s.A.PowerOn(ctx) }()
		v.awaitOutput(s.A, "waits for its state directory: "+v.root+"/state is encrypted with fscrypt, and is locked", "status")
		v.unlock("state")
		s.must(<-booted)
		v.awaitOutput(s.A, "/pool is encrypted with fscrypt, and is locked", "status")
		v.awaitOutput(s.B, "is locked", "vm", "show", "web")
		s.mustVmctl(s.A, "status")
		v.unlock("pool")
		v.awaitOutput(s.A, `"state": "running"`, "vm", "show", "db", "--output", "json")
		s.awaitProtected(s.B, "web")
		if now := listDisks(); now != disks || strings.Count(disks, "/pool/") != 2 {
			t.Errorf("the disks were\n%sand are\n%s", disks, now)
		}
	}, nil)
}

func TestSiteBootsWithAllPoolsLocked(t *testing.T) {
	runFaults(t, func(s *site) {
		v, ctx := s.newVault(), t.Context()
		s.must(s.FormCluster(ctx))
		for _, h := range s.Nodes() {
			v.encrypt(h.Name, s.Dir+"/pool-"+h.Name)
			s.mustVmctl(h, "pool", "add", "big", "dir:"+s.Dir+"/pool-"+h.Name, "--default")
		}
		image := s.writeFile("image.raw", strings.Repeat("\x00\xff\x01\x02", 1<<18))
		s.startSmallGuest(s.A, "db", "--disk", "image="+image+",format=raw", "--protection", "restart", "--allow-unencrypted")
		s.awaitProtected(s.A, "db")
		for _, order := range [][]*lab.Host{{s.A, s.B}, {s.B, s.A}} {
			s.must(errors.Join(s.A.PowerCut(ctx), s.B.PowerCut(ctx)))
			v.lock("a")
			v.lock("b")
			s.must(errors.Join(s.A.PowerOn(ctx), s.B.PowerOn(ctx)))
			v.awaitOutput(s.A, "start db: ", "status")
			s.mustVmctl(s.A, "status")
			for _, h := range order {
				v.awaitOutput(h, "pool-unavailable", "node", "status")
				v.unlock(h.Name)
				v.awaitOutput(h, `"state": "running"`, "vm", "show", "db", "--output", "json")
			}
			_, err := s.WaitUntilProtected(ctx, 1, time.Minute)
			s.must(err)
			v.sh("cmp image.raw %[1]s/a/a/*.raw; cmp image.raw %[1]s/b/b/*.raw", v.root)
		}
	}, nil)
}

func TestUnmountedStateDirectoryIsAwaited(t *testing.T) {
	runFaults(t, func(s *site) {
		v, point := vault{site: s}, filepath.Join(s.dir, "point")
		v.sh("mkdir -p point volume/state $(dirname %[1]s); ln -s point/state link; touch config; echo 'none %s none noauto' >fstab", s.A.APISocket(), point)
		for _, test := range []struct{ prelude, reason string }{
			{"mount --bind fstab /etc/fstab", point + " is in /etc/fstab"},
			{"cp -a volume/state point", point + " was mounted at the last start"}, // over a stale copy
		} {
			agent := exec.Command("ip", "netns", "exec", s.A.NetNamespace(), "sh", "-ec", test.prelude+`; exec "$@"`, "sh", s.VmctlPath, "node", "run",
				"--config", "config", "--state-dir", "link", "--runtime-dir", filepath.Dir(s.A.APISocket()), "--ram-dir", s.A.GuestRAMDir(), "--name", "a")
			agent.Dir = s.dir
			s.must(s.A.StartCommandAsAgent(agent))
			v.awaitOutput(s.A, test.reason, "status")
			v.sh("nsenter --target %d --mount mount --bind %s/volume %s", agent.Process.Pid, s.dir, point)
			v.awaitOutput(s.A, "PROTECTED", "status")
			v.awaitText(point, func() string { return string(lab.ReadFileFrom(s.dir+"/config.state-mount.json", 0)) })
			s.must(s.A.KillAgent())
			v.sh(`test -z "$(ls -A point)" || ! cmp point/state/vmctl.db volume/state/vmctl.db`)
		}
	}, nil)
}

// TestNothingIsWrittenOutsideTheDirectories traces every file that an agent and its children open for writing.
func TestNothingIsWrittenOutsideTheDirectories(t *testing.T) {
	runFaults(t, func(s *site) {
		const secret = "hunter2-hunter2-hunter2"
		v, ctx := vault{site: s}, t.Context()
		traced := s.writeFile("traced", fmt.Sprintf("#!/bin/sh\nulimit -c $(ulimit -Hc)\n"+
			`exec strace -D -f --seccomp-bpf -qq -z -y -e trace=open,openat,openat2,creat -o %s/trace %s "$@" --verbose`, s.dir, s.VmctlPath))
		s.must(os.Chmod(traced, 0o700))
		s.A.SetAgentBinary(traced)
		s.must(s.FormCluster(ctx))
		s.mustVmctl(s.A, "ha", "timing", "10s")
		s.mustVmctl(s.A, "cluster", "grow")
		s.mustVmctl(s.A, "console", "enable", "--listen", s.A.Addr+":7443")
		s.writeFile("key", secret)
		target := s.addBackupTarget(s.A, "nas", "key")
		s.startSmallGuest(s.A, "db", "--disk", "size=1M", "--tpm", "--cloud-init", s.writeFile("user-data", "#cloud-config\nbootcmd: [echo "+secret+"]\n"))
		for _, line := range []string{
			"snapshot create db first", "backup run db", "backup target rekey nas --key-file " + s.writeFile("new-key", secret+"-new"),
			"backup restore db --as again --instant", "vm clone db twin",
		} {
			s.mustVmctl(s.A, strings.Fields(line)...)
		}
		db, err := s.A.API().VM(ctx, "db")
		s.must(err)
		for _, pid := range []int{s.A.AgentProcess().Pid, s.A.QEMUPID(ctx, db.UUID)} {
			v.sh(`grep -E 'core file size +0 ' /proc/%[1]d/limits; grep 00000000 /proc/%[1]d/coredump_filter`, pid)
		}
		v.sh("! grep -ra -e %s -e 'PRIVATE KEY' %s %s %s", secret, s.A.AgentLogPath(), s.B.AgentLogPath(), target)
		written := v.sh(`sed -nE 's/.*O_(WRONLY|RDWR).* = [0-9]+<([^<>]*).*/\2/p' trace | sort -u`)
		for _, name := range []string{"seed.iso", "member.key", "console.key", "permall", "vmctl.db"} {
			if !strings.Contains(written, name) {
				t.Errorf("the trace has missed %s", name)
			}
		}
		allowed := []string{s.A.StateDir(), filepath.Dir(s.A.APISocket()), s.A.GuestRAMDir(), target, "/proc", "/sys", s.A.Dir() + ".qemu"} // the last is the lab's
		for _, path := range strings.Fields(written) {
			isDevice := strings.HasPrefix(path, "/dev/") && !strings.HasPrefix(path, "/dev/shm/")
			isInMemory := strings.HasPrefix(path, "/memfd:") || path == "/passed" // in the sandbox's tmpfs
			if !isDevice && !isInMemory && !slices.ContainsFunc(allowed, func(dir string) bool { return strings.HasPrefix(path, dir+"/") }) {
				t.Errorf("%s was written", path)
			}
		}
	}, nil)
}
