package replication

import (
	"context"
	"errors"
	"os"
	"time"

	"vmctl/ha/wire"
	"vmctl/migrate/postcopy"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/vm/wait"
)

// commitWaitTimeout is how long the source of a post-copy migration may lag behind the destination
// in learning that ownership was transferred.
const commitWaitTimeout = 3 * time.Second

func (h *Service) postCopyStore() postcopy.SourceRAMFileStore {
	return postcopy.SourceRAMFileStore{Dir: h.RAMDir}
}

// servePages serves a migrated guest's memory to the node that now runs the guest.
func (h *Service) servePages(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(0, 10*time.Second)
	var request records.PostCopyPagesRequest
	var memory *os.File
	err := transport.ServeCall(conn, &request, func() (_ any, err error) {
		if request.Arrived {
			return struct{}{}, h.postCopyStore().Remove(hello.Guest, request.Token)
		}
		memory, err = h.openPages(ctx, hello.Guest, request)
		if errors.Is(err, postcopy.ErrGone) {
			return nil, refuse(model.NotFound, "it does not have the guest's memory")
		}
		return struct{}{}, err
	})
	if memory != nil {
		defer memory.Close()
		if err == nil {
			sent, rate := func(int) {}, func() int64 { return 0 }
			if s := h.Guests.SecondaryOf(hello.Guest); s != nil {
				sent, rate = func(bytes int) { s.servedBytes.Add(int64(bytes)) }, s.PostCopyEndpoint().rateLimit
			}
			err = h.postCopyStore().Serve(ctx, conn, memory, sent, rate)
		}
	}
	if err != nil && ctx.Err() == nil {
		h.Runner.Log.Info("stopped serving the guest's memory", "guest", hello.Guest, "reason", err)
	}
}

// rateLimit returns the bandwidth limit for serving the guest's memory, or 0 for no limit. There is
// no limit while this node still owns the guest, because the guest is then paused until its video
// memory has been sent.
func (s PostCopyEndpoint) rateLimit() int64 {
	if now := s.guest.State(); now.MigrationThrottle() != nil && !now.IsOwner() {
		return now.MigrationThrottle().Rate
	}
	return 0
}

func (h *Service) openPages(ctx context.Context, guest string, request records.PostCopyPagesRequest) (*os.File, error) {
	for until := time.Now().Add(commitWaitTimeout); ; {
		memory, err := h.postCopyStore().Open(guest, request.Token, request.OnlyAfterSwitchover)
		if !errors.Is(err, postcopy.ErrGone) || !request.OnlyAfterSwitchover || time.Now().After(until) || ctx.Err() != nil {
			return memory, err
		}
		if staged, err := h.postCopyStore().Open(guest, request.Token, false); err != nil {
			return nil, err // this node has not set the memory aside for this migration, so waiting is pointless
		} else {
			staged.Close()
		}
		wait.Sleep(ctx, time.Millisecond)
	}
}

// WaitUntilPostCopyServed blocks until the other node has pulled all guest memory that it needs
// from this node, or ctx is canceled.
func (h *Service) WaitUntilPostCopyServed(ctx context.Context) {
	for h.postCopyStore().InUse() && ctx.Err() == nil {
		wait.Sleep(ctx, replicaPollInterval)
	}
}

// PrunePostCopyMemory periodically deletes the memory of migrated guests that is no longer
// requested. It runs until ctx is canceled.
func (h *Service) PrunePostCopyMemory(ctx context.Context) {
	err := h.postCopyStore().RemoveUncommitted()
	for {
		if err != nil {
			h.Runner.Log.Warn("cannot remove the memory of migrated guests", "error", err)
		}
		if wait.Sleep(ctx, time.Minute); ctx.Err() != nil {
			return
		}
		err = h.postCopyStore().PruneExpired()
	}
}
