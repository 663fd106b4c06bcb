package disk

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/klauspost/compress/zstd"

	"vmctl/store/durable"
)

// Send writes the image at path for another host's Receive. The compression drops the holes, and adds a checksum.
func (l *ImageDownloadCache) Send(path string, to io.Writer) error {
	list, err := l.List()
	if err != nil {
		return err
	}
	if !slices.ContainsFunc(list, func(e DownloadedImage) bool { return e.Path == path }) {
		return ErrImageNotFound
	}

	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()

	encoder, err := zstd.NewWriter(to, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1))
	if err != nil {
		return err
	}
	_, err = io.Copy(encoder, file)
	return errors.Join(err, encoder.Close())
}

// Receive stores a copy of another host's image, in place of an older one from the same source. open returns what
// Send writes. The copy keeps the image's date, so that it never passes for a newer version.
func (l *ImageDownloadCache) Receive(ctx context.Context, image DownloadedImage, open func() (io.ReadCloser, error)) (DownloadedImage, error) {
	source, err := url.Parse(image.URL)
	name := filepath.Base(image.Path)
	if err != nil || strings.ContainsAny(name[:1], "./") {
		return DownloadedImage{}, fmt.Errorf("%w: %q is not an image", ErrInvalidRequest, image.Path)
	}

	dir := l.imageDir(source)
	release, err := l.lockImage(ctx, dir)
	if err != nil {
		return DownloadedImage{}, err
	}
	defer release()
	if present, err := readEntry(dir); err == nil && !present.Fetched.Before(image.Fetched.Truncate(time.Millisecond)) {
		return present, nil // it has arrived meanwhile
	}

	content, err := open()
	if err != nil {
		return DownloadedImage{}, err
	}
	defer content.Close()

	image.Path = filepath.Join(dir, name)
	if err := receiveFile(ctx, content, image); err != nil {
		return DownloadedImage{}, err
	}
	return image, durable.FileSystem{}.WriteJSON(filepath.Join(dir, entryFileName), image)
}

// receiveFile uses the temporary names of an upload, so that RemoveInterruptedUploads finds them.
func receiveFile(ctx context.Context, content io.Reader, image DownloadedImage) error {
	dir := filepath.Dir(image.Path)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	part := filepath.Join(dir, uploadFileName)
	defer os.Remove(dir) // succeeds only if it is empty
	defer os.Remove(part)

	decoder, err := zstd.NewReader(content, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(64<<20))
	if err != nil {
		return err
	}
	defer decoder.Close()

	if err := writeSparseFile(ctx, decoder, part); err != nil {
		return err
	}
	if size := sizeOf(part); size != image.Bytes {
		return fmt.Errorf("%d bytes arrived instead of %d", size, image.Bytes)
	}
	return os.Rename(part, image.Path)
}
