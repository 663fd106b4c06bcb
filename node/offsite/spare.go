package offsite

import (
	"context"
	"errors"
	"sync"
	"time"

	"vmctl/snapshot/repository"
)

const (
	// spareBatchTime is how long a request for spares should take. A guest may wait for it, and a timeout ends the session.
	spareBatchTime  = 4 * time.Second
	maxCachedSpares = 4 * (1 + repository.MaxFollowing)
)

// spareCache has the last spares that have arrived, for several readers.
type spareCache struct {
	mu        sync.Mutex
	blocks    []cachedSpare
	readahead int // how many blocks the line can carry besides the one that is needed
}

type cachedSpare struct {
	hash repository.Hash
	data []byte
}

func (c *spareCache) add(ref repository.BlockRef, data []byte) {
	if ref.Matches(data) {
		c.blocks = append(c.blocks, cachedSpare{ref.Hash, data})
		c.blocks = c.blocks[max(0, len(c.blocks)-maxCachedSpares):]
	}
}

func (c *spareCache) find(ref repository.BlockRef) ([]byte, error) {
	for _, block := range c.blocks {
		if block.hash == ref.Hash {
			return block.data, nil
		}
	}
	return nil, repository.ErrNotFound
}

// ReadSpare asks the other site for its copy of a block of the session's guest.
func (s *Session) ReadSpare(ctx context.Context, ref repository.BlockRef) ([]byte, error) {
	cache := &s.spares
	cache.mu.Lock()
	defer cache.mu.Unlock()

	data, err := cache.find(ref)
	if err == nil {
		return data, nil
	}

	began := time.Now()
	following := ref.Following[:min(len(ref.Following), cache.readahead)]
	reply, err := s.call(ctx, message{Kind: kindSpare, Spare: &ref, Following: following})
	if err != nil {
		return nil, err
	}
	if ref.Level == 0 && len(reply.Data) > 0 {
		perBlock := max(time.Millisecond, time.Since(began)/time.Duration(1+len(reply.Blocks)))
		cache.readahead = max(0, int(spareBatchTime/perBlock)-1)
	}

	for i := range min(len(following), len(reply.Blocks)) {
		cache.add(following[i], reply.Blocks[i])
	}
	cache.add(ref, reply.Data)
	return cache.find(ref)
}

// findSpares answers with no data if there is no copy, and with an error if there may be one.
func (h Handler) findSpares(request message) (message, error) {
	data, err := h.Spare(*request.Spare)
	if errors.Is(err, repository.ErrNotFound) {
		return message{}, nil
	}
	if err != nil {
		return message{}, err
	}

	reply := message{Data: data}
	size := len(data)
	for i, ref := range request.Following {
		if i == repository.MaxFollowing || size > maxMessageSize/2 {
			break
		}
		data, _ := h.Spare(ref) // a block that is needed gets its own request
		reply.Blocks = append(reply.Blocks, data)
		size += len(data)
	}
	return reply, nil
}
