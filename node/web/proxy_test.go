package web

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"

	"vmctl/node/api"
)

func TestSpecSecretsAreRedactedForNonAdmins(t *testing.T) {
	const guest = `{"epoch":18446744073709551615,"spec":{"name":"till","append":"key=secret","cloud_init":{"password":"secret"}}}`
	s := newSite(t, respondWith(guest+"\n["+guest+"]\n"+`{"result":`+guest+"}\n"))
	for role, secrets := range map[api.AccountRole]int{api.Look: 0, api.Operate: 0, api.Administer: 6} {
		got, _ := s.want(http.StatusOK, "GET /v1/vms/till", "", s.token(role))
		if strings.Count(got, "secret") != secrets || strings.Count(got, `"name":"till"`) != 3 || strings.Count(got, "18446744073709551615") != 3 {
			t.Errorf("role %s received %s", role, got)
		}
	}
}

func TestProxyKeepsPathAndStripsHeaders(t *testing.T) {
	s := newSite(t, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		fmt.Fprint(w, r.URL.RequestURI(), string(body), r.Header.Get("Authorization"), r.Header.Get("Cookie"), r.Header.Get("Vmctl-Forwarded-By"))
	})
	header := s.token(api.Operate)
	header.Set("Cookie", "a=b")
	header.Set("Vmctl-Forwarded-By", "b")
	// If the proxy unescaped the %2F, the agent would see a different path and run a different
	// call.
	const path = "/v1/vms/x%2Fdisks/stop?timeout=3"
	if got, _ := s.want(http.StatusOK, "POST "+path, "{}", header); got != path+"{}" {
		t.Errorf("the agent received %s", got)
	}
	s.want(http.StatusBadRequest, "POST "+path, strings.Repeat(" ", 1<<20+1), header)
	must(t, os.Remove(s.Socket))
	s.want(http.StatusBadGateway, "GET /v1/status", "", header)
}

func TestRemovedTokenEndsAStream(t *testing.T) {
	t.Parallel()
	left := make(chan struct{})
	s := newSite(t, func(w http.ResponseWriter, r *http.Request) {
		respondWith("{}\n")(w, r)
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
		close(left)
	})
	lines := bufio.NewScanner(s.open("GET /v1/events?follow=true", "", s.token(api.Look)).Body)
	if !lines.Scan() {
		t.Fatalf("no event arrived: %v", lines.Err())
	}
	must(t, s.RemoveAccount(api.Account{Name: "look"}))
	select {
	case <-left:
	case <-time.After(30 * time.Second):
		t.Fatal("the event stream from the agent is still open")
	}
	if lines.Scan() {
		t.Errorf("the stream continued with %s", lines.Text())
	}
}

// echoConsole is a fake agent whose consoles send their URL path and then echo their input. The
// guest "off" has no console.
func echoConsole(w http.ResponseWriter, r *http.Request) {
	if strings.Contains(r.URL.Path, "/off/") {
		writeError(w, http.StatusConflict, api.Errorf(api.Conflict, "it is stopped"))
		return
	}
	conn, buffered, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return
	}
	defer conn.Close()
	fmt.Fprint(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: vmctl-console\r\n\r\n", r.URL.Path)
	_, _ = io.Copy(conn, buffered)
}

func TestGuestConsoleWebSockets(t *testing.T) {
	t.Parallel()
	s := newSite(t, echoConsole)
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	options := &websocket.DialOptions{HTTPClient: s.client, HTTPHeader: s.token(api.Operate)}
	dial := func(line string) *websocket.Conn {
		socket, _, err := websocket.Dial(ctx, s.url+"/lines/"+line, options)
		must(t, err)
		t.Cleanup(func() { _ = socket.CloseNow() })
		return socket
	}
	var open *websocket.Conn
	for line, path := range map[string]string{"till/serial": "/v1/vms/till/console", "till/screen": "/v1/vms/till/screen"} {
		open = dial(line)
		must(t, open.Write(ctx, websocket.MessageBinary, []byte("\xffkeys")))
		want := path + "\xffkeys"
		got := make([]byte, len(want))
		if _, err := io.ReadFull(websocket.NetConn(ctx, open, websocket.MessageBinary), got); err != nil || string(got) != want {
			t.Errorf("%s: %q, %v", line, got, err)
		}
	}
	var closed websocket.CloseError
	if _, _, err := dial("off/serial").Read(ctx); !errors.As(err, &closed) || closed.Reason != "it is stopped" {
		t.Errorf("serial console of a stopped guest: %v", err)
	}
	options.HTTPHeader.Set("Origin", "https://127.0.0.1:1")
	if _, answer, err := websocket.Dial(ctx, s.url+"/lines/till/serial", options); err == nil || answer.StatusCode != http.StatusForbidden {
		t.Errorf("cross-origin WebSocket: got %v, want status 403", err)
	}
	must(t, s.RemoveAccount(api.Account{Name: "operate"}))
	for ctx.Err() == nil {
		if _, _, err := open.Read(ctx); err != nil {
			break
		}
	}
	if ctx.Err() != nil {
		t.Error("the console connection outlived its token")
	}
}
