package disk

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/klauspost/compress/zstd"
	"golang.org/x/sys/unix"

	"vmctl/store/bubbletest"
	"vmctl/store/needtest"
)

// imageServer serves images over HTTPS on loopback.
type imageServer struct {
	*httptest.Server
	mu         sync.Mutex
	files      map[string][]byte
	abortAfter int // abort each response after this many bytes; 0 means never
	requests   []string
}

func newImageServer(t *testing.T) *imageServer {
	s := &imageServer{files: map[string][]byte{}}
	s.Server = httptest.NewTLSServer(s)
	t.Cleanup(s.Close)
	return s
}

// cache returns a cache that trusts the server.
func (s *imageServer) cache(dir string) *ImageDownloadCache {
	return &ImageDownloadCache{Dir: dir, Client: s.Client()}
}

func (s *imageServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	content, ok := s.files[strings.TrimPrefix(r.URL.Path, "/d/")]
	breaks := s.abortAfter
	s.requests = append(s.requests, strings.TrimSpace(r.Method+" "+filepath.Base(r.URL.Path)+" "+r.Header.Get("Range")))
	s.mu.Unlock()
	if !ok {
		http.NotFound(w, r)
		return
	}
	w.Header().Set("ETag", fmt.Sprintf(`"%x"`, sha256.Sum256(content)))
	if breaks > 0 && r.Method == http.MethodGet {
		w = &abortingWriter{w, breaks}
	}
	http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(content))
}

// put adds a file to the server and returns its URL. If sums is set, it also publishes the
// checksum.
func (s *imageServer) put(name string, content []byte, sums bool) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.files[name] = content
	if sums {
		s.files["SHA256SUMS"] = fmt.Appendf(nil, "%x  other\n%x *%s\n", sha256.Sum256(nil), sha256.Sum256(content), name)
	}
	return s.URL + "/d/" + name
}

// gets returns the GET requests for a file since the last call.
func (s *imageServer) gets(name string) (list []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, line := range s.requests {
		if strings.HasPrefix(line, "GET "+name) {
			list = append(list, line)
		}
	}
	s.requests = nil
	return list
}

type abortingWriter struct {
	http.ResponseWriter
	left int
}

func (b *abortingWriter) Write(data []byte) (int, error) {
	if len(data) <= b.left {
		b.left -= len(data)
		return b.ResponseWriter.Write(data)
	}
	_, _ = b.ResponseWriter.Write(data[:b.left])
	_ = http.NewResponseController(b.ResponseWriter).Flush()
	panic(http.ErrAbortHandler)
}

func randomBytes(size int) []byte {
	data := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(data)
	return data
}

func (l *ImageDownloadCache) mustFetch(t *testing.T, url, checksum string, want []byte) DownloadedImage {
	t.Helper()
	e, err := l.Fetch(t.Context(), url, checksum, func(FetchProgress) {})
	if err != nil {
		t.Fatal(err)
	}
	if got, err := os.ReadFile(e.Path); err != nil || !bytes.Equal(got, want) {
		t.Errorf("%s has %d bytes, not the %d of the image, %v", e.Path, len(got), len(want), err)
	}
	return e
}

// TestFetchResumesAfterDisconnects checks that no byte is downloaded twice over a connection that
// keeps breaking, and that a second fetch uses the cache.
func TestFetchResumesAfterDisconnects(t *testing.T) {
	s, image := newImageServer(t), randomBytes(3<<20)
	l := s.cache(t.TempDir())
	url := s.put("a.raw", image, true)
	s.abortAfter = 1<<20 + 1
	e := l.mustFetch(t, url, "", image)
	gets := s.gets("a.raw")
	if len(gets) != 3 || gets[0] != "GET a.raw" || gets[1] == gets[2] || !strings.HasPrefix(gets[2], "GET a.raw bytes=") {
		t.Errorf("unexpected requests: %q", gets)
	}
	if want := fmt.Sprintf("sha256:%x", sha256.Sum256(image)); e.Checksum != want || e.Name != "a.raw" {
		t.Errorf("%+v", e)
	}
	l.mustFetch(t, url, "", image)
	l.mustFetch(t, url, e.Checksum, image)
	if gets := s.gets("a.raw"); len(gets) != 0 {
		t.Errorf("a cached image was requested again: %q", gets)
	}
	s.Close()
	l.mustFetch(t, url, "", image) // the server is down, so the cached copy is used
	if list, err := l.List(); err != nil || len(list) != 1 || list[0].URL != url || list[0].Bytes != int64(len(image)) {
		t.Errorf("the library lists %+v, %v", list, err)
	}
	if err := errors.Join(l.Remove(t.Context(), "a.raw")); err != nil || !errors.Is(l.Remove(t.Context(), "a.raw"), ErrImageNotFound) {
		t.Errorf("removed: %v", err)
	}
}

