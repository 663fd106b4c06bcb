//go:build long

package powercuts

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/packaging/lab/drive"
	"vmctl/packaging/lab/native"
)

var (
	fuaLevels = flag.String("fua.level", "none,restart,durable,ft", "the protection levels of TestFUAOnSATA")
	fuaCuts   = flag.Int("fua.cuts", 20, "power cuts at each level of TestFUAOnSATA")
)

const (
	committerMemory = 64 << 20
	unprotected     = "none"
)

// TestFUAOnSATA cuts the power under a guest that commits as SQL Server does on Windows.
func TestFUAOnSATA(t *testing.T) {
	binary := buildVmctl(t)
	for level := range strings.SplitSeq(*fuaLevels, ",") {
		t.Run(level, func(t *testing.T) {
			t.Logf("replay with -run TestFUAOnSATA -fua.level %s -fua.cuts %d -seed %d", level, *fuaCuts, *seed)
			c := startCommitter(newSite(t, binary, level, committerMemory), "1G")
			for n := range *fuaCuts {
				c.survive(n)
			}
		})
	}
}

// TestFUAOnABlockDevice covers direct I/O, as on LVM, which leaves a write in the drive's cache.
func TestFUAOnABlockDevice(t *testing.T) {
	s := newSite(t, buildVmctl(t), unprotected, committerMemory)
	device, err := s.A.AttachDrive(drive.Config{Size: 1 << 30, Seed: s.random.Uint64()})
	s.must(err)

	path := "/dev/" + s.ID // vmctl expects a device there
	s.must(os.Symlink(device.Device(), path))
	t.Cleanup(func() { s.must(os.Remove(path)) })

	c := startCommitter(s, "path="+path+",format=raw")
	for n := range 2 {
		c.survive(n)
	}
}

// TestFUAOnQcow2 commits to new clusters of a qcow2 image. The guest comes back on that image, not on its replica.
func TestFUAOnQcow2(t *testing.T) {
	binary := buildVmctl(t)
	for _, level := range []string{unprotected, durable} {
		t.Run(level, func(t *testing.T) {
			c := startCommitter(newSite(t, binary, level, committerMemory), "1G")
			c.awaitGuest(isRunning)
			c.awaitLevel()
			c.vmctl("vm", "disk", "move", lab.GuestName, "disk0", "default", "--format", "qcow2")
			for range 2 {
				c.survive(3)
			}
		})
	}
}

// TestFUAAfterAnUpgrade upgrades only the owner, under a guest that the latest release has started.
func TestFUAAfterAnUpgrade(t *testing.T) {
	binary := buildVmctl(t)
	released, err := lab.LatestRelease.BuildVmctl(t.Context(), repoRoot)
	if err != nil {
		t.Fatal(err)
	}

	for name, cut := range map[string]int{"the replica": 1, "the owner's disk": 3} {
		t.Run(name, func(t *testing.T) {
			c := startCommitter(newSite(t, released, "restart", committerMemory), "1G")
			c.awaitLevel()
			c.must(c.A.KillAgent())
			c.A.SetAgentBinary(binary)
			c.must(c.A.StartAgent(t.Context()))
			c.survive(cut)
		})
	}
}

// committer is a site whose guest commits with FUA.
type committer struct {
	*site
	guest  *native.Managed
	client *native.Client
}

func startCommitter(s *site, disk string) *committer {
	kernel, err := native.Build(s.t.Context(), s.Dir)
	s.must(err)
	guest, err := native.Create(s.t.Context(), s.Lab, kernel, lab.GuestName,
		"--memory", fmt.Sprint(committerMemory>>20, "M"), "--disk", disk+",bus=sata", "--nic", "bridge=br0")
	s.must(err)
	s.watchGuest(guest.UUID)
	if s.level != unprotected {
		s.must(guest.Command(s.t.Context(), "set", s.protectionFlags()...))
	}

	client, err := native.StartClient(s.Lab)
	s.must(err)
	s.t.Cleanup(client.Close)
	return &committer{s, guest, client}
}

// survive makes the nth cut, counting from 0.
func (c *committer) survive(n int) {
	began := time.Now()
	c.startCommits()
	time.Sleep(c.upTo(time.Second))
	c.awaitLevel()

	what, returning := c.cutPower(n)
	c.powerOn(returning...)
	c.awaitRecovery()
	c.powerOn(c.Hosts()...)

	view := c.awaitGuest(isRunning)
	c.guest.Follow(c.owner)
	c.must(c.guest.Rest(c.t.Context()))
	lost, err := c.client.Lost(c.asRaw(view.Disks[0].Path))
	c.must(err)
	count, _ := c.client.Commits()
	if len(lost) > 0 {
		c.t.Fatalf("cut %d: %s: %d of %d confirmed commits are lost: %v", n+1, what, len(lost), count, lost)
	}
	c.t.Logf("cut %d: %s: %s has all %d confirmed commits (%.0f s)", n+1, what, c.owner.Name, count, time.Since(began).Seconds())
}

// asRaw returns the path of a raw image with the content of the given one.
func (c *committer) asRaw(path string) string {
	if filepath.Ext(path) != ".qcow2" {
		return path
	}

	raw := filepath.Join(c.t.TempDir(), "copy.raw")
	c.must(exec.Command("qemu-img", "convert", "-U", "-f", "qcow2", path, raw).Run())
	return raw
}

// cutPower alternates between the owner and all hosts, after which either copy of the disk must do.
func (c *committer) cutPower(n int) (what string, returning []*lab.Host) {
	switch {
	case c.level == unprotected:
		c.cut(c.owner)
		return "the owner, which returns", c.Hosts()
	case n%2 == 0:
		return cutOwner(c.site, n)
	}
	return cutBoth(c.site, n/2)
}

func (c *committer) awaitLevel() {
	c.t.Helper()
	if c.level != unprotected {
		c.awaitProtected()
	}
}

// startCommits leaves a gap after the last confirmed block, so that no new commit hides among the unconfirmed ones.
func (c *committer) startCommits() {
	const gap, enough = 1000, 20
	c.awaitLevel()
	before, lastBlock := c.client.Commits()
	c.must(c.guest.Commit(c.t.Context(), lastBlock+gap))

	c.must(lab.Eventually(c.t.Context(), waitTimeout, func() error {
		count, _ := c.client.Commits()
		if count < before+enough {
			return fmt.Errorf("the guest has confirmed only %d commits", count-before)
		}
		return nil
	}))
}
