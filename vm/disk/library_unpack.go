package disk

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/klauspost/compress/zstd"

	"vmctl/store/durable"
)

// decompressors lists the supported compression formats with their magic bytes and filename
// suffixes.
var decompressors = []struct {
	begin, end string
	open       func(context.Context, *os.File) (io.ReadCloser, error)
}{
	{"\x1f\x8b\x08", ".gz", func(_ context.Context, f *os.File) (io.ReadCloser, error) { return gzip.NewReader(f) }},
	{"\x28\xb5\x2f\xfd", ".zst", func(_ context.Context, f *os.File) (io.ReadCloser, error) {
		decoder, err := zstd.NewReader(f, zstd.WithDecoderMaxMemory(1<<30))
		if err != nil {
			return nil, err
		}
		return decoder.IOReadCloser(), nil
	}},
	{"\xfd7zXZ\x00", ".xz", openXZ},
}

// unpack turns a finished download into an image in the same directory, decompressing it if needed.
// The downloaded file is removed.
func unpack(ctx context.Context, file, dir, name string) (path string, err error) {
	in, err := os.Open(file)
	if err != nil {
		return "", err
	}
	defer in.Close()
	magic := make([]byte, 6)
	if _, err := io.ReadFull(in, magic); err != nil {
		return "", errors.Join(errors.New("it is not an image: it is shorter than 6 bytes"), os.Remove(file))
	}
	if _, err := in.Seek(0, io.SeekStart); err != nil {
		return "", err
	}
	for _, p := range decompressors {
		if !bytes.HasPrefix(magic, []byte(p.begin)) {
			continue
		}
		path = filepath.Join(dir, strings.TrimSuffix(name, p.end))
		content, err := p.open(ctx, in)
		if err == nil {
			err = errors.Join(writeSparseFile(ctx, content, path), content.Close())
		}
		if err != nil {
			return "", errors.Join(fmt.Errorf("unpack it: %w", err), os.Remove(file))
		}
		return path, os.Remove(file)
	}
	path = filepath.Join(dir, name)
	return path, os.Rename(file, path)
}

// writeSparseFile writes content to path atomically and durably, leaving holes for blocks of zeros.
func writeSparseFile(ctx context.Context, content io.Reader, path string) error {
	return durable.FileSystem{}.Replace(path, func(file *durable.File) error { return copySparsely(ctx, content, file.File) })
}

func copySparsely(ctx context.Context, content io.Reader, file *os.File) error {
	out, err := newReserveWriter(file)
	if err != nil {
		return err
	}
	block, zeroes := make([]byte, 64<<10), make([]byte, 64<<10)
	for size := int64(0); ; {
		n, err := readBlock(content, block)
		if n > 0 && bytes.Equal(block[:n], zeroes[:n]) {
			if _, err := file.Seek(int64(n), io.SeekCurrent); err != nil {
				return err
			}
		} else if n > 0 {
			if _, err := out.Write(block[:n]); err != nil {
				return err
			}
		}
		size += int64(n)
		if err == io.EOF { // any other error means truncated input
			return errors.Join(file.Truncate(size), file.Sync())
		}
		if err = errors.Join(err, ctx.Err()); err != nil {
			return err
		}
	}
}

// readBlock reads until block is full or the reader returns an error.
func readBlock(from io.Reader, block []byte) (n int, err error) {
	for n < len(block) && err == nil {
		var more int
		more, err = from.Read(block[n:])
		n += more
	}
	return n, err
}

// openXZ decompresses a file with the xz program.
func openXZ(ctx context.Context, file *os.File) (io.ReadCloser, error) {
	content, err := DecompressXZ(ctx, file, 1<<30)
	if errors.Is(err, exec.ErrNotFound) {
		err = fmt.Errorf("%w: install package xz-utils", err)
	}
	return content, err
}