// TestFetchResumesAfterCancel checks that the next fetch resumes a canceled download, unless the
// file has changed.
func TestFetchResumesAfterCancel(t *testing.T) {
	for _, changes := range []bool{false, true} {
		s, dir, image := newImageServer(t), t.TempDir(), randomBytes(3<<20)
		url := s.put("a.raw", image, true)
		s.abortAfter = 1 << 20
		ctx, cancel := context.WithCancel(t.Context())
		if _, err := s.cache(dir).Fetch(ctx, url, "", func(FetchProgress) { cancel() }); !errors.Is(err, context.Canceled) {
			t.Fatalf("interrupted: %v", err)
		}
		s.gets("")
		s.abortAfter = 0
		if changes {
			image = randomBytes(2 << 20)[1:]
			s.put("a.raw", image, true)
		}
		s.cache(dir).mustFetch(t, url, "", image)
		if gets := s.gets("a.raw"); len(gets) != 1 || !strings.Contains(gets[0], "bytes=") {
			t.Errorf("changed %t: unexpected requests: %q", changes, gets)
		}
	}
}

func TestFetchValidatesChecksumAndURL(t *testing.T) {
	s, image := newImageServer(t), randomBytes(1<<20)
	l := s.cache(t.TempDir())
	url := s.put("a.raw", image, true)
	s.files["a.raw"] = append(randomBytes(1<<20-1), 0)
	wrong := s.files["a.raw"]
	if _, err := l.Fetch(t.Context(), url, "", func(FetchProgress) {}); err == nil || !strings.Contains(err.Error(), "checksum mismatch") {
		t.Errorf("got %v, want a checksum mismatch", err)
	}
	if list, _ := l.List(); len(list) != 0 {
		t.Errorf("the library lists %+v, want nothing", list)
	}
	l.mustFetch(t, url, fmt.Sprintf("%x", sha256.Sum256(wrong)), wrong) // an explicit checksum overrides the published one
	s.put("b.raw", image, false)
	if e := l.mustFetch(t, s.URL+"/d/b.raw", "", image); e.Checksum != "" {
		t.Errorf("no checksum is published, but the image was checked against %s", e.Checksum)
	}
	for from, want := range map[string]string{
		s.URL + "/d/none": "404", s.URL + "/": "give the https address", "file:///etc/passwd": "give the https address",
		s.URL + "/d/..": "give the https address", "ftp://127.0.0.1/x": "give the https address",
	} {
		if _, err := l.Fetch(t.Context(), from, "", func(FetchProgress) {}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", from, err)
		}
	}
	if _, err := l.Fetch(t.Context(), url, "md5:00", func(FetchProgress) {}); err == nil || !strings.Contains(err.Error(), "write sha256:") {
		t.Errorf("unsupported checksum type: %v", err)
	}
}

func TestFetchDecompresses(t *testing.T) {
	needtest.Programs(t, "xz")
	s := newImageServer(t)
	l := s.cache(t.TempDir())
	image := append(append(randomBytes(100_000), make([]byte, 4<<20)...), randomBytes(70_000)...)
	image = append(image, make([]byte, 1000)...)
	var gz, zst bytes.Buffer
	packer := gzip.NewWriter(&gz)
	_, err := packer.Write(image)
	other, failed := zstd.NewWriter(&zst)
	if err = errors.Join(err, packer.Close(), failed); err != nil {
		t.Fatal(err)
	}
	if _, err := other.Write(image); errors.Join(err, other.Close()) != nil {
		t.Fatal(err)
	}
	compressed := map[string][]byte{"a.raw.gz": gz.Bytes(), "a.raw.zst": zst.Bytes()}
	cmd := exec.Command("xz", "-0", "--stdout")
	cmd.Stdin = bytes.NewReader(image)
	if compressed["a.raw.xz"], err = cmd.Output(); err != nil {
		t.Fatal(err)
	}
	for name, content := range compressed {
		if e := l.mustFetch(t, s.put(name, content, true), "", image); filepath.Base(e.Path) != "a.raw" {
			t.Errorf("%s is in %s", name, e.Path)
		}
		broken := "broken." + name
		truncated := s.put(broken, content[:len(content)-20], false)
		if _, err := l.Fetch(t.Context(), truncated, "", func(FetchProgress) {}); err == nil || !strings.Contains(err.Error(), "unpack it") {
			t.Errorf("%s, truncated: %v", name, err)
		}
	}
}

