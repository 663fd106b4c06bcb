package repository

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/store/seedtest"
)

var remoteRandom = seedtest.NewRand()

// testTransport sends all requests to a test server, and can simulate a network failure.
type testTransport struct {
	server *httptest.Server
	cut    atomic.Bool
	sent   atomic.Int64
}

func (v *testTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if v.cut.Load() {
		return nil, io.ErrUnexpectedEOF
	}
	r = r.Clone(r.Context())
	r.URL.Host = v.server.Listener.Addr().String()
	v.sent.Add(r.ContentLength)
	return http.DefaultTransport.RoundTrip(r)
}

// TestRemoteBackend writes to a repository both locally and over HTTP. Both sides must read
// everything, existing blocks must not be sent again, and a network failure must be reported as
// ErrUnreachable.
func TestRemoteBackend(t *testing.T) {
	ctx := t.Context()
	here := &DirectoryBackend{Path: t.TempDir()}
	local, err := Init(ctx, here, Options{})
	if err != nil {
		t.Fatal(err)
	}
	server := httptest.NewServer(NewBackendHandler(here))
	defer server.Close()
	transport := &testTransport{server: server}
	remote, err := Open(ctx, NewRemoteBackend("b", transport), Options{})
	if err != nil {
		t.Fatal(err)
	}
	content := make([]byte, 5<<20+17)
	for i := range content {
		content[i] = byte(remoteRandom.IntN(256))
	}
	store := func(in *Repository) Snapshot {
		t.Helper()
		w, err := in.BeginSnapshot(ctx, nil)
		if err == nil {
			err = w.AddStream(ctx, "disk", int64(len(content)), BytesSource(content), nil)
		}
		var made Snapshot
		if err == nil {
			made, err = w.Commit(ctx, SnapshotDescription{Guest: "g", Time: time.Now()})
		}
		if err != nil {
			t.Fatal(err)
		}
		return made
	}
	first := store(local)
	before := transport.sent.Load()
	second := store(remote)
	if sent := transport.sent.Load() - before; sent > int64(len(content))/10 {
		t.Errorf("%d bytes were sent although the remote already has the data", sent)
	}
	content[0]++
	third := store(remote)
	for _, in := range []*Repository{local, remote} {
		all, err := in.Snapshots(ctx)
		if err != nil || len(all) != 3 {
			t.Fatalf("there are %d snapshots: %v", len(all), err)
		}
		if err := in.Remove(ctx, second.ID); err != nil && !errors.Is(err, ErrNotFound) {
			t.Fatal(err)
		}
		store(in)
		for _, id := range []string{first.ID, third.ID} {
			stream, err := in.OpenStream(ctx, id, "disk")
			if err != nil {
				t.Fatal(err)
			}
			got, err := io.ReadAll(io.NewSectionReader(stream, 0, stream.Size()))
			if err != nil || !bytes.Equal(got[1:], content[1:]) || (got[0] == content[0]) != (id == third.ID) {
				t.Errorf("the content of %s differs: %v", id, err)
			}
		}
	}
	if _, err := remote.Get(ctx, "0123456789abcdef0123456789abcdef"); !errors.Is(err, ErrNotFound) {
		t.Errorf("missing snapshot: got %v, want ErrNotFound", err)
	}
	transport.cut.Store(true)
	timeoutCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	if _, err := remote.Snapshots(timeoutCtx); !errors.Is(err, ErrUnreachable) {
		t.Errorf("unresponsive host: got %v, want ErrUnreachable", err)
	}
	if err := here.Put(ctx, "../x", nil); err == nil {
		t.Error("a name escaped the backend's directory")
	}
}

// hangupTransport simulates a host that closes the connection without a response.
type hangupTransport struct{}

func (hangupTransport) RoundTrip(*http.Request) (*http.Response, error) { return nil, io.EOF }

// TestHangupIsNotEOF checks that a closed connection is not reported as io.EOF, which a stream
// reader would take for the end of the data and fill with zeroes.
func TestHangupIsNotEOF(t *testing.T) {
	_, err := NewRemoteBackend("b", hangupTransport{}).Get(t.Context(), "packs/0/0", 0, 1)
	if !errors.Is(err, ErrUnreachable) || errors.Is(err, io.EOF) {
		t.Errorf("got %v, want ErrUnreachable and not EOF", err)
	}
}
