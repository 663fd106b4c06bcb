package events

import (
	"encoding/pem"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/node/task"
	"vmctl/vm/wait/waittest"
)

func TestTargetWorksWithoutItsFiles(t *testing.T) {
	var isUp atomic.Bool
	var signed atomic.Int64
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		if !isUp.Load() || r.Header.Get("Vmctl-Signature") != sign([]byte("new"), r.Header.Get("Vmctl-Timestamp"), body) {
			w.WriteHeader(http.StatusForbidden)
			return
		}
		signed.Add(1)
	}))
	defer server.Close()

	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	own := NotifyConfig{{Webhook: server.URL, SecretFile: writeTempFile(t, "secret", "old\n", 0o600), CAFile: writeTempFile(t, "ca", string(ca), 0o600)}}
	shared := own.WithFileContents(nil)
	_ = os.Remove(own[0].SecretFile)
	_ = os.Remove(own[0].CAFile)

	n, err := NewNotifier(nil, nil, discardLog)
	if err != nil {
		t.Fatal(err)
	}
	defer task.Start(t.Context(), n.Run)()
	n.SetTargets(shared, NewAlarms(nil))
	n.Notify(Event{Kind: "peer-lost", Severity: Alarm})

	// The target with the next secret gets what the former one has missed.
	shared[0].Secret = "new"
	isUp.Store(true)
	n.SetTargets(shared, NewAlarms(nil))
	waittest.Poller{Timeout: 10 * time.Second, Interval: time.Millisecond}.Until(t, "the signed delivery", func() bool { return signed.Load() == 1 })

	if err := shared[0].CheckLocalServer(t.Context()); err != nil {
		t.Error(err)
	}
	server.Close()
	if shared[0].CheckLocalServer(t.Context()) == nil {
		t.Error("a local server that is missing passes the check")
	}
}