func TestFindChecksum(t *testing.T) {
	sum := strings.Repeat("ab", 32)
	for list, want := range map[string]string{
		sum + "  a.raw\n":                     "sha256:" + sum,
		sum + " *./a.raw\n":                   "sha256:" + sum,
		"# x\nSHA256 (a.raw) = " + sum + "\n": "sha256:" + sum,
		sum + "\n":                            "sha256:" + sum,
		sum + "  b.raw\n":                     "",
		"<html>a.raw</html>":                  "",
		strings.Repeat("ab", 64) + "  a.raw":  "sha512:" + strings.Repeat("ab", 64),
		"abcd  a.raw\n":                       "",
	} {
		if got := findChecksum(list, "a.raw").String(); got != want {
			t.Errorf("%q: %q", list, got)
		}
	}
}

// TestUnpackStopsAtReserve checks that a small download that decompresses to more than fits fails
// and leaves no files.
func TestUnpackStopsAtReserve(t *testing.T) {
	needtest.Root(t)
	needtest.Programs(t, "xz")
	small := t.TempDir()
	if err := unix.Mount("none", small, "tmpfs", 0, "size=2m"); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = unix.Unmount(small, unix.MNT_DETACH) }()
	for _, program := range []string{"gzip", "xz"} {
		command := exec.CommandContext(t.Context(), program, "-1")
		command.Stdin = bytes.NewReader(bytes.Repeat([]byte{1}, 4<<20))
		compressed, err := command.Output()
		file := filepath.Join(small, downloadFileName)
		if err = errors.Join(err, os.WriteFile(file, compressed, 0o600)); err != nil {
			t.Fatal(err)
		}
		_, err = unpack(t.Context(), file, small, "image")
		if left, _ := os.ReadDir(small); !errors.Is(err, ErrFreeSpaceReserved) || len(left) > 0 {
			t.Errorf("%s: got %v, and the files %v", program, err, left)
		}
	}
}

// TestWriteSparseFileKeepsTrailingZeros checks that a file that ends in zeros, as every tar archive
// does, keeps its length.
func TestWriteSparseFileKeepsTrailingZeros(t *testing.T) {
	path, content := filepath.Join(t.TempDir(), "image"), append([]byte{1}, make([]byte, 100<<10)...)
	if err := writeSparseFile(t.Context(), iotest.DataErrReader(bytes.NewReader(content)), path); err != nil {
		t.Fatal(err)
	}
	if got, err := os.ReadFile(path); !bytes.Equal(got, content) {
		t.Errorf("%d bytes, %v", len(got), err)
	}
}

func TestSecondUploadIsRefused(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		cache := &ImageDownloadCache{Dir: t.TempDir()}
		stalled, client := io.Pipe()
		defer client.CloseWithError(io.ErrClosedPipe)
		go func() { _, _ = cache.Upload(t.Context(), ImageUpload{Name: "a.iso", Size: -1}, stalled) }()
		synctest.Wait()
		if _, err := cache.Upload(t.Context(), ImageUpload{Name: "a.iso", Size: -1}, strings.NewReader("x")); !errors.Is(err, ErrImageBusy) {
			t.Errorf("got %v", err)
		}
	})
}

func TestUploadIfAbsentReplacesNothing(t *testing.T) {
	cache := &ImageDownloadCache{Dir: t.TempDir()}
	upload := ImageUpload{Name: "a,b.raw", Size: -1, IfAbsent: true}
	first := bytes.Repeat([]byte("x"), 512)
	image, err := cache.Upload(t.Context(), upload, bytes.NewReader(first))
	if err != nil {
		t.Fatal(err)
	}

	_, err = cache.Upload(t.Context(), upload, strings.NewReader(strings.Repeat("y", 512)))
	content, _ := os.ReadFile(image.Path)
	if !errors.Is(err, ErrImageExists) || !bytes.Equal(content, first) {
		t.Errorf("the second upload leaves %.4q: %v", content, err)
	}
}
