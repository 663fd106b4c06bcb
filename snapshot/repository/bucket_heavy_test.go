//go:build long || !race

package repository

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"vmctl/store/sparse"
)

func TestBucketRoundTrip(t *testing.T) { t.Parallel(); testBucketRoundTrip(t, newS3Server(t)) }

func testBucketRoundTrip(t *testing.T, s *s3Server) {
	options := Options{Key: []byte("key")}
	if _, err := Open(t.Context(), s.bucket(t), options); !errors.Is(err, ErrUnreachable) {
		t.Errorf("no bucket: %v", err)
	}
	r := got(Init(t.Context(), s.bucket(t), options))(t)
	if _, err := Init(t.Context(), s.bucket(t), options); !errors.Is(err, ErrExists) {
		t.Errorf("second Init: got %v, want ErrExists", err)
	}
	disk := append(noise(1, 20<<20), make([]byte, 8<<20)...)
	first := storeSnapshot(t, r, nil, disk, nil)
	changed := bytes.Clone(disk)
	copy(changed[22<<20:], "changed")
	second := storeSnapshot(t, r, &first, changed, sparse.Ranges{sparse.Between(22<<20, 22<<20+7)})
	fresh := got(Open(t.Context(), s.bucket(t), options))(t)
	checkEqual(t, "the first", readDisk(t, fresh, first), disk)
	must(t, fresh.Remove(t.Context(), first.ID))
	got(fresh.Prune(t.Context()))(t)
	checkEqual(t, "the second, after a prune elsewhere", readDisk(t, r, second), changed)
	if found := got(r.Check(t.Context(), true))(t); found.Damaged > 0 || found.Snapshots != 1 {
		t.Errorf("Check found %+v", found)
	}
}

func TestBucketListPaginates(t *testing.T) {
	t.Parallel()
	testBucketListPaginates(t, newS3Server(t))
}

func testBucketListPaginates(t *testing.T, s *s3Server) {
	b := s.bucket(t)
	must(t, b.InitLayout(t.Context(), nil))
	const count, atOnce = 1003, 8
	var puts sync.WaitGroup
	for first := range atOnce {
		puts.Go(func() {
			for i := first; i < count; i += atOnce {
				if err := b.Put(t.Context(), fmt.Sprintf("packs/%04d", i), []byte{1, 2}); err != nil {
					t.Error(err)
				}
			}
		})
	}
	puts.Wait()
	must(t, b.Put(t.Context(), "other/1", nil))
	found := map[string]int64{}
	must(t, b.List(t.Context(), "packs/", func(name string, size int64) error {
		found[name] = size
		return nil
	}))
	if len(found) != count || found["packs/1002"] != 2 {
		t.Errorf("listed %d objects", len(found))
	}
	stop := errors.New("enough")
	if err := b.List(t.Context(), "packs/", func(string, int64) error { return stop }); !errors.Is(err, stop) {
		t.Errorf("aborted List: got %v, want the callback's error", err)
	}
	for _, test := range []struct {
		offset, length int64
		want           string
	}{{0, 1, "\x01"}, {1, 5, "\x02"}, {2, 1, ""}, {0, 0, ""}} {
		if data := got(b.Get(t.Context(), "packs/0001", test.offset, test.length))(t); string(data) != test.want {
			t.Errorf("%d bytes at %d are %q", test.length, test.offset, data)
		}
	}
	if _, err := b.Get(t.Context(), "packs/none", 0, 1); !errors.Is(err, ErrNotFound) {
		t.Errorf("missing object: got %v, want ErrNotFound", err)
	}
	must(t, b.Remove(t.Context(), "packs/none"))
}

// TestReadaheadSavesRequests checks that sequential reads fetch several frames per request, and
// that random reads need one request each.
func TestReadaheadSavesRequests(t *testing.T) {
	t.Parallel()
	s := newS3Server(t)
	r := got(Init(t.Context(), s.bucket(t), Options{}))(t)
	disk := noise(1, 30<<20)
	one := storeSnapshot(t, r, nil, disk, nil)
	r = got(Open(t.Context(), s.bucket(t), Options{}))(t)
	stream := got(r.OpenStream(t.Context(), one.ID, "disk"))(t)
	got(stream.ReadAt(make([]byte, 1), 0))(t)
	before := s.requests.Load()
	checkEqual(t, "the disk", got(io.ReadAll(io.NewSectionReader(stream, 0, stream.Size())))(t), disk)
	if asked := s.requests.Load() - before; asked > 12 {
		t.Errorf("%d requests for 30 frames in order", asked)
	}
	r.frames = frameCache{}
	before = s.requests.Load()
	for _, at := range []int64{25 << 20, 3 << 20, 17 << 20, 9 << 20} {
		got(stream.ReadAt(make([]byte, 1), at))(t)
	}
	if asked := s.requests.Load() - before; asked > 4 {
		t.Errorf("%d requests for 4 blocks", asked)
	}
}

// TestBucketOutage checks several kinds of server failure during a snapshot.
func TestBucketOutage(t *testing.T) { t.Parallel(); testBucketOutage(t, newS3Server(t)) }

func testBucketOutage(t *testing.T, s *s3Server) {
	r := got(Init(t.Context(), s.bucket(t), Options{}))(t)
	disk := noise(1, 20<<20)
	first := storeSnapshot(t, r, nil, disk, nil)
	var turn atomic.Int64
	s.setIntercept(func(w http.ResponseWriter, _ *http.Request) bool { // every second request fails
		if turn.Add(1)%2 == 0 {
			return false
		}
		w.WriteHeader(http.StatusServiceUnavailable)
		return true
	})
	second := storeSnapshot(t, r, &first, noise(2, 20<<20), nil)
	w := got(r.BeginSnapshot(t.Context(), &second))(t)
	must(t, w.AddStream(t.Context(), "disk", 10<<20, BytesSource(noise(3, 10<<20)), nil))
	s.setIntercept(func(w http.ResponseWriter, _ *http.Request) bool { // every connection is dropped
		conn, _, err := w.(http.Hijacker).Hijack()
		if err == nil {
			conn.Close()
		}
		return true
	})
	if _, err := w.Commit(t.Context(), SnapshotDescription{}); !errors.Is(err, ErrUnreachable) {
		t.Errorf("commit to an unreachable server: %v", err)
	}
	if err := w.Abort(); !errors.Is(err, ErrUnreachable) {
		t.Errorf("abort: %v", err)
	}
	s.setIntercept(func(w http.ResponseWriter, r *http.Request) bool { // response bodies are truncated
		if r.Method == http.MethodGet && strings.Contains(r.URL.Path, "/packs/") {
			w.Header().Set("Content-Length", "1000000")
			_, _ = w.Write([]byte("short"))
			return true
		}
		return false
	})
	fresh := got(Open(t.Context(), s.bucket(t), Options{}))(t)
	stream := got(fresh.OpenStream(t.Context(), first.ID, "disk"))(t)
	if _, err := stream.ReadAt(make([]byte, 10), 0); !errors.Is(err, ErrUnreachable) {
		t.Errorf("truncated response: got %v, want ErrUnreachable", err)
	}
	s.intercept.Store(nil)
	checkEqual(t, "the first", readDisk(t, fresh, first), disk)
	checkEqual(t, "the second", readDisk(t, fresh, second), noise(2, 20<<20))
	if all := got(fresh.Snapshots(t.Context()))(t); len(all) != 2 {
		t.Errorf("there are %d snapshots", len(all))
	}
}
