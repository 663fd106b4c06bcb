package api

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
)

func TestChangesWaitForAdoption(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		adopted := make(chan struct{})
		handler := (&Backend{Adopted: adopted, Log: slog.New(slog.DiscardHandler)}).Handler()
		answered := make(chan string, 2)
		for _, method := range []string{http.MethodPost, http.MethodGet} {
			go func() {
				handler.ServeHTTP(httptest.NewRecorder(), httptest.NewRequest(method, "/v1/unknown", nil))
				answered <- method
			}()
		}
		synctest.Wait()
		if first := <-answered; first != http.MethodGet || len(answered) > 0 {
			t.Fatalf("before the adoption, %s and %d more requests were answered", first, len(answered))
		}
		close(adopted)
		<-answered
	})
}
