package api

import (
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
)

// suspendedClient is a ResponseWriter that blocks until continued is closed.
type suspendedClient struct {
	*httptest.ResponseRecorder
	continued chan struct{}
}

func (s suspendedClient) Write(p []byte) (int, error) {
	<-s.continued
	return s.ResponseRecorder.Write(p)
}

// TestSuspendedClient checks that the work finishes while the client is not reading, and that the
// client then receives the newest lines and the result.
func TestSuspendedClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := suspendedClient{httptest.NewRecorder(), make(chan struct{})}
		streamProgress(nil, client, nil, func(onProgress func(int)) (int, error) {
			for n := range 1000 {
				onProgress(n)
			}
			close(client.continued)
			return -1, nil
		})
		if got := client.Body.String(); !strings.HasSuffix(got, "\n998\n999\n-1\n") || strings.Count(got, "\n") > 500 {
			t.Errorf("it read %q", got)
		}
	})
}
