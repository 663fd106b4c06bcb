package snapshot

import (
	"bytes"
	"context"
	"io"
	"testing"
	"time"

	"vmctl/snapshot/repository"
	"vmctl/store/sparse"
	"vmctl/vm/specs"
)

// stripedDisk has data in every other block, and counts the queries of its allocation.
type stripedDisk struct {
	*bytes.Reader
	queries int
}

const stripe = 64 << 10

func (d *stripedDisk) NextDataRange(from int64) (start, end int64, _ error) {
	d.queries++
	if start = (from + stripe) / (2 * stripe) * (2 * stripe); start >= d.Size() {
		return 0, 0, io.EOF
	}
	return max(from, start), start + stripe, nil
}

func TestPointsMeasureADiskOnceAnHour(t *testing.T) {
	r, err := repository.Init(t.Context(), &repository.DirectoryBackend{Path: t.TempDir()}, repository.Options{})
	if err != nil {
		t.Fatal(err)
	}
	store, disk, base := NewStore(r), &stripedDisk{Reader: bytes.NewReader(make([]byte, 64*stripe))}, ""
	for _, step := range []struct {
		id       string
		minute   int
		measures bool
	}{{"FIRST", 0, true}, {"SECOND", 1, false}, {"THIRD", 60, true}} {
		disk.queries = 0
		point, err := store.Put(t.Context(), PutRequest{
			Record: Record{
				ID: step.id, VM: "0b1e9f4c-6f2a-4c57-9d0e-0a3c5e7f9b11", Name: "point", Time: time.Date(2027, 1, 1, 0, step.minute, 0, 0, time.UTC),
				RecoveryPoint: true, Disks: []Disk{{Name: "root", Size: disk.Size()}}, Spec: specs.Spec{Disks: []specs.Disk{{Name: "root"}}},
			},
			CandidateBaseIDs: []string{base}, CheckConsistent: func() error { return nil }, StaticDisk: func(int) SparseReader { return disk },
			DiskChangesSince: func(context.Context, int, string) (sparse.Ranges, error) { return sparse.Ranges{{End: stripe}}, nil },
		}, func(int64) {})
		if base = step.id; err != nil || point.Bytes != disk.Size()/2 || disk.queries >= 32 != step.measures {
			t.Errorf("%s has %d bytes, after %d queries: %v", step.id, point.Bytes, disk.queries, err)
		}
	}
}
