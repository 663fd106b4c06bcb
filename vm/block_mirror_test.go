package vm

import (
	"context"
	"encoding/json"
	"errors"
	"testing"

	"vmctl/store/bubbletest"
)

// endingJob is a QEMU that lists a cancelled mirror job once more.
type endingJob struct{ jobs []blockJob }

func (q *endingJob) Execute(_ context.Context, _ string, _, reply any) error {
	encoded, err := json.Marshal(q.jobs)
	q.jobs = nil
	return errors.Join(err, json.Unmarshal(encoded, reply))
}

func TestDrainedMirrorJobHasNotFailed(t *testing.T) {
	for _, c := range []struct {
		status, ioStatus string
		want             error
	}{
		{"ready", "ok", nil}, // it drains the disk before it ends
		{"pending", "ok", nil},
		{"ready", "failed", ErrMirrorJobFailed},
		{"standby", "ok", ErrMirrorJobFailed}, // after cont
		{"paused", "ok", ErrMirrorJobFailed},
	} {
		bubbletest.Test(t, func(t *testing.T) {
			job := blockJob{Device: mirrorJobID(0), Paused: true, Status: c.status, IOStatus: c.ioStatus}
			mirror := DiskMirror{Monitor: &endingJob{[]blockJob{job}}, Disks: []string{"root"}}

			err := mirror.waitForJobsToEnd(t.Context(), false)
			if !errors.Is(err, c.want) {
				t.Errorf("%s, I/O %s: got %v, want %v", c.status, c.ioStatus, err, c.want)
			}
		})
	}
}

func TestMirrorGranularityFollowsTheDiskSize(t *testing.T) {
	for size, want := range map[int64]int64{64 << 20: 4 << 10, 128 << 30: 4 << 10, 500 << 30: 16 << 10, 4 << 40: 64 << 10, 60 << 40: 64 << 10} {
		got := mirrorGranularity(size)
		if got != want {
			t.Errorf("a disk of %d bytes has granules of %d, want %d", size, got, want)
		}
	}
}
