package checkpoint

import (
	"context"
	"crypto/rand"
	"errors"
	"testing"
	"time"
)

// A guest that cannot be taken is sent once as a draft, and not with every link.
func TestOneDraftOfAGuestThatCannotBeTaken(t *testing.T) {
	const size = 1 << 20
	g := newFakeGuest(t, size, nil)
	_, _ = rand.Read(g.ram) // never fails
	broken := errors.New("in this test")
	g.devices = func(context.Context) ([]byte, error) { return nil, broken }
	p, dial := g.protect(t, nil)
	for range 3 {
		if err := p.Protect(t.Context(), nil, dial, func() time.Duration { return time.Hour }); !errors.Is(err, broken) {
			t.Fatal(err)
		}
	}
	if sent := p.Progress().Bytes; sent < size || sent > size+size/8 {
		t.Errorf("%d bytes were sent of %d", sent, size)
	}
}
