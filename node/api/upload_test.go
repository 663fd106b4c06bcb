package api

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/store/bubbletest"
)

type discardingUploader struct{ ImageCacheManager }

func (discardingUploader) UploadImage(_ context.Context, _ ImageUpload, content io.Reader) (Image, error) {
	_, err := io.Copy(io.Discard, content)
	return Image{}, err
}

type connRecorder struct {
	*httptest.ResponseRecorder
	conn net.Conn
}

func (w connRecorder) SetReadDeadline(deadline time.Time) error {
	return w.conn.SetReadDeadline(deadline)
}

func TestStalledUploadEnds(t *testing.T) {
	routes := Routes()
	route := routes[slices.IndexFunc(routes, func(r Route) bool { return r.Pattern == "PUT "+uploadPath })]
	for cancelled, want := range map[bool]time.Duration{false: uploadIdleTimeout, true: 0} {
		bubbletest.Test(t, func(t *testing.T) {
			b := panickingBackend()
			b.Images = discardingUploader{}
			server, client := net.Pipe()
			w, done := connRecorder{httptest.NewRecorder(), server}, make(chan struct{})
			go func() {
				defer close(done)
				route.handler(b)(w, httptest.NewRequest(http.MethodPut, uploadPath, server))
			}()
			for range 3 { // a slow upload has no time limit
				<-time.After(uploadIdleTimeout / 2)
				if _, err := client.Write([]byte("x")); err != nil {
					t.Fatal(err)
				}
			}
			stalled := time.Now()
			if synctest.Wait(); cancelled {
				b.Jobs.CancelAll()
			}
			if <-done; time.Since(stalled) != want || w.Code == http.StatusOK {
				t.Errorf("cancelled %t: status %d after %v", cancelled, w.Code, time.Since(stalled))
			}
		})
	}
}
