package snapshot

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"vmctl/snapshot/repository"
	"vmctl/store/bubbletest"
	"vmctl/store/needtest"
	"vmctl/store/seedtest"
	"vmctl/store/sparse"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/nbd"
	"vmctl/vm/qmp/qmptest"
	"vmctl/vm/specs"
)

var exportRandom = seedtest.NewRand()

// exportFixture is a snapshot of one disk, served over NBD from a backend that can be taken away.
type exportFixture struct {
	t             *testing.T
	dir, storeDir string
	key           string
	content       []byte
	stop          func()
	export        *InstantRestoreDisk
}

func (l *exportFixture) must(err error) {
	l.t.Helper()
	if err != nil {
		l.t.Fatal(err)
	}
}

// emptyRange is a large range of the disk that has no data.
var emptyRange = sparse.Range{Start: 16 << 20, End: 32 << 20}

// createSnapshot stores a snapshot of a sparse disk.
func (l *exportFixture) createSnapshot() {
	l.t.Helper()
	l.content = make([]byte, size)
	for range 40 {
		at := exportRandom.IntN(size - 300<<10)
		if int64(at)+300<<10 > emptyRange.Start && int64(at) < emptyRange.End {
			continue
		}
		for i := range 300 << 10 {
			l.content[at+i] = byte(exportRandom.Int())
		}
	}
	store, err := NewLocalStore(l.storeDir).Open(l.t.Context())
	l.must(err)
	l.createSnapshotIn(store.repository)
}

func (l *exportFixture) createSnapshotIn(r *repository.Repository) {
	l.t.Helper()
	w, err := r.BeginSnapshot(l.t.Context(), nil)
	l.must(err)
	l.must(w.AddStream(l.t.Context(), diskPart+"disk0", size, repository.BytesSource(l.content), nil))
	record, err := json.Marshal(Record{
		ID: "one", VM: "guest", Name: "one", Disks: []Disk{{Name: "disk0", Size: size}}, Spec: specs.Spec{Disks: []specs.Disk{{Name: "disk0"}}},
	})
	l.must(err)
	description := repository.SnapshotDescription{Guest: "guest", Name: "one", Time: time.Now(), More: map[string]string{recordKey: string(record)}}
	stored, err := w.Commit(l.t.Context(), description)
	l.must(err)
	l.key = stored.ID
}

// serve simulates an agent that starts and serves the disk. l.stop stops the agent.
func (l *exportFixture) serve() {
	l.t.Helper()
	ctx, cancel := context.WithCancel(l.t.Context())
	export := &InstantRestoreDisk{Disk: Disk{Name: "disk0", Size: size}, SnapshotKey: l.key, OnStall: func(error) {}, OpenStore: func(ctx context.Context) (*Store, error) {
		opened, err := repository.Open(ctx, &repository.DirectoryBackend{Path: l.storeDir}, repository.Options{})
		return NewStore(opened), err
	}}
	socket := filepath.Join(l.dir, "backing")
	_ = os.Remove(socket)
	listener, err := net.Listen("unix", socket)
	l.must(err)
	done := make(chan error, 1)
	server := nbd.NewServer(export.NBDExports(ctx), slog.New(slog.DiscardHandler))
	go func() { done <- server.Serve(ctx, listener) }()
	l.export = export
	l.stop = func() { cancel(); l.must(<-done) }
}

// TestGuestRunsFromASnapshot checks instant restore. QEMU reads and writes a disk that is backed by
// a snapshot while the backend goes away and returns and the agent restarts. Every read must wait
// and return the right data, and the local image must end up with the whole disk and the guest's
// writes.
func TestGuestRunsFromASnapshot(t *testing.T) {
	needtest.QEMU(t)
	image := runFromSnapshot(t, func(image, socket string) error {
		return disk.QEMUImg{}.SetNBDBacking(t.Context(), image, socket, "disk0")
	})
	out, err := exec.Command("qemu-img", "map", "-U", "--output=json", "--start-offset=24M", "--max-length=4M", image).CombinedOutput()
	if err != nil || bytes.Contains(out, []byte(`"present": true`)) {
		t.Errorf("the image has tables for a hole: %v %s", err, out)
	}
}

// The backing file's name is the one that release 0.3.0 stores.
func TestInstantRestoreOfTheReleaseContinues(t *testing.T) {
	needtest.QEMU(t)
	runFromSnapshot(t, func(image, socket string) error {
		name := `json:{"driver":"raw","file":{"driver":"nbd","export":"disk0","open-timeout":20,"reconnect-delay":268435456,` +
			`"server":{"path":"` + socket + `","type":"unix"}}}`
		return errors.Join(exec.Command("qemu-img", "rebase", "-u", "-F", "raw", "-b", name, image).Run(), disk.CheckSelfContained(image, "qcow2", socket, "disk0"))
	})
}

