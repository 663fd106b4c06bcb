package mirror

import (
	"context"
	"fmt"
	"sync"
	"time"

	"vmctl/store/sparse"
)

// A range that is a hole on both hosts is equal and needs no hashing. The two hosts may look for
// holes at different times, because only guest writes change the disks, and those reach both hosts
// while the link is up. A guest discard is the exception, because it is resynced instead. If one
// happens during a search, which link.requeues reveals, the search's result is ignored.

const (
	holeWindow  = 1 << 30 // bytes covered by one HoleMapRequest
	maxHoles    = 4096    // per HoleMapReply
	holeLookups = 4       // in flight; a partner queues no more without delaying the guest's writes
	// minHoleScanBytes is how many dirty bytes a range of holeWindow bytes must contain for a hole
	// lookup to be worthwhile.
	minHoleScanBytes = 4 << 20
)

// skipHoles clears the holes common to both hosts from the resync bitmap. It runs before the
// comparison starts, so that the reported resync progress counts only data.
func (l *link) skipHoles(sources *sources) {
	var lookups sync.WaitGroup
	for n := range int64(holeLookups) {
		lookups.Go(func() { l.skipShareOfHoles(sources, n) })
	}
	lookups.Wait()
	l.r.wakeCallbackLoop()
}

func (l *link) skipShareOfHoles(sources *sources, share int64) {
	r := l.r
	for disk, d := range r.opts.Disks {
		for off := share * holeWindow; off < d.Size && l.ctx.Err() == nil; off += holeLookups * holeWindow {
			r.mu.Lock()
			pending, requeues := r.bitmap.dirtyBytesIn(disk, off, holeWindow), l.requeues
			r.mu.Unlock()
			if pending < minHoleScanBytes {
				continue
			}
			holes := l.commonHoles(l.ctx, sources, disk, off)
			r.mu.Lock()
			if l.requeues == requeues && r.link == l {
				for _, hole := range holes {
					l.skipped += r.bitmap.skip(disk, hole)
				}
			}
			r.mu.Unlock()
		}
	}
}

// commonHoles returns the complete chunks that are holes on both hosts, within holeWindow bytes
// from off. After an error the result is incomplete.
func (l *link) commonHoles(ctx context.Context, sources *sources, disk int, off int64) (common []sparse.Range) {
	size := l.r.opts.Disks[disk].Size
	window := sparse.Between(off, min(off+holeWindow, size))
	ours := sources.holes(ctx, disk, window)
	if len(ours) == 0 {
		return nil
	}
	theirs := l.requestHoles(ctx, disk, window)
	for len(ours) > 0 && len(theirs) > 0 {
		from, to := chunksOf(max(ours[0].Start, theirs[0].Start))*chunkSize, min(ours[0].End, theirs[0].End)
		if to < size {
			to -= to % chunkSize
		}
		if from < to {
			common = append(common, sparse.Between(from, to))
		}
		if ours[0].End < theirs[0].End {
			ours = ours[1:]
		} else {
			theirs = theirs[1:]
		}
	}
	return common
}

// holes returns the parts of a range of the guest's disk that read as zeroes.
func (s *sources) holes(ctx context.Context, disk int, window sparse.Range) (holes []sparse.Range) {
	source, err := s.get(ctx, disk)
	extentSrc, ok := source.(extentSource)
	if err != nil || !ok {
		return nil
	}
	defer context.AfterFunc(ctx, func() { s.drop(disk, source) })()
	for at := window.Start; at < window.End; {
		extents, err := extentSrc.BlockStatus(at, window.End-at)
		if err != nil {
			break
		}
		for _, e := range extents {
			if e.Zero && at < window.End {
				holes = append(holes, sparse.Between(at, min(at+e.Length, window.End)))
			}
			at += e.Length
		}
	}
	return sparse.Merge(holes)
}

func (l *link) requestHoles(ctx context.Context, disk int, window sparse.Range) (holes []sparse.Range) {
	call := &peerRequest{since: time.Now(), done: make(chan struct{})}
	l.r.mu.Lock()
	l.lastRequestID++
	l.requests[l.lastRequestID] = call
	l.push(frame{KindHoleRequest, &HoleMapRequest{Disk: uint32(disk), ID: l.lastRequestID, Offset: window.Start, Length: window.Len()}})
	l.r.mu.Unlock()
	select {
	case <-call.done:
	case <-ctx.Done():
		return nil
	}
	for i := 0; i < len(call.holes); i += 2 {
		holes = append(holes, sparse.Between(call.holes[i], call.holes[i+1]))
	}
	return holes
}

func (l *link) deliverHoles(reply HoleMapReply) error {
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	call := l.requests[reply.ID]
	if call == nil || call.chunks != 0 || len(reply.Holes)%2 != 0 {
		return fmt.Errorf("%w: %d hole boundaries for request %d", errMessage, len(reply.Holes), reply.ID)
	}
	delete(l.requests, reply.ID)
	l.lastHeard, call.holes = time.Now(), reply.Holes
	close(call.done)
	return nil
}

func (s *session) queueHoles(ctx context.Context, body []byte) error {
	var m HoleMapRequest
	if err := decode(body, &m); err != nil {
		return err
	}
	if int64(m.Disk) >= int64(len(s.disks)) || m.Length > holeWindow {
		return fmt.Errorf("%w: holes of %d bytes of disk %d", errMessage, m.Length, m.Disk)
	}
	select {
	case s.holes <- m:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s *session) answerHoles(m HoleMapRequest) error {
	holes, err := s.disks[m.Disk].Holes(m.Offset, m.Length, maxHoles)
	if err != nil {
		return err
	}
	reply := HoleMapReply{ID: m.ID}
	for _, hole := range holes {
		reply.Holes = append(reply.Holes, hole.Start, hole.End)
	}
	if err := s.stream.Send(KindHoleReply, &reply); err != nil {
		return fmt.Errorf("send holes to the owner: %w", err)
	}
	return nil
}
