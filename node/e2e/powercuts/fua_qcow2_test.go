//go:build long

package powercuts

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestFUAAfterAnInstantRestore cuts the power while the restored overlay is converted, and again once it is raw.
func TestFUAAfterAnInstantRestore(t *testing.T) {
	c := restoreInstantly(t, unprotected)
	c.must(lab.Eventually(t.Context(), waitTimeout, func() error {
		events, err := c.owner.RunVmctl(t.Context(), "events")
		if err == nil && !strings.Contains(events, "are now local") {
			return errors.New("the disk is still being streamed")
		}
		return err
	}))
	c.cut(c.owner)
	c.powerOn(c.owner)

	path := c.awaitRawDisk()
	for n := range 2 {
		c.survive(n)
	}

	files, err := filepath.Glob(filepath.Join(filepath.Dir(path), "disk0*"))
	if err != nil || len(files) != 1 {
		t.Errorf("the disk has the files %q: %v", files, err)
	}
}

// TestFUAAfterAProtectedInstantRestore converts the overlay while the guest commits and its replica is built.
func TestFUAAfterAProtectedInstantRestore(t *testing.T) {
	c := restoreInstantly(t, durable)
	c.guest.Follow(c.owner)
	c.startCommits()
	c.awaitRawDisk()
	c.must(c.guest.Rest(t.Context()))

	c.survive(1)
	c.survive(2)
}

// restoreInstantly returns a guest that has just been started from its backup.
func restoreInstantly(t *testing.T, level string) *committer {
	s := newSite(t, buildVmctl(t), level, committerMemory)
	image, data := filepath.Join(t.TempDir(), "image.raw"), make([]byte, 128<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	s.must(os.WriteFile(image, data, 0o600))
	c := startCommitter(s, "1G,image="+image)
	c.awaitGuest(isRunning)
	c.startCommits()
	c.must(c.guest.Rest(t.Context()))

	c.vmctl("backup", "target", "add", "nas", "dir:"+t.TempDir())
	c.vmctl("backup", "run", lab.GuestName, "--no-memory")
	c.vmctl("vm", "rm", lab.GuestName, "--force")
	c.vmctl("backup", "restore", lab.GuestName, "--instant")
	return c
}

func (c *committer) awaitRawDisk() (path string) {
	c.t.Helper()
	view := c.awaitGuest(func(v api.VM) error {
		if filepath.Ext(v.Disks[0].Path) != ".raw" {
			return fmt.Errorf("the disk is %s", v.Disks[0].Path)
		}
		return nil
	})
	return view.Disks[0].Path
}

// TestFUAWithoutPtrace keeps the agent from tracing a sandboxed QEMU, which can have only one tracer.
func TestFUAWithoutPtrace(t *testing.T) {
	c := startCommitter(newSite(t, buildVmctl(t), unprotected, committerMemory), "1G")
	c.awaitGuest(isRunning)

	seized, release := make(chan error), make(chan struct{})
	go func() {
		runtime.LockOSThread() // the thread ends with the goroutine, which detaches it
		seized <- unix.PtraceSeize(c.owner.QEMUPID(t.Context(), c.uuid))
		select {
		case <-release:
		case <-t.Context().Done():
		}
	}()
	c.must(<-seized)
	moved := filepath.Join(c.owner.StateDir(), "moved") // on the drive that loses power
	c.must(os.Mkdir(moved, 0o700))
	c.vmctl("vm", "disk", "move", lab.GuestName, "disk0", moved, "--force")
	close(release) // the agent does not try again
	c.survive(0)
}
