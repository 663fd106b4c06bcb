package vm

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/store/needtest"
	"vmctl/vm/disk"
	"vmctl/vm/nbd"
	"vmctl/vm/qmp/qmptest"
	"vmctl/vm/scratch"
)

func (b *diskFixture) scratchSocket() string { return filepath.Join(b.dir, "old") }

// startView opens the views. Their scratch server runs until the test ends.
func (b *diskFixture) startView(views PointInTimeViews, name, dir string) (*scratch.Server, error) {
	server, err := views.Prepare(b.t.Context(), b.scratchSocket(), dir)
	if err != nil {
		return nil, err
	}
	b.t.Cleanup(server.Stop)
	return server, views.ActivateAtomically(b.t.Context(), name)
}

// readView returns the disk, overlaid with the clusters that the scratch server has saved.
func (b *diskFixture) readView(socket string, exports PointInTimeNBDExports) ([]byte, error) {
	b.t.Helper()
	live, err := nbd.Dial(b.t.Context(), socket, exports.Live)
	must(b.t, err)
	defer live.Close()
	seen := make([]byte, testDiskSize)
	_, err = live.ReadAt(seen, 0)
	must(b.t, err)

	saved, err := nbd.Dial(b.t.Context(), b.scratchSocket(), scratch.SavedExport("disk"))
	if err != nil {
		return nil, err
	}
	defer saved.Close()
	extents, err := saved.BlockStatus(0, testDiskSize)
	at := int64(0)
	for _, e := range extents {
		if !e.Zero {
			_, readErr := saved.ReadAt(seen[at:at+e.Length], at)
			err = errors.Join(err, readErr)
		}
		at += e.Length
	}
	return seen, err
}

// checkNoView fails if anything of a view is left in QEMU.
func (b *diskFixture) checkNoView(what string) {
	b.t.Helper()
	for _, name := range b.nodeNames() {
		if strings.ContainsAny(name[:1], "cnosv") {
			b.t.Errorf("%s: leftover node %s", what, name)
		}
	}
}

func (b *diskFixture) content(path string) []byte {
	b.t.Helper()
	content, err := os.ReadFile(path)
	if err != nil {
		b.t.Fatal(err)
	}
	return content
}

// nodeNames returns the names of QEMU's block nodes, except generated ones.
func (b *diskFixture) nodeNames() (names []string) {
	b.t.Helper()
	graph, err := queryBlockNodes(b.t.Context(), b.qemu)
	if err != nil {
		b.t.Fatal(err)
	}
	for name := range graph {
		if !strings.HasPrefix(name, "#") {
			names = append(names, name)
		}
	}
	return names
}

// TestView checks that a view keeps showing its point in time while the guest overwrites, discards
// and zeroes data, with and without a mirror. The mirror must receive all writes, and RemoveAll must
// leave no nodes behind. QEMU has RHEL's whitelist.
func TestView(t *testing.T) {
	b := newDiskFixture(t)
	views, socket := PointInTimeViews{{Monitor: qmptest.RHELMonitor{Executor: b.qemu}, Name: "disk"}}, filepath.Join(b.dir, "nbd")
	for n, mirrored := range []bool{false, true, true} {
		if mirrored && n == 1 {
			b.startMirror()
		}
		for range 5 {
			b.write()
		}
		b.qemu.RunQEMUIO(t, "flush")
		was := b.content(b.record)
		_, err := b.startView(views, fmt.Sprint(n), b.scratch())
		must(t, err)
		for range 20 {
			b.write()
		}
		b.qemu.RunQEMUIO(t, "write -z 1M 64k")
		b.qemu.RunQEMUIO(t, "write -P 99 2M 64k")
		b.qemu.RunQEMUIO(t, "discard 3M 64k")
		b.qemu.RunQEMUIO(t, "discard 0 1M")
		b.qemu.RunQEMUIO(t, "write -P 7 0 64k")
		b.qemu.RunQEMUIO(t, fmt.Sprintf("write -P 8 %dM 4k", 40+n))
		b.qemu.RunQEMUIO(t, "write -z -u 4M 34M")
		b.qemu.RunQEMUIO(t, "flush")
		bases, err := views.IncrementalBases(t.Context())
		if err != nil || len(bases) != min(n+1, 2) || bases[0] != fmt.Sprint(n) {
			t.Fatalf("round %d: unexpected incremental bases %v: %v", n, bases, err)
		}
		earlier := "" // the previous view
		if n > 0 {
			earlier = bases[1]
		}
		if _, err := views.ExportOverNBD(t.Context(), 0, socket, earlier); err != nil {
			t.Fatal(err)
		}
		names, err := views.ExportOverNBD(t.Context(), 0, socket, earlier) // export again, as after an NBD server restart
		if err != nil {
			t.Fatal(err)
		}
		seen, err := b.readView(socket, names)
		must(t, err)
		if !bytes.Equal(seen, was) {
			t.Errorf("round %d: the view differs from the disk at capture time: %s", n, differences(seen, was))
		}
		if bytes.Equal(b.content(b.record), was) {
			t.Errorf("round %d: the guest has written nothing", n)
		}
		isEarlier := func(name string) bool { return name != fmt.Sprint(n) }
		if err := errors.Join(views.RemoveAll(t.Context()), views.RemoveAll(t.Context()), views.DropBitmaps(t.Context(), isEarlier)); err != nil {
			t.Fatal(err)
		}
		if mirrored {
			if peer := b.content(filepath.Join(b.dir, "peer.raw")); n == 2 && !bytes.Equal(peer, b.content(b.record)) {
				t.Errorf("round %d: the mirror has lost writes", n)
			}
		}
		b.checkNoView(fmt.Sprint("round ", n))
		b.write()
	}
}

