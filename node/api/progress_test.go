package api

import (
	"context"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"slices"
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

// fakePruner is a BackupManager whose prune reports the given backups as removed.
type fakePruner struct {
	BackupManager
	removed []Backup
}

func (f fakePruner) PrunePlace(context.Context, string, BackupPruneOptions, func(BackupProgress)) (BackupProgress, error) {
	return BackupProgress{SnapshotWork: SnapshotProgress{Phase: SnapshotDone}, Pruned: &BackupPruneResult{Removed: f.removed}}, nil
}

// TestLargeResult checks that the client accepts a result line of any length. The result of a prune
// describes every removed backup.
func TestLargeResult(t *testing.T) {
	backup := Backup{VM: "web", Description: strings.Repeat("x", 400)}
	for _, n := range []int{150, 5000} { // more than 64 KiB, and more than 1 MiB
		backend := &Backend{Backups: fakePruner{removed: slices.Repeat([]Backup{backup}, n)}, Log: slog.New(slog.DiscardHandler)}
		client := BackupClient{NewRemoteClient("a", handlerTransport(backend.Handler().ServeHTTP))}
		last, err := client.Prune(t.Context(), "nas", BackupPruneOptions{}, func(BackupProgress) error { return nil })
		if err != nil || len(last.Pruned.Removed) != n {
			t.Errorf("pruning %d backups: %v", n, err)
		}
	}
}
