package undo

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"vmctl/store/durable"
)

const retainedSize = 1 << 20

// openRetaining opens a disk of random data with an empty diverged-block log, and also returns the
// log's path and the data.
func openRetaining(t *testing.T, files durable.FileSystem, r DivergedBlockLogOptions) (d *Disk, log string, old []byte) {
	t.Helper()
	dir := t.TempDir()
	old = make([]byte, retainedSize)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(old[:retainedSize/2]) // the rest is a hole
	must(t, os.WriteFile(filepath.Join(dir, "d"), old[:retainedSize/2], 0o600))
	must(t, os.Truncate(filepath.Join(dir, "d"), retainedSize))
	r.Path = filepath.Join(dir, "d.diverged")
	must(t, CreateDivergedBlockLog(durable.FileSystem{}, r.Path, retainedSize))
	d, err := OpenWithFileSystem(files, filepath.Join(dir, "d"), retainedSize)
	must(t, err)
	t.Cleanup(func() { d.Close() })
	must(t, d.StartDivergedBlockLog(r))
	return d, r.Path, old
}

// exportOldDisk applies a diverged-block log to a copy of the image and returns the result.
func exportOldDisk(t *testing.T, d *Disk, log string) []byte {
	t.Helper()
	content, err := os.ReadFile(d.path)
	must(t, err)
	image, err := os.Create(filepath.Join(t.TempDir(), "old"))
	must(t, err)
	defer image.Close()
	_, err = image.Write(content)
	must(t, err)
	blocks, err := OpenDivergedBlockLog(log)
	must(t, err)
	defer blocks.Close()
	must(t, blocks.RestoreOldBlocks(image))
	content, err = os.ReadFile(image.Name())
	must(t, err)
	return content
}

func TestRetainedBlocksReconstructOldDisk(t *testing.T) {
	for seed := range uint64(4) {
		r := DivergedBlockLogOptions{OnLogFailure: func(why error) error { return why }}
		d, log, old := openRetaining(t, durable.FileSystem{}, r)
		random := rand.New(rand.NewPCG(seed, 0))
		for step := range 40 {
			off := random.Int64N(retainedSize - 1)
			length := 1 + random.Int64N(min(retainedSize-off, 40000))
			if random.IntN(4) == 0 {
				must(t, d.Zero(off, length))
			} else {
				_, err := d.WriteAt(bytes.Repeat([]byte{byte(step)}, int(length)), off)
				must(t, err)
			}
			if step == 20 { // simulates an agent restart
				d.CloseDivergedBlockLog()
				r.Path, r.Limit = log, 1<<30
				must(t, d.StartDivergedBlockLog(r))
			}
		}
		must(t, d.Sync())
		if !bytes.Equal(exportOldDisk(t, d, log), old) {
			t.Errorf("seed %d: the export differs from the old disk", seed)
		}
	}
}

func TestStrictRetentionIsDurableBeforeTheWrite(t *testing.T) {
	var order []string
	files := durable.FileSystem{BeforeChange: func(c durable.FileChange) error {
		if c.Kind == durable.Write && filepath.Base(c.Path) == "d" {
			order = append(order, "image")
		} else if c.Kind == durable.Sync && filepath.Base(c.Path) == "d.diverged" {
			order = append(order, "log")
		}
		return nil
	}}
	d, _, _ := openRetaining(t, files, DivergedBlockLogOptions{OnLogFailure: func(why error) error { return why }})
	order = nil
	_, err := d.WriteAt(bytes.Repeat([]byte{1}, 4096), 0)
	must(t, err)
	if len(order) < 2 || order[0] != "log" || order[len(order)-1] != "image" {
		t.Errorf("the order of the log's syncs and the image's writes is %v", order)
	}
}

func TestRetentionAtItsLimit(t *testing.T) {
	refusal := errors.New("the blocks must be kept")
	for _, answer := range []error{nil, refusal} {
		asked := 0
		d, log, old := openRetaining(t, durable.FileSystem{}, DivergedBlockLogOptions{Limit: 8192, OnLogFailure: func(error) error { asked++; return answer }})
		var err error
		for off := int64(0); off < retainedSize/2 && err == nil; off += 64 << 10 {
			_, err = d.WriteAt(make([]byte, 64<<10), off)
		}
		if !errors.Is(err, answer) || asked != 1 {
			t.Errorf("the writes returned %v after %d calls of Abandon; want %v after one", err, asked, answer)
		}
		if exact := bytes.Equal(exportOldDisk(t, d, log), old); exact != (answer != nil) {
			t.Errorf("Abandon returns %v, and the export is exact: %v", answer, exact)
		}
	}
}
