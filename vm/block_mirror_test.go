package vm

import (
	"context"
	"io"
	"net"
	"path/filepath"
	"testing"
	"time"
)

// TestMirrorStopsDuringNBDHandshake stops the mirrors while a snapshot's reader is connecting to
// QEMU's NBD server. QEMU must not hang, and only the snapshot's export may remain.
func TestMirrorStopsDuringNBDHandshake(t *testing.T) {
	b := newDiskFixture(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	d, socket := BlockDevice{Monitor: b.qemu}, filepath.Join(b.dir, "nbd")
	if err := d.ensureNBDServer(ctx, socket); err != nil {
		t.Fatal(err)
	}
	for _, id := range []string{diskExportID(0), d.viewExports().Live} {
		if err := d.execute(ctx, "block-export-add", qmpObject{"type": "nbd", "id": id, "node-name": "d0", "name": id}); err != nil {
			t.Fatal(err)
		}
	}
	reader, err := net.Dial("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	const greetingSize = 18
	if _, err := io.ReadFull(reader, make([]byte, greetingSize)); err != nil {
		t.Fatal(err)
	}
	mirror := DiskMirror{Monitor: b.qemu, Disks: []string{"disk"}, DiskSlotNumbers: []int{0}, NBDSocket: socket}
	if err := mirror.Stop(ctx); err != nil {
		t.Fatal(err)
	}
	var exports []struct{ ID string }
	if err := b.qemu.Execute(ctx, "query-block-exports", qmpObject{}, &exports); err != nil || len(exports) != 1 || exports[0].ID != d.viewExports().Live {
		t.Errorf("the exports are %v (%v), want only the snapshot's", exports, err)
	}
}
