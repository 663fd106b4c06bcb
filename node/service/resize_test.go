package service

import (
	"os"
	"testing"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/vm"
)

// createWithDisk creates the guest web with a raw disk of 4 MiB, and a qemu-img that can resize it.
// wantSize checks the size of the file and the size in the spec.
func (n *testNode) createWithDisk(level string) (wantSize func(vm.Size)) {
	n.t.Helper()
	n.writeScript("qemu-img", `case $1 in
info) exec stat -c '{"format": "raw", "virtual-size": %s}' "${4#file:}";;
resize) exec truncate -s "$6" "$5";;
esac
exit 1
`)
	spec := guestSpec("web", level)
	spec.Disks = []vm.Disk{{Size: 4 * vm.MiB}}
	g := n.Guests.Get(n.mustCreate(spec))
	return func(want vm.Size) {
		n.t.Helper()
		disk := g.Spec().Disks[0]
		file, err := os.Stat(g.DiskFile(disk).Path)
		mustSucceed(n.t, err)
		if vm.Size(file.Size()) != want || disk.Size != want {
			n.t.Errorf("the file size is %v and the spec's size is %v, want %v", vm.Size(file.Size()), disk.Size, want)
		}
	}
}

func (n *testNode) resizeDisk(disk, size string, force bool) error {
	return errorOf(n.ResizeDisk(n.t.Context(), "web", disk, size, force))
}

func TestDiskOnlyGrows(t *testing.T) {
	withNode(t, func(t *testing.T, n *testNode) {
		wantSize := n.createWithDisk(vm.ProtectNone)
		wantRefusal(t, n.resizeDisk("disk0", "large", false), api.Usage, "large")
		wantRefusal(t, n.resizeDisk("data", "8M", false), api.NotFound, "disk0")
		wantRefusal(t, n.resizeDisk("disk0", "2M", true), api.Conflict, "only grows")
		wantSize(4 * vm.MiB)
		mustSucceed(t, n.resizeDisk("disk0", "+2M", false))
		mustSucceed(t, n.resizeDisk("disk0", "6M", false)) // a script can repeat the command
		wantSize(6 * vm.MiB)
		if events := n.logged("disk-resized"); len(events) != 1 {
			t.Errorf("the resize events are %q, want one", events)
		}
	})
}

// TestResizeConsidersReplica checks that a protected guest's disk grows only if its replica can.
func TestResizeConsidersReplica(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		wantSize := n.createWithDisk(vm.ProtectRestart)
		info := currentPeerInfo()
		info.GrowsReplicas = false
		n.syncFromPeer(cluster.SyncMessage{Node: info})
		wantRefusal(t, n.resizeDisk("disk0", "8M", true), api.Conflict, "upgrade")
		info.GrowsReplicas, info.FreeDiskBytes = true, 1<<20
		n.syncFromPeer(cluster.SyncMessage{Node: info})
		wantRefusal(t, n.resizeDisk("disk0", "8M", false), api.Unsafe, "b has only")
		wantSize(4 * vm.MiB)
		n.losePeer() // an unreachable peer enlarges its replica later
		mustSucceed(t, n.resizeDisk("disk0", "8M", true))
		wantSize(8 * vm.MiB)
	})
}
