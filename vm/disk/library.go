package disk

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"
	"unicode/utf8"

	"vmctl/store/durable"
)

// ImageDownloadCache is a directory of downloaded images. It is safe for concurrent use within one
// process.
type ImageDownloadCache struct {
	Dir    string
	Client *http.Client // nil means http.DefaultClient

	mu   sync.Mutex
	busy map[string]chan struct{} // per-image locks; closed on release
}

// DownloadedImage describes a downloaded image.
type DownloadedImage struct {
	Name     string    `json:"name"` // filename on the server
	URL      string    `json:"url"`
	Path     string    `json:"path"`
	Checksum string    `json:"checksum,omitempty"` // of the remote file, if it was verified
	Fetched  time.Time `json:"fetched"`
	Version  string    `json:"version,omitempty"` // ETag or Last-Modified
	Bytes    int64     `json:"bytes"`             // size of the local file
}

// ErrImageNotFound means that the download cache has no such image. ErrInvalidRequest means that
// the URL or checksum of a download is invalid.
var (
	ErrImageNotFound  = errors.New("there is no such image")
	ErrInvalidRequest = errors.New("invalid request")
)

// ErrUnverifiedDownload means that nothing would show who has sent an image, or that it has arrived whole.
var ErrUnverifiedDownload = errors.New("give its checksum with --checksum, or end its URL with #sha256:HEX")

const (
	entryFileName         = ".entry.json" // image names never start with a dot
	downloadFileName      = ".part"       // the download in progress
	downloadStateFileName = ".part.json"
)

// parseImageURL parses an HTTP or HTTPS URL that names a file.
func parseImageURL(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	if err != nil {
		return nil, fmt.Errorf("%w: fetch an image: %w", ErrInvalidRequest, err)
	}
	if u.Scheme != "https" && u.Scheme != "http" || u.Host == "" || strings.HasSuffix(u.Path, "/") || strings.HasPrefix(path.Base(u.Path), ".") {
		return nil, fmt.Errorf("%w: fetch %s: give the https address of a file", ErrInvalidRequest, u.Redacted())
	}
	return u, nil
}

// imageDir returns the directory that holds the download of u.
func (l *ImageDownloadCache) imageDir(u *url.URL) string {
	sum := sha256.Sum256([]byte(u.String()))
	return filepath.Join(l.Dir, hex.EncodeToString(sum[:8]))
}

