package vm

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"testing"
	"time"

	"vmctl/vm/nbd"
	"vmctl/vm/scratch"
	"vmctl/vm/specs"
)

// writingBootSector writes a rising number to sector 1, for ever.
var writingBootSector = []byte{
	0x31, 0xc0, 0x8e, 0xd8, 0x8e, 0xc0, // xor ax, ax; mov ds, ax; mov es, ax
	0x66, 0xff, 0x06, 0x00, 0x7e, // again: inc dword [0x7e00]
	0xb8, 0x01, 0x03, 0xb9, 0x02, 0x00, 0xba, 0x80, 0x00, 0xbb, 0x00, 0x7e, // the arguments in ax, cx, dx and bx
	0xcd, 0x13, 0xeb, 0xeb, // int 0x13; jmp again
	510: 0x55, 0xaa,
}

func startWritingGuest(t *testing.T, bus string) *Machine {
	t.Helper()
	r := testRequest(t, func(s *specs.Spec) {
		s.Disks[0].Bus = bus
		must(t, os.WriteFile(s.Disks[0].Image, writingBootSector, 0o600))
	})
	m := mustStart(t, realPlatform(t), r)
	awaitWrites(t, m)
	return m
}

// awaitWrites waits until further writes of writingBootSector have reached the image.
func awaitWrites(t *testing.T, m *Machine) {
	t.Helper()
	read := func() uint32 {
		image, err := os.ReadFile(m.layout.DiskFile(m.Spec().Disks[0], false).Path)
		must(t, err)
		return binary.LittleEndian.Uint32(image[512:])
	}

	first := read()
	awaitTrue(t, func() error {
		if read()-first < 3 {
			return errors.New("the guest does not write")
		}
		return nil
	})
}

// breakSector makes each read or each write of a sector of the first disk fail.
func breakSector(t *testing.T, m *Machine, operation string, sector int) {
	t.Helper()
	d, nodes := m.blockDevice(0), InitialBlockNodes(0)
	rule := qmpObject{"event": operation + "_aio", "iotype": operation, "sector": sector}
	must(t, d.execute(t.Context(), "blockdev-add", qmpObject{"driver": "blkdebug", "node-name": "bad", "image": nodes.File, "inject-error": []any{rule}}))
	must(t, d.execute(t.Context(), "blockdev-reopen", qmpObject{"options": []qmpObject{d.rawNode(nodes.Format, "bad")}}))
}

func prepareViews(t *testing.T, m *Machine) *scratch.Server {
	t.Helper()
	server, err := m.PointInTimeViews().Prepare(t.Context(), m.layout.ScratchSocket(), t.TempDir())
	must(t, err)
	t.Cleanup(server.Stop)
	return server
}

func TestUnreadableSectorFailsOnlyTheView(t *testing.T) {
	for _, bus := range []string{specs.BusVirtio, specs.BusSATA} {
		t.Run(bus, func(t *testing.T) {
			t.Parallel()
			m := startWritingGuest(t, bus)
			events, cancel := m.Events()
			defer cancel()
			breakSector(t, m, "read", 100)

			for round := range 2 { // the end of one view must not affect the next
				server := prepareViews(t, m)
				saved, err := nbd.Dial(t.Context(), m.layout.ScratchSocket(), scratch.SavedExport("root"))
				must(t, err)
				defer saved.Close()

				must(t, m.PointInTimeViews().ActivateAtomically(t.Context(), fmt.Sprint(round)))
				awaitWrites(t, m)

				if _, err := saved.BlockStatus(0, scratch.ClusterSize); err == nil {
					t.Error("a view that lost data is still readable")
				}
				if err := server.Err(); !errors.Is(err, errGuestWriteFailed) {
					t.Errorf("the view has ended with %v", err)
				}
				must(t, m.PointInTimeViews().RemoveAll(t.Context()))
			}

			for len(events) > 0 {
				if e := <-events; e.Kind == EventDiskError {
					t.Errorf("the guest would fail over: %v", e.DiskError)
				}
			}
		})
	}
}

func TestViewDoesNotHideAFailingWrite(t *testing.T) {
	t.Parallel()
	m := startWritingGuest(t, specs.BusVirtio)
	events, cancel := m.Events()
	defer cancel()

	must(t, m.Pause(t.Context()))
	breakSector(t, m, "write", 1)
	prepareViews(t, m)
	must(t, m.PointInTimeViews().ActivateAtomically(t.Context(), "x"))
	must(t, m.Unpause(t.Context()))

	mustEvent(t, events, EventDiskError)
}

func TestOnlyWritesThroughAViewAreRetried(t *testing.T) {
	const failedWrite = `{"operation":"write","action":"stop","reason":"Input/output error"}`
	for name, c := range map[string]struct {
		job, status, failure string
		want                 EventKind
	}{
		"a write":        {"view0", "running", failedWrite, eventViewError},
		"after the view": {"view0", "null", failedWrite, EventDiskError},
		"another job":    {"move0", "running", failedWrite, EventDiskError},
		"a read":         {"view0", "running", `{"operation":"read","action":"stop"}`, EventDiskError},
		"a full disk":    {"view0", "running", `{"operation":"write","action":"stop","nospace":true}`, ""},
	} {
		var tracker runStateTracker
		for _, status := range []string{"created", c.status} {
			tracker.Apply("JOB_STATUS_CHANGE", json.RawMessage(fmt.Sprintf(`{"id":%q,"status":%q}`, c.job, status)))
		}
		if got := tracker.Apply("BLOCK_IO_ERROR", json.RawMessage(c.failure)); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestRetryOutwaitsQEMUsRateLimit(t *testing.T) {
	for field, want := range map[string]time.Duration{"device": 0, "qom-path": errorEventQuietTime} {
		tracker := runStateTracker{backupJobs: 1}
		tracker.Apply("BLOCK_IO_ERROR", json.RawMessage(`{"operation":"write","action":"stop","`+field+`":"vd0"}`))
		if tracker.retryDelay != want {
			t.Errorf("an event with %s: the retry waits %v, want %v", field, tracker.retryDelay, want)
		}
	}
}
