package disk

import (
	"errors"
	"io"
	"strings"
	"testing"
	"testing/synctest"
)

func TestSecondUploadIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := &ImageDownloadCache{Dir: t.TempDir()}
		stalled, client := io.Pipe()
		defer client.CloseWithError(io.ErrClosedPipe)
		go func() { _, _ = cache.Upload(t.Context(), "a.iso", -1, stalled) }()
		synctest.Wait()
		if _, err := cache.Upload(t.Context(), "a.iso", -1, strings.NewReader("x")); !errors.Is(err, ErrImageBusy) {
			t.Errorf("got %v", err)
		}
	})
}
