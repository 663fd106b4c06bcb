package api

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/store/bubbletest"
	"vmctl/vm/logfile"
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
	bubbletest.Test(t, func(t *testing.T) {
		client := suspendedClient{httptest.NewRecorder(), make(chan struct{})}
		streamProgress(nil, client, new(http.Request), func(onProgress func(int)) (int, error) {
			for n := range 1000 {
				onProgress(n)
			}
			close(client.continued)
			return -1, nil
		})
		if got := client.Body.String(); !strings.HasSuffix(got, "\n998\n999\n-1\n") || strings.Count(got, "\n") > 500 {
			t.Errorf("the client read %q", got)
		}
	})
}

// fakePruner is a BackupMaintainer whose prune reports the given backups as removed.
type fakePruner struct {
	BackupMaintainer
	removed []Backup
}

func (f fakePruner) PrunePlace(context.Context, string, BackupPruneOptions, func(BackupProgress)) (BackupProgress, error) {
	return BackupProgress{SnapshotProgress: SnapshotProgress{Phase: SnapshotDone}, Pruned: &BackupPruneResult{Removed: f.removed}}, nil
}

// TestLargeResult checks that the client accepts a result line of any length. The result of a prune
// describes every removed backup.
func TestLargeResult(t *testing.T) {
	backup := Backup{VM: "web", Description: strings.Repeat("x", 400)}
	for _, n := range []int{150, 5000} { // more than 64 KiB, and more than 1 MiB
		backend := panickingBackend()
		backend.Maintainer = fakePruner{removed: slices.Repeat([]Backup{backup}, n)}
		client := BackupClient{NewRemoteClient("a", handlerTransport(backend.Handler().ServeHTTP))}
		last, err := client.Prune(t.Context(), "nas", BackupPruneOptions{}, func(BackupProgress) error { return nil })
		if err != nil || len(last.Pruned.Removed) != n {
			t.Errorf("pruning %d backups: %v", n, err)
		}
	}
}

func TestLogs(t *testing.T) {
	f := &fakeBackend{log: filepath.Join(t.TempDir(), "serial.log")}
	c := newTestClient(t, serve(t, f))
	if _, err := c.Logs(t.Context(), "web", false); asErrorOrZero(err).Code != NotFound {
		t.Errorf("without a log: %v", err)
	}
	file, err := os.OpenFile(f.log, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600) // QEMU opens the log the same way
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	add := func(text string) {
		if _, err := file.WriteString(text); err != nil {
			t.Fatal(err)
		}
	}
	add("one\n")
	whole, err := c.Logs(t.Context(), "web", false)
	if err != nil {
		t.Fatal(err)
	}
	defer whole.Close()
	if text, err := io.ReadAll(whole); err != nil || string(text) != "one\n" {
		t.Errorf("%q, %v", text, err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	followed, err := c.Logs(ctx, "web", true)
	if err != nil {
		t.Fatal(err)
	}
	defer followed.Close()
	expectRead(t, followed, "one\n")
	add("two\n")
	expectRead(t, followed, "two\n")
	// A follower continues after the log is rotated.
	if err := logfile.Rotate(f.log, 1); err != nil {
		t.Fatal(err)
	}
	add("three\n")
	expectRead(t, followed, "three\n")
	all, err := c.Logs(t.Context(), "web", false)
	if err != nil {
		t.Fatal(err)
	}
	defer all.Close()
	if text, err := io.ReadAll(all); err != nil || string(text) != "one\ntwo\nthree\n" {
		t.Errorf("%q, %v", text, err)
	}
	cancel()
	if _, err := io.ReadAll(followed); err == nil {
		t.Error("the log stream did not fail after cancellation")
	}
}

func expectRead(t *testing.T, from io.Reader, text string) {
	t.Helper()
	got := make([]byte, len(text))
	if _, err := io.ReadFull(from, got); err != nil || string(got) != text {
		t.Fatalf("%q, %v; want %q", got, err, text)
	}
}
