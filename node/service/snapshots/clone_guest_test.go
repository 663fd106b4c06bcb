package snapshots_test

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/store/needtest"
	"vmctl/vm/specs"
)

func TestCloneGoesStraightToItsDisks(t *testing.T) {
	for _, format := range []string{specs.FormatRaw, specs.FormatQcow2} {
		t.Run(format, func(t *testing.T) {
			needtest.Programs(t, "qemu-nbd")
			n := agenttest.New(t)
			n.MustCreateWithData("data")
			server, err := exec.LookPath("qemu-nbd")
			n.Must(errors.Join(err, os.Symlink(server, filepath.Join(filepath.Dir(n.Hardware.Host.QEMUImg), "qemu-nbd"))))
			clitest.MustRun(n, "vmctl vm create web --memory 64M --disk format="+format+",image="+imageOf(t, n.WantData("data")))

			clitest.MustRun(n, "vmctl vm clone web copy")
			n.WantData("copy")
			if taken := n.Logged("snapshot-taken"); len(taken) > 0 || len(n.Logged("snapshot-cloned")) != 1 {
				t.Errorf("the clone has gone through the repository, or has no event: %q", taken)
			}
			if viewOf(n, "copy").UUID == viewOf(n, "web").UUID {
				t.Error("the clone has its original's UUID")
			}
		})
	}
}

// imageOf returns a qcow2 image of a raw disk.
func imageOf(t *testing.T, path string) string {
	t.Helper()
	image := filepath.Join(t.TempDir(), "image.qcow2")
	out, err := exec.Command("qemu-img", "convert", "-O", "qcow2", path, image).CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	return image
}

// whileCopied calls meanwhile in the middle of a copy of the stopped guest web, and returns the copy's outcome.
func whileCopied(n *agenttest.Agent, meanwhile func()) error {
	spec := agenttest.Spec("web", specs.ProtectNone)
	spec.Disks = []specs.Disk{{Name: "disk0", Size: specs.MiB, Format: specs.FormatRaw}}
	g := n.Guests.Get(n.MustCreate(spec))
	local := snapshot.NewLocalStore(filepath.Join(n.StateDir, "snapshots"))
	service := snapshots.New(snapshots.NewStores(n.Base, n.DB, local), n.Remover, "")

	return service.WithCapture(n.T.Context(), g, "clone", api.SnapshotOptions{}, func(ctx context.Context, c *snapshots.Capture) error {
		return c.Read(ctx, func(ctx context.Context) error {
			_, err := c.OpenDisk(ctx, "disk0")
			meanwhile()
			return err
		})
	})
}

func TestStoppedGuestIsHeldWhileItIsCopied(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.Must(whileCopied(n, func() {
			for _, command := range []string{"vm start web", "vm disk resize web disk0 2M", "vm rm web"} {
				result := clitest.Run(n, "vmctl "+command)
				if result.Err() == nil || !strings.Contains(result.Output(), "it is being captured") {
					t.Errorf("%s: %s", command, result.Output())
				}
			}
		}))
		clitest.MustRun(n, "vmctl vm rm web")
	})
}

func TestCopyFailsIfAnotherProgramWritesToTheDisk(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		err := whileCopied(n, func() { n.Must(os.Truncate(viewOf(n, "web").Disks[0].Path, 2<<20)) })
		if err == nil || !strings.Contains(err.Error(), "another program writes") {
			t.Errorf("got %v", err)
		}
	})
}

func TestCopyFailsIfItsGuestIsRemoved(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		err := whileCopied(n, func() {
			clitest.MustRun(n, "vmctl vm rm web --force")
			time.Sleep(time.Second)
		})
		n.WantRefusal(err, api.NotFound, "it has been removed")
	})
}

// viewOf is Agent.Show that also works outside a bubble.
func viewOf(n *agenttest.Agent, name string) api.VM {
	n.T.Helper()
	v, err := n.Client.VM(n.T.Context(), name)
	n.Must(err)
	return v
}
