package replication

import (
	"context"
	"errors"
	"os"
	"time"

	"vmctl/migrate/postcopy"
	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/snapshot/wire"
)

// givenBound is how long it may take from the lease core's word that a guest is the other
// node's until the one who gave it away has heard that too.
const givenBound = 3 * time.Second

func (h *StandbyHost) shelf() postcopy.Shelf { return postcopy.Shelf{Dir: h.RAMDir} }

// servePages gives the memory of a guest to the node that runs it.
func (h *StandbyHost) servePages(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(0, 10*time.Second)
	var request records.PagesRequest
	var memory *os.File
	err := transport.Answer(conn, &request, func() (_ any, err error) {
		if request.Arrived {
			return struct{}{}, h.shelf().Remove(hello.Guest, request.Token)
		}
		memory, err = h.openPages(ctx, hello.Guest, request)
		if errors.Is(err, postcopy.ErrGone) {
			return nil, refuse(api.NotFound, "it does not have the guest's memory")
		}
		return struct{}{}, err
	})
	if memory != nil {
		defer memory.Close()
		if err == nil {
			sent, rate := func(int) {}, func() int64 { return 0 }
			if s := h.Find(hello.Guest); s != nil {
				sent, rate = func(bytes int) { s.given.Add(int64(bytes)) }, s.Ahead().rate
			}
			err = h.shelf().Serve(ctx, conn, memory, sent, rate)
		}
	}
	if err != nil && ctx.Err() == nil {
		h.Runner.Log.Info("the guest's memory is not served any more", "guest", hello.Guest, "reason", err)
	}
}

// rate bounds the memory that follows the guest. There is no bound while the guest is this
// node's: it stands still until its screen is there.
func (s Ahead) rate() int64 {
	if now := s.guest.Now(); now.Pace != nil && !now.Mine() {
		return now.Pace.Rate
	}
	return 0
}

func (h *StandbyHost) openPages(ctx context.Context, guest string, request records.PagesRequest) (*os.File, error) {
	for until := time.Now().Add(givenBound); ; {
		memory, err := h.shelf().Open(guest, request.Token, request.Given)
		if !errors.Is(err, postcopy.ErrGone) || !request.Given || time.Now().After(until) || ctx.Err() != nil {
			return memory, err
		}
		if laid, err := h.shelf().Open(guest, request.Token, false); err != nil {
			return nil, err // it is not about to be given
		} else {
			laid.Close()
		}
		task.Pause(ctx, time.Millisecond)
	}
}

// AwaitShelf waits until the other node has all of the memory that it takes from here.
func (h *StandbyHost) AwaitShelf(ctx context.Context) {
	for h.shelf().Wanted() && ctx.Err() == nil {
		task.Pause(ctx, candidateEvery)
	}
}

// KeepShelf removes the memory of guests that nobody asks for any more, until ctx ends.
func (h *StandbyHost) KeepShelf(ctx context.Context) {
	err := h.shelf().Tidy()
	for {
		if err != nil {
			h.Runner.Log.Warn("cannot remove the memory of guests that were moved", "error", err)
		}
		if task.Pause(ctx, time.Minute); ctx.Err() != nil {
			return
		}
		err = h.shelf().Prune()
	}
}
