package vm

import (
	"context"
	"encoding/json"
	"errors"
	"sync"
	"time"

	"vmctl/vm/scratch"
)

// A backup job fails the guest's write if it cannot read the old data, which may be a bad sector anywhere
// in the cluster. werror=stop holds that write, so the views are given up and the write is repeated.
// If the write itself was at fault, it then fails again, and counts as a disk error.

// errGuestWriteFailed is why the reads of an aborted view fail.
var errGuestWriteFailed = errors.New("QEMU could not read or write a disk of the guest, so the capture has ended to let the guest's write pass; " +
	"check the drive for bad sectors")

// errorEventQuietTime is when a QEMU that sends one BLOCK_IO_ERROR a second has sent the last one, and
// would send the next at once.
const errorEventQuietTime = 2200 * time.Millisecond

// viewRetryDelay returns how long the views stay after a BLOCK_IO_ERROR event. A delayed event would count as a
// disk error if the views were gone, and would come after the pause if the repeated write failed.
func viewRetryDelay(data json.RawMessage) time.Duration {
	var event struct {
		Path *string `json:"qom-path"` // came with the rate limit, in QEMU 9.2
	}
	if json.Unmarshal(data, &event) != nil || event.Path == nil {
		return 0
	}
	return errorEventQuietTime
}

// viewServer is the scratch server of a machine's latest views.
type viewServer struct {
	mu     sync.Mutex // held during an abort, which must not cancel the jobs of the next views
	server *scratch.Server
}

func (s *viewServer) set(server *scratch.Server) {
	if s == nil {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.server = server
}

// retryWithoutViews aborts the views, and resumes the guest if a failed write has paused it.
func (m *Machine) retryWithoutViews(ctx context.Context) error {
	if err := m.abortViews(ctx); err != nil {
		return err
	}
	return m.RetryFailedIO(ctx)
}

// abortViews takes the backup jobs out of the guest's writes. The rest is left to PointInTimeViews.RemoveAll.
func (m *Machine) abortViews(ctx context.Context) error {
	m.views.mu.Lock()
	defer m.views.mu.Unlock()

	// Readers must fail before the guest can overwrite a cluster that has no copy.
	if m.views.server != nil {
		if err := m.views.server.Abort(ctx, errGuestWriteFailed); err != nil {
			return err
		}
	}

	for _, d := range m.PointInTimeViews() {
		if err := d.cancelJob(ctx, d.backupJobID()); err != nil {
			return err
		}
	}
	return nil
}
