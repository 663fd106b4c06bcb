package mirror

import (
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/node/replication/undo"
	"vmctl/store/bubbletest"
	"vmctl/store/durable"
)

func TestMarkersAloneFlushNothing(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var changes atomic.Int64
		files := durable.FileSystem{BeforeChange: func(durable.FileChange) error {
			changes.Add(1)
			return nil
		}}
		disk, err := undo.OpenWithFileSystem(files, filepath.Join(t.TempDir(), "d"), replicaSize)
		must(t, err)
		defer disk.Close()

		r := NewReceiver(ReceiverOptions{Guest: "g", Epoch: 3, Disks: map[string]*undo.Disk{"d": disk}}, discardLogger())
		owner, peer := pipe()
		served := make(chan error, 1)
		go func() { served <- r.Serve(t.Context(), peer) }()
		must(t, owner.Send(KindHello, hello()))

		for id := uint64(1); id < 30; id++ {
			if id == 5 {
				changes.Store(0)
			}
			must(t, owner.Send(KindRollbackMarker, &RollbackMarker{ID: id, Sequence: id}))
			_, _, err := owner.Receive()
			must(t, err)
			time.Sleep(450 * time.Millisecond)
		}
		if n := changes.Load(); n > 0 {
			t.Errorf("markers without writes caused %d file operations", n)
		}

		owner.Close()
		<-served
	})
}