// differences describes each 64 KiB chunk in which two disks differ, by its first byte.
func differences(got, want []byte) (text string) {
	for at := 0; at < min(len(got), len(want)); at += dirtyChunk {
		if !bytes.Equal(got[at:at+dirtyChunk], want[at:at+dirtyChunk]) {
			text += fmt.Sprintf("%d KiB: %d, not %d; ", at>>10, got[at], want[at])
		}
	}
	return text
}

// scratch returns a new empty directory.
func (b *diskFixture) scratch() string {
	b.t.Helper()
	dir, err := os.MkdirTemp(b.dir, "scratch")
	if err != nil {
		b.t.Fatal(err)
	}
	return dir
}

// startMirror copies the disk in full and starts a mirror job to the copy.
func (b *diskFixture) startMirror() {
	b.t.Helper()
	b.qemu.RunQEMUIO(b.t, "flush")
	peer := filepath.Join(b.dir, "peer.raw")
	if err := os.WriteFile(peer, b.content(b.record), 0o600); err != nil {
		b.t.Fatal(err)
	}
	for _, c := range []struct {
		command string
		args    qmpObject
	}{
		{"blockdev-add", qmpObject{"driver": "file", "node-name": "p", "filename": peer}},
		{"blockdev-mirror", qmpObject{"job-id": "m0", "device": "top0", "target": "p", "sync": "none", "copy-mode": "write-blocking"}},
	} {
		if err := b.qemu.Execute(b.t.Context(), c.command, c.args, nil); err != nil {
			b.t.Fatal(err)
		}
	}
}

// overwriteAfterLoss makes the guest overwrite its data while the view cannot keep it. Each write must
// reach the disk, reading the view must fail, and the next view must work.
func (b *diskFixture) overwriteAfterLoss(views PointInTimeViews) {
	b.t.Helper()
	ctx, socket := b.t.Context(), filepath.Join(b.dir, "nbd")
	for range 32 {
		b.write()
	}
	b.qemu.RunQEMUIO(b.t, "flush")
	content := b.content(b.record)
	for i := b.wrote - 31; i <= b.wrote; i++ {
		if got := content[i%32<<20]; got != byte(i%250+1) {
			b.t.Errorf("write %d has not reached the disk", i)
		}
	}

	names, err := views.ExportOverNBD(ctx, 0, socket, "")
	must(b.t, err)
	if _, err := b.readView(socket, names); err == nil {
		b.t.Error("a view that lost data is still readable")
	}
	must(b.t, views.RemoveAll(ctx))
	b.checkNoView("after a lost view")

	_, err = b.startView(views, "next", b.scratch())
	must(b.t, err)
	b.write()
	names, err = views.ExportOverNBD(ctx, 0, socket, "")
	must(b.t, err)
	seen, err := b.readView(socket, names)
	if err != nil || !bytes.Equal(seen, content) {
		b.t.Errorf("the next view differs from the disk (%v): %s", err, differences(seen, content))
	}
}

