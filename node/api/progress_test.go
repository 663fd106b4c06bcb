package api

import (
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
)

// suspendedClient is a ResponseWriter that blocks until continued is closed.
type suspended struct {
	*httptest.ResponseRecorder
	continued chan struct{}
}

func (s suspended) Write(p []byte) (int, error) {
	<-s.continued
	return s.ResponseRecorder.Write(p)
}

// TestSuspendedClient checks that the work finishes while the client is not reading, and that the
// client then receives the newest lines and the result.
func TestSuspendedClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := suspended{httptest.NewRecorder(), make(chan struct{})}
		progress(nil, client, nil, func(tell func(int)) (int, error) {
			for n := range 1000 {
				tell(n)
			}
			close(client.continued)
			return -1, nil
		})
		if got := client.Body.String(); !strings.HasSuffix(got, "\n998\n999\n-1\n") || strings.Count(got, "\n") > 500 {
			t.Errorf("it read %q", got)
		}
	})
}
