//go:build long

package checkpoint

import (
	"bytes"
	"context"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/replication/mirror"
	"vmctl/node/replication/undo"
	"vmctl/vm/qmp/qmptest"
)

// TestSparse writes, zeroes and discards through the guest's block device, and checks that the
// replica matches the owner's disk without using more space.
func TestSparse(t *testing.T) {
	dir := t.TempDir()
	image := filepath.Join(dir, "disk.raw")
	check(t, os.WriteFile(image, nil, 0o600))
	check(t, os.Truncate(image, sparseDiskSize))
	monitor := qmptest.StartRealQEMU(t, dir, image)
	log := slog.New(slog.DiscardHandler)
	config := mirrorConfig(monitor, dir, sparseDiskSize)
	copied := filepath.Join(dir, "replica.raw")
	disk, err := undo.Open(copied, sparseDiskSize)
	check(t, err)
	defer disk.Close()
	nothing := func(context.Context) error { return nil }
	owner, err := mirror.New(mirror.Options{
		Guest: "g", Epoch: 1, Disks: config.replicatorDisks(), MarkReplicaOutdated: nothing, MarkReplicaInSync: nothing,
		AckTimeout: 20 * time.Second, // tolerate a heavily loaded machine
	}, log)
	check(t, err)
	listeners, err := owner.Listen()
	check(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	result := make(chan error, 3)
	go func() { result <- owner.Serve(ctx, listeners) }()
	defer func() { cancel(); <-result }()
	check(t, config.Mirror.Start(ctx))
	x, y := net.Pipe()
	peer := mirror.NewReceiver(mirror.ReceiverOptions{Guest: "g", Epoch: 1, Disks: map[string]*undo.Disk{"disk": disk}}, log)
	go func() { result <- owner.AttachStream(ctx, wire.NewConn(x, wire.Options{}), mirror.ReplicaInfo{}) }()
	go func() { result <- peer.Serve(ctx, wire.NewConn(y, wire.Options{})) }()
	defer func() { cancel(); <-result; <-result }()

	synced := func() { // also waits for the resync of discards, which are acknowledged early
		t.Helper()
		is := func() bool { s := owner.State(); return s.Phase == mirror.InSync && s.Dirty == 0 }
		for deadline := time.Now().Add(30 * time.Second); !is(); time.Sleep(5 * time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatalf("not in sync: %+v", owner.State())
			}
		}
	}
	synced()
	for _, step := range []struct {
		do             string
		owner, replica int64 // maximum allocated MiB
	}{
		{"write -P 7 0 32M", 32, 32},
		{"write -P 0 16M 8M", 24, 24},
		{"write -z -u 8M 4M", 24, 20}, // QEMU's mirror drops the unmap flag for the owner's disk
		{"discard 0 4M", 24, 20},      // QEMU's mirror does not apply a discard to the owner's disk at all
		{"write -P 9 8M 1M", 24, 21},
		{"write -P 0 0 64M", 0, 0},
	} {
		monitor.RunQEMUIO(t, step.do)
		synced()
		want, err := os.ReadFile(image)
		check(t, err)
		got, err := os.ReadFile(copied)
		check(t, err)
		if !bytes.Equal(want, got) {
			t.Errorf("after %q the replica differs", step.do)
		}
		// Allow for file system metadata blocks.
		const slack = 256 << 10
		if n := allocated(t, image); n > step.owner<<20+slack {
			t.Errorf("after %q the owner's image occupies %d KiB, want %d MiB", step.do, n>>10, step.owner)
		}
		if n := allocated(t, copied); n > step.replica<<20+slack {
			t.Errorf("after %q the replica occupies %d KiB, want %d MiB", step.do, n>>10, step.replica)
		}
	}
}

func allocated(t *testing.T, path string) int64 {
	t.Helper()
	info, err := os.Stat(path)
	check(t, err)
	return info.Sys().(*syscall.Stat_t).Blocks * 512
}
