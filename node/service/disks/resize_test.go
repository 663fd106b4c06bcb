package disks_test

import (
	"os"
	"testing"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/store/needtest"
	"vmctl/vm/specs"
)

// createWithDisk creates the guest web with a raw disk of 4 MiB, and a qemu-img that can resize it.
// wantSize checks the size of the file and the size in the spec.
func createWithDisk(n *agenttest.Agent, level string) (wantSize func(specs.Size)) {
	n.T.Helper()
	n.InstallQEMUImg()
	spec := agenttest.Spec("web", level)
	spec.Disks = []specs.Disk{{Size: 4 * specs.MiB}}
	g := n.Guests.Get(n.MustCreate(spec))
	return func(want specs.Size) {
		n.T.Helper()
		disk := g.Spec().Disks[0]
		file, err := os.Stat(g.DiskFile(disk).Path)
		n.Must(err)
		if specs.Size(file.Size()) != want || disk.Size != want {
			n.T.Errorf("the file size is %v and the spec's size is %v, want %v", specs.Size(file.Size()), disk.Size, want)
		}
	}
}

func resizeDisk(n *agenttest.Agent, disk, size string, force bool) error {
	return errorOf(n.Disks.ResizeDisk(n.T.Context(), "web", disk, size, force))
}

func TestDiskOnlyGrows(t *testing.T) {
	needtest.QEMU(t)
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		wantSize := createWithDisk(n, specs.ProtectNone)
		n.WantRefusal(resizeDisk(n, "disk0", "large", false), api.Usage, "large")
		n.WantRefusal(resizeDisk(n, "data", "8M", false), api.NotFound, "disk0")
		n.WantRefusal(resizeDisk(n, "disk0", "2M", true), api.Conflict, "only grows")
		wantSize(4 * specs.MiB)
		n.Must(resizeDisk(n, "disk0", "+2M", false))
		n.Must(resizeDisk(n, "disk0", "6M", false)) // a script can repeat the command
		wantSize(6 * specs.MiB)
		if events := n.Logged("disk-resized"); len(events) != 1 {
			t.Errorf("the resize events are %q, want one", events)
		}
	})
}

// TestResizeConsidersReplica checks that a protected guest's disk grows only if its replica can.
func TestResizeConsidersReplica(t *testing.T) {
	needtest.QEMU(t)
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		wantSize := createWithDisk(n, specs.ProtectRestart)
		info := n.PeerInfo()
		info.FreeDiskBytes = 1 << 20
		n.SetPeerInfo(info)
		n.WantRefusal(resizeDisk(n, "disk0", "8M", false), api.Unsafe, "b has only")
		wantSize(4 * specs.MiB)
		n.LosePeer() // an unreachable peer enlarges its replica later
		n.Must(resizeDisk(n, "disk0", "8M", true))
		wantSize(8 * specs.MiB)
	})
}

// errorOf discards the result of a command.
func errorOf[T any](_ T, err error) error { return err }
