package disk

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

const maxUploadNameBytes = 200

// ErrImageBusy refuses an upload while another operation holds the image of that name.
var ErrImageBusy = errors.New("an image of that name is being uploaded or removed")

// Upload stores content as an image, in place of an earlier upload of that name. Like a download, the image is
// decompressed and may not refer to other files. size is -1 if it is unknown. A failed upload leaves nothing behind.
func (l *ImageDownloadCache) Upload(ctx context.Context, name string, size int64, content io.Reader) (e DownloadedImage, err error) {
	if name == "" || len(name) > maxUploadNameBytes || name[0] == '.' || strings.ContainsAny(name, `/\`) || !utf8.ValidString(name) || strings.ContainsFunc(name, unicode.IsControl) {
		return e, fmt.Errorf("%w: upload %.80q: use a file name of at most %d bytes that does not begin with a dot", ErrInvalidRequest, name, maxUploadNameBytes)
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
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return e, err
	}
	part := filepath.Join(dir, uploadFileName)
	defer os.Remove(dir) // succeeds only if it is empty
	defer os.Remove(part)
	defer os.Remove(part + ".new")
	if left, err := spaceAboveReserve(dir); err == nil && size > left {
		return e, fmt.Errorf("%w: upload %s: it has %d MiB, but only %d MiB are free beyond the reserve for guests", ErrFreeSpaceReserved, name, size>>20, max(left, 0)>>20)
	}
	if err = writeSparseFile(ctx, content, part); err == nil && (sizeOf(part) == 0 || sizeOf(part) < size) {
		err = fmt.Errorf("%w: the file is empty or incomplete", ErrInvalidRequest)
	}
	e = DownloadedImage{Name: name, URL: source.String(), Fetched: time.Now()}
	if err == nil {
		e.Path, err = unpack(ctx, part, dir, name)
	}
	if err == nil {
		err = writeJSON(filepath.Join(dir, entryFileName), e)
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