func TestViewScratchFull(t *testing.T) {
	needtest.Root(t)
	small := t.TempDir()
	if out, err := exec.Command("mount", "-t", "tmpfs", "-o", "size=512k", "none", small).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	defer exec.Command("umount", "-l", small).Run()
	b := newDiskFixture(t)
	for range 32 {
		b.write()
	}

	views := PointInTimeViews{{Monitor: qmptest.RHELMonitor{Executor: b.qemu}, Name: "disk"}}
	server, err := b.startView(views, "x", small)
	must(t, err)
	b.overwriteAfterLoss(views)
	if err := server.Err(); err == nil || !strings.Contains(err.Error(), disk.ErrFreeSpaceReserved.Error()) {
		t.Errorf("the server has ended with %v, and should have left the guests their reserve", err)
	}
}

// TestViewLosesItsServer covers a dead agent, with which the server ends, and a connection that QEMU has cut.
func TestViewLosesItsServer(t *testing.T) {
	for name, lose := range map[string]func(*diskFixture, *scratch.Server){
		"killed": func(_ *diskFixture, server *scratch.Server) { server.Stop() },
		"cut": func(b *diskFixture, _ *scratch.Server) {
			must(b.t, b.qemu.Execute(b.t.Context(), "yank", qmpObject{"instances": []qmpObject{{"type": "block-node", "node-name": "s0"}}}, nil))
		},
	} {
		t.Run(name, func(t *testing.T) {
			b := newDiskFixture(t)
			b.startMirror()
			views := PointInTimeViews{{Monitor: qmptest.RHELMonitor{Executor: b.qemu}, Name: "disk"}}
			server, err := b.startView(views, "x", b.scratch())
			must(t, err)
			b.write()

			lose(b, server)
			b.overwriteAfterLoss(views)
		})
	}
}

func TestErrorOfTheScratchJobIsNoDiskError(t *testing.T) {
	for job, want := range map[string]bool{BlockDevice{}.scratchJobID(): false, mirrorJobID(0): true} {
		var tracker runStateTracker
		tracker.Apply("BLOCK_JOB_ERROR", json.RawMessage(`{"operation":"write","action":"stop","device":"`+job+`"}`))
		if tracker.Evidence.DiskError != want {
			t.Errorf("job %s: the guest's disks are distrusted: %v", job, tracker.Evidence.DiskError)
		}
	}
}

// TestViewOfRelease05IsRemoved upgrades the agent in the middle of a snapshot.
func TestViewOfRelease05IsRemoved(t *testing.T) {
	b, ctx := newDiskFixture(t), t.Context()
	d, file := BlockDevice{Monitor: b.qemu, Name: "disk"}, filepath.Join(b.dir, "scratch.raw")
	b.createImage(file, "raw")
	for _, node := range []qmpObject{
		{"driver": "file", "node-name": "s0", "filename": file},
		{"driver": "raw", "node-name": "o0", "file": "s0"},
		{"driver": "copy-before-write", "node-name": "c0", "file": "d0", "target": "o0", "on-cbw-error": "break-snapshot"},
	} {
		must(t, d.execute(ctx, "blockdev-add", node))
	}
	must(t, d.execute(ctx, "blockdev-reopen", qmpObject{"options": []qmpObject{d.rawNode("top0", "c0")}}))
	must(t, d.execute(ctx, "blockdev-add", qmpObject{"driver": "snapshot-access", "node-name": "v0", "file": "c0", "read-only": true}))
	must(t, d.ensureNBDServer(ctx, filepath.Join(b.dir, "nbd")))
	for name, node := range map[string]string{"view0": "v0", "now0": "d0", "old0": "o0"} {
		must(t, d.execute(ctx, "block-export-add", qmpObject{"type": "nbd", "id": name, "node-name": node, "name": name}))
	}
	b.write()

	must(t, PointInTimeViews{d}.RemoveAll(ctx))
	if names := slices.Sorted(slices.Values(b.nodeNames())); !slices.Equal(names, []string{"d0", "f0", "top0"}) {
		t.Errorf("QEMU has the nodes %v", names)
	}
	b.checkDisk("after the upgrade")
}