// lockImage waits for exclusive access to the image in dir.
func (l *ImageDownloadCache) lockImage(ctx context.Context, dir string) (release func(), err error) {
	for {
		l.mu.Lock()
		other, taken := l.busy[dir]
		if !taken {
			released := make(chan struct{})
			if l.busy == nil {
				l.busy = map[string]chan struct{}{}
			}
			l.busy[dir] = released
			l.mu.Unlock()
			return func() {
				l.mu.Lock()
				defer l.mu.Unlock()
				delete(l.busy, dir)
				close(released)
			}, nil
		}
		l.mu.Unlock()
		select {
		case <-other:
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

func readEntry(dir string) (e DownloadedImage, err error) {
	data, err := os.ReadFile(filepath.Join(dir, entryFileName))
	if err == nil {
		err = json.Unmarshal(data, &e)
	}
	if err != nil {
		return DownloadedImage{}, err
	}
	info, err := os.Stat(e.Path)
	if err != nil {
		return DownloadedImage{}, err
	}
	e.Bytes = info.Size()
	return e, nil
}

// List returns the downloaded images, sorted by name.
func (l *ImageDownloadCache) List() (list []DownloadedImage, err error) {
	dirs, err := os.ReadDir(l.Dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for _, d := range dirs {
		if e, readErr := readEntry(filepath.Join(l.Dir, d.Name())); readErr == nil {
			list = append(list, e)
		}
	}
	slices.SortFunc(list, func(a, b DownloadedImage) int { return strings.Compare(a.Name+a.URL, b.Name+b.URL) })
	return list, err
}

// Remove deletes the images with the given name or URL. Given a URL, it also deletes an incomplete
// download.
func (l *ImageDownloadCache) Remove(ctx context.Context, name string) error {
	list, err := l.List()
	if err != nil {
		return err
	}
	var dirs []string
	for _, e := range list {
		if e.Name == name || e.URL == name {
			dirs = append(dirs, filepath.Dir(e.Path))
		}
	}
	if u, err := parseImageURL(name); err == nil && len(dirs) == 0 {
		if _, err := os.Stat(l.imageDir(u)); err == nil {
			dirs = append(dirs, l.imageDir(u))
		}
	}
	if len(dirs) == 0 {
		return ErrImageNotFound
	}
	for _, dir := range dirs {
		release, err := l.lockImage(ctx, dir)
		if err != nil {
			return err
		}
		err = os.RemoveAll(dir)
		release()
		if err != nil {
			return fmt.Errorf("remove an image: %w", err)
		}
	}
	return nil
}

// libraryReserve is the free space that downloads leave to guests, capped at 5% of the file system.
const libraryReserve = 5 << 30

// spaceAboveReserve returns how many bytes downloads may still write to dir without using the free
// space that is reserved for guests.
func spaceAboveReserve(dir string) (int64, error) {
	free, total, err := FileSystemSpace(dir)
	return free - min(libraryReserve, total/20), err
}

// reserveWriter is a file whose writes fail rather than use up the free space that is reserved for
// guests.
type reserveWriter struct {
	*os.File
	available int64 // bytes available before the first write
}

func newReserveWriter(file *os.File) (*reserveWriter, error) {
	left, err := spaceAboveReserve(filepath.Dir(file.Name()))
	return &reserveWriter{file, left}, err
}

// Write measures the free space every time, because guests and other downloads write too.
func (b *reserveWriter) Write(data []byte) (int, error) {
	left, err := spaceAboveReserve(filepath.Dir(b.Name()))
	if err != nil {
		return 0, err
	}
	if left < int64(len(data)) {
		return 0, fmt.Errorf("%w: %s is too full for it: the remaining space is reserved for guests",
			ErrFreeSpaceReserved, filepath.Dir(filepath.Dir(b.Name())))
	}
	return b.File.Write(data)
}

// IsDownloadedImage reports whether a file was downloaded by an ImageDownloadCache, whichever path
// or symlink names it. It looks for the cache's metadata files next to the file, so it still works
// after the cache directory has been moved.
func IsDownloadedImage(path string) bool {
	real, err := filepath.EvalSymlinks(path)
	if err != nil {
		return false
	}
	// A download writes its entry file before it removes its state file. Checking the state file
	// first therefore cannot miss both files.
	for _, record := range []string{downloadStateFileName, entryFileName} {
		if _, err := os.Lstat(filepath.Join(filepath.Dir(real), record)); err == nil {
			return true
		}
	}
	return false
}

const maxUploadNameBytes = 200

// ErrImageBusy refuses an upload while another operation holds the image of that name.
var ErrImageBusy = errors.New("an image of that name is being uploaded or removed")

// ErrImageExists refuses an upload that may not replace an earlier one.
var ErrImageExists = errors.New("an image of that name already exists")

// ImageUpload describes the file in an upload.
type ImageUpload struct {
	Name     string
	Size     int64 // -1 if it is unknown
	IfAbsent bool  // refuse to replace an upload of that name
}

// Upload stores content as an image, in place of an earlier upload of that name. Like a download, the image is
// decompressed and may not refer to other files. A failed upload leaves nothing behind.
func (l *ImageDownloadCache) Upload(ctx context.Context, upload ImageUpload, content io.Reader) (e DownloadedImage, err error) {
	name, size := upload.Name, upload.Size
	if name == "" || len(name) > maxUploadNameBytes || name[0] == '.' || strings.ContainsAny(name, `/\`) ||
		!utf8.ValidString(name) || strings.ContainsFunc(name, unicode.IsControl) {
		return e, fmt.Errorf("%w: upload %.80q: use a file name of at most %d bytes that does not begin with a dot",
			ErrInvalidRequest, name, maxUploadNameBytes)
	}
	name = strings.ReplaceAll(name, ",", "_") // a comma would separate the options of --disk
	source := &url.URL{Scheme: "upload", Opaque: url.PathEscape(name)}
	dir := l.imageDir(source)
	noWait, cancel := context.WithCancelCause(ctx)
	cancel(ErrImageBusy)
	release, err := l.lockImage(noWait, dir)
	if err != nil {
		return e, fmt.Errorf("upload %s: %w", name, err)
	}
	defer release()
	if _, err := readEntry(dir); err == nil && upload.IfAbsent {
		return e, fmt.Errorf("upload %s: %w", name, ErrImageExists)
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return e, err
	}
	part := filepath.Join(dir, uploadFileName)
	defer os.Remove(dir) // succeeds only if it is empty
	defer os.Remove(part)
	if left, err := spaceAboveReserve(dir); err == nil && size > left {
		return e, fmt.Errorf("%w: upload %s: it has %d MiB, but only %d MiB are free beyond the reserve for guests",
			ErrFreeSpaceReserved, name, size>>20, max(left, 0)>>20)
	}
	if err = writeSparseFile(ctx, content, part); err == nil && (sizeOf(part) == 0 || sizeOf(part) < size) {
		err = fmt.Errorf("%w: the file is empty or incomplete", ErrInvalidRequest)
	}
	e = DownloadedImage{Name: name, URL: source.String(), Fetched: time.Now()}
	if err == nil {
		e.Path, err = unpack(ctx, part, dir, name)
	}
	if err == nil {
		err = durable.FileSystem{}.WriteJSON(filepath.Join(dir, entryFileName), e)
	}
	if err != nil {
		return e, fmt.Errorf("upload %s: %w", name, err)
	}
	return readEntry(dir)
}

const uploadFileName = ".upload"

// RemoveInterruptedUploads deletes the partial files of a killed agent. No upload may be in progress.
func (l *ImageDownloadCache) RemoveInterruptedUploads() error {
	parts, err := filepath.Glob(filepath.Join(l.Dir, "*", uploadFileName+"*"))
	for _, part := range parts {
		err = errors.Join(err, os.Remove(part))
	}
	return err
}
