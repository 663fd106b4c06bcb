//go:build long

package snapshots_test

import (
	"bytes"
	"os"
	"testing"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/cluster"
	"vmctl/node/service/agenttest"
	"vmctl/store/mounts/mountstest"
	"vmctl/store/needtest"
	"vmctl/vm/disk"
)

func TestClonesThatShareBlocksDoNotOverbookTheirPool(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	pool := mountstest.XFS(t)
	n := agenttest.New(t)
	n.InstallQEMUImg()
	clitest.MustRun(n, "vmctl pool add fast dir:"+pool+" --default")

	free, err := disk.FreeSpace(pool)
	n.Must(err)
	size := (free / 7 * 2) &^ (1<<20 - 1) // three such disks fit, and four do not
	clitest.MustRun(n, "vmctl vm create web --memory 64M --disk 100M,format=raw")
	original, err := os.OpenFile(viewOf(n, "web").Disks[0].Path, os.O_WRONLY, 0)
	n.Must(err)
	_, err = original.Write(bytes.Repeat([]byte{1}, int(size)))
	n.Must(err)
	n.Must(original.Close())

	clone := func(name string) error {
		_, err := n.Client.CloneVM(t.Context(), "web", api.CloneOptions{Name: name}, agenttest.IgnoreProgress)
		return err
	}
	n.Must(clone("first"))
	n.Must(clone("second"))
	if shared := disk.SharedBytes(t.Context(), viewOf(n, "second").Disks[0].Path); shared != size {
		t.Errorf("a clone shares %d of %d bytes", shared, size)
	}
	n.WantRefusal(clone("third"), api.Unsafe, "that shared blocks may still need")

	clitest.MustRun(n, "vmctl snapshot create web one")
	_, err = n.Client.CloneSnapshot(t.Context(), "web", "one", api.CloneOptions{Name: "third"}, agenttest.IgnoreProgress)
	n.WantRefusal(err, api.Unsafe, "pool fast on a has only")

	var info cluster.NodeInfo
	n.Storage.Advertise(&info)
	if status, _ := info.Pools.Find("fast"); status.Owed != 2*size {
		t.Errorf("the other nodes learn that %d bytes are owed, want %d", status.Owed, 2*size)
	}

	clitest.MustRun(n, "vmctl vm rm first")
	n.Must(clone("third"))
}

func TestPreallocatedDiskSharesNoBlocks(t *testing.T) {
	pool := mountstest.XFS(t)
	n := agenttest.New(t)
	n.MustCreateWithData("data")
	clitest.MustRun(n, "vmctl pool add fast dir:"+pool+" --default")
	clitest.MustRun(n, "vmctl vm create web --memory 64M --disk format=raw,preallocate=true,image="+imageOf(t, n.WantData("data")))

	clitest.MustRun(n, "vmctl vm clone web copy")
	if shared := disk.SharedBytes(t.Context(), n.WantData("copy")); shared > 0 {
		t.Errorf("it shares %d bytes", shared)
	}
}

func TestImageThatIsAGuestsDiskSharesNoBlocks(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	pool := mountstest.XFS(t)
	n := agenttest.New(t)
	n.InstallQEMUImg()
	clitest.MustRun(n, "vmctl pool add fast dir:"+pool+" --default")
	clitest.MustRun(n, "vmctl vm create web --memory 64M --disk 1M,format=raw,preallocate=true")
	original := viewOf(n, "web").Disks[0].Path
	n.Must(os.WriteFile(original, bytes.Repeat([]byte{1}, 1<<20), 0o600))

	clitest.MustRun(n, "vmctl vm create copy --memory 64M --disk format=raw,image="+original)
	if shared := disk.SharedBytes(t.Context(), original); shared > 0 {
		t.Errorf("the preallocated disk shares %d bytes", shared)
	}
}
