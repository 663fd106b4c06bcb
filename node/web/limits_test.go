package web

import (
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"vmctl/node/api"
)

// endlessEvents is a fake agent whose event stream never ends.
func endlessEvents(w http.ResponseWriter, r *http.Request) {
	respondWith("{}\n")(w, r)
	if r.URL.Path == "/v1/events" {
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	}
}

func (s *site) wantStatus(status int, call, body string, header http.Header) {
	s.t.Helper()
	if got := s.open(call, body, header).StatusCode; got != status {
		s.t.Errorf("%s: status %d, want %d", call, got, status)
	}
}

// Idle connections do not lock out an administrator, even one with the same address.
func TestIdleConnectionsDoNotLockOut(t *testing.T) {
	s := newSite(t, endlessEvents)
	admin, address := s.token(api.Administer), strings.TrimPrefix(s.url, "https://")
	for range 1100 {
		conn, err := net.Dial("tcp", address)
		must(t, err)
		defer conn.Close()
	}
	for range 20 { // more than the per-address limit of active requests
		conn, err := tls.Dial("tcp", address, s.client.Transport.(*http.Transport).TLSClientConfig)
		must(t, err)
		defer conn.Close()
		fmt.Fprint(conn, "POST /session HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{")
	}
	s.wantStatus(200, "GET /v1/status", "", admin)
	s.wantStatus(200, "GET /", "", nil)
	_, link, _ := strings.Cut(s.link.URL, "#link=")
	s.wantStatus(200, "POST /session", `{"secret":"`+link+`"}`, nil)
}

func TestStreamsOfOneTokenAreBounded(t *testing.T) {
	for _, http2 := range []bool{false, true} {
		var begun atomic.Int64
		s := newSite(t, func(w http.ResponseWriter, r *http.Request) { begun.Add(1); endlessEvents(w, r) })
		s.client.Transport.(*http.Transport).ForceAttemptHTTP2 = http2
		viewer := s.token(api.Look)
		for range 32 {
			s.wantStatus(200, "GET /v1/events", "", viewer)
		}
		// The request that overflows the queue is refused immediately.
		answers := make(chan *http.Response, 65)
		var clients sync.WaitGroup
		t.Cleanup(clients.Wait)
		for range cap(answers) {
			clients.Go(func() {
				request, _ := http.NewRequestWithContext(t.Context(), "GET", s.url+"/v1/events", nil)
				request.Header = viewer
				answer, err := s.client.Do(request)
				if answers <- answer; err == nil {
					answer.Body.Close()
				}
			})
		}
		if answer := <-answers; answer == nil || answer.StatusCode != 429 || answer.Header.Get("Retry-After") == "" ||
			begun.Load() != 32 || (answer.ProtoMajor == 2) != http2 {
			t.Errorf("%d streams open, then got %+v, want 32 and status 429", begun.Load(), answer)
		}
		s.wantStatus(200, "GET /v1/status", "", viewer)
		s.wantStatus(200, "GET /v1/events", "", s.token(api.Administer))
		s.wantStatus(400, "GET /v1/status", strings.Repeat("x", 5000), viewer)
	}
}