func runFromSnapshot(t *testing.T, setBacking func(image, socket string) error) (image string) {
	l := &exportFixture{t: t, dir: t.TempDir()}
	l.storeDir = filepath.Join(l.dir, "place")
	l.createSnapshot()
	image = filepath.Join(l.dir, "disk.qcow2")
	l.must(disk.QEMUImg{}.Create(t.Context(), disk.CreateOptions{Path: image, Format: "qcow2", Size: size}))
	l.must(setBacking(image, filepath.Join(l.dir, "backing")))
	l.must(os.Rename(l.storeDir, l.storeDir+"-away"))
	l.serve()
	back := time.AfterFunc(500*time.Millisecond, func() { _ = os.Rename(l.storeDir+"-away", l.storeDir) })
	defer back.Stop()
	qemu := qmptest.StartRealQEMU(t, l.dir, image)
	write := func(at int) {
		qemu.RunQEMUIO(t, fmt.Sprintf("write -P 7 %d 5000", at))
		copy(l.content[at:], bytes.Repeat([]byte{7}, 5000))
	}
	write(3 << 20)
	write(size - 5000)
	qemu.RunQEMUIO(t, "flush")

	// checkImage reads the file without QEMU's caches, as the next QEMU would after a crash.
	checkImage := func(when string) {
		t.Helper()
		raw := filepath.Join(t.TempDir(), "disk.raw")
		out, err := exec.Command("qemu-img", "convert", "-U", "-O", "raw", image, raw).CombinedOutput()
		if got, _ := os.ReadFile(raw); err != nil || !bytes.Equal(got, l.content) {
			t.Errorf("%s, the image differs from the snapshot plus later writes: %v %s", when, err, out)
		}
	}
	reports := 0
	stream := vm.Stream{NBDSocket: filepath.Join(l.dir, "nbd")}
	stream.DataRanges = func(ctx context.Context, within sparse.Range) (sparse.Ranges, error) {
		return l.export.RangesToStream(ctx, within)
	}
	stream.Progress = func(int64, int64) {
		reports++
		l.stop()
		l.serve()
		checkImage("before the copy")
	}
	l.must(vm.BlockDevice{Monitor: qemu, Name: "disk0"}.StreamFromBacking(t.Context(), stream))
	l.stop()
	checkImage("after the job")
	write(9 << 20)
	write(20 << 20)
	qemu.RunQEMUIO(t, "flush")
	if info, err := (disk.QEMUImg{}).Info(t.Context(), image); err != nil || info.Backing != "" {
		t.Errorf("the disk still has the backing file %q: %v", info.Backing, err)
	}
	l.must(vm.BlockDevice{Monitor: qemu, Name: "disk0"}.StreamFromBacking(t.Context(), stream))
	l.must(qemu.Execute(t.Context(), "quit", nil, nil))
	checkImage("in the end")
	if reports != 1 {
		t.Errorf("the disk was streamed %d times", reports)
	}
	return image
}

// TestReadsWaitForBackend checks that a read from an unreachable backend completes when the backend
// returns, stays unanswered when the agent exits, and is reported if it stalls.
func TestReadsWaitForBackend(t *testing.T) {
	l := &exportFixture{t: t, storeDir: filepath.Join(t.TempDir(), "place")}
	l.createSnapshot()
	bubbletest.Prepare(repository.PrepareCoders)
	bubbletest.Test(t, func(t *testing.T) {
		ctx, end := context.WithCancel(t.Context())
		began, outage := time.Now(), 3*time.Second
		var reports []string
		export := &InstantRestoreDisk{Disk: Disk{Name: "disk0", Size: size}, SnapshotKey: l.key}
		export.OnStall = func(why error) { reports = append(reports, fmt.Sprint(time.Since(began).Round(time.Second), " ", why)) }
		export.OpenStore = func(ctx context.Context) (*Store, error) {
			if time.Since(began) < outage {
				return nil, errors.New("away")
			}
			opened, err := repository.Open(ctx, &repository.DirectoryBackend{Path: l.storeDir}, repository.Options{})
			return NewStore(opened), err
		}
		export.NBDExports(ctx)
		read := func() {
			t.Helper()
			got := make([]byte, 100<<10)
			if n, err := export.ReadAt(got, 12345); err != nil || n != len(got) || !bytes.Equal(got, l.content[12345:12345+len(got)]) {
				t.Errorf("read %d bytes, content correct: %v, %v", n, bytes.Equal(got, l.content[12345:12345+len(got)]), err)
			}
		}
		if read(); len(reports) != 0 {
			t.Errorf("a short outage was reported: %q", reports)
		}
		began, outage, export.stream = time.Now(), 25*time.Second, nil
		if read(); fmt.Sprint(reports) != "[10s away 25s <nil>]" {
			t.Errorf("the reports of a long outage are %q", reports)
		}
		began, export.stream = time.Now(), nil
		time.AfterFunc(20*time.Second, end)
		if _, err := export.ReadAt(make([]byte, 10), 0); !errors.Is(err, nbd.ErrCloseWithoutReply) || len(reports) != 3 {
			t.Errorf("read during agent shutdown: %v; reports %q", err, reports)
		}
	})
}

const size = 32 << 20

// The stream's own look at the map must not list as lost what the image may have already.
func TestAbandonedSnapshotIsStreamedWithoutLosses(t *testing.T) {
	export := &InstantRestoreDisk{Disk: Disk{Name: "disk0", Size: size}}
	export.SetLossPolicy(&LossPolicy{IsAbandoned: true, Accept: func(lost sparse.Ranges, _ error) error {
		t.Errorf("%v was given up", lost)
		return nil
	}})

	whole := sparse.Between(0, size)
	ranges, err := export.RangesToStream(t.Context(), whole)
	if err != nil || !ranges.Covers(whole.Start, whole.End) {
		t.Errorf("got %v, %v", ranges, err)
	}
}

// A guest's removal or start must not wait for the backup target.
func TestWaitForTheMapEndsWithItsContext(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		export := &InstantRestoreDisk{OpenStore: func(context.Context) (*Store, error) { return nil, repository.ErrUnreachable }}
		export.NBDExports(t.Context())
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()

		_, err := export.RangesToStream(ctx, sparse.Between(0, size))
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v", err)
		}
	})
}
