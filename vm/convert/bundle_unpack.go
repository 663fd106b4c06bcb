package convert

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"compress/bzip2"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strconv"

	"github.com/klauspost/compress/zstd"

	"vmctl/vm/disk"
)

// compressionMagics identifies compression formats by their first bytes.
var compressionMagics = []struct{ begin, name string }{
	{"\x1f\x8b", "gzip"}, {"\xfd7zXZ\x00", "xz"}, {"\x28\xb5\x2f\xfd", "zstd"}, {"BZh", "bzip2"}, {"\x89LZO\x00", "lzop"},
}

func detectCompression(start []byte) string {
	for _, p := range compressionMagics {
		if bytes.HasPrefix(start, []byte(p.begin)) {
			return p.name
		}
	}
	return ""
}

type readCloser struct {
	io.Reader
	close func() error
}

func (c readCloser) Close() error { return c.close() }

// newDecompressor returns a reader that decompresses r. Closing the returned reader does not close
// r.
func newDecompressor(ctx context.Context, r io.Reader, compression string) (io.ReadCloser, error) {
	switch compression {
	case "gzip":
		plain, err := gzip.NewReader(r)
		if err != nil {
			return nil, damagedError(err)
		}
		return plain, nil
	case "bzip2":
		return io.NopCloser(bzip2.NewReader(r)), nil
	case "zstd":
		plain, err := zstd.NewReader(r, zstd.WithDecoderMaxMemory(256<<20), zstd.WithDecoderConcurrency(1))
		if err != nil {
			return nil, damagedError(err)
		}
		return plain.IOReadCloser(), nil
	case "xz":
		return unxz(ctx, r)
	}
	return nil, fmt.Errorf("%w: it is compressed with %s: unpack it first", ErrInvalidImportSource, compression)
}

// unxz decompresses r with the xz program, under a memory limit.
func unxz(ctx context.Context, r io.Reader) (io.ReadCloser, error) {
	plain, err := disk.DecompressXZ(ctx, r, 512<<20)
	if errors.Is(err, exec.ErrNotFound) {
		err = fmt.Errorf("%w: it is compressed with xz, which is not installed: install xz-utils, or unpack it first", ErrInvalidImportSource)
	}
	return plain, err
}

// OpenDecompressed opens a file for reading, and decompresses it if it is compressed.
func OpenDecompressed(ctx context.Context, filename string) (io.ReadCloser, error) {
	file, err := os.Open(filename)
	if err != nil {
		return nil, err
	}
	start := make([]byte, 8)
	n, err := file.ReadAt(start, 0)
	compression := detectCompression(start[:n])
	if err != nil && !errors.Is(err, io.EOF) || compression == "" {
		return file, nil
	}
	plain, err := newDecompressor(ctx, file, compression)
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return readCloser{plain, func() error { return errors.Join(plain.Close(), file.Close()) }}, nil
}

// NeedsUnpack reports whether any of the disks must be decompressed before it can be read.
func (s *ImportSource) NeedsUnpack(disks []string) bool {
	for _, name := range disks {
		if _, err := s.unpackedFile(name); errors.Is(err, ErrCompressed) {
			return true
		}
	}
	return false
}

// Unpack decompresses the compressed disks into dir. onProgress receives the total bytes written.
func (s *ImportSource) Unpack(ctx context.Context, dir string, disks []string, onProgress func(bytes int64)) error {
	u := unpacker{ctx: ctx, dir: dir, onProgress: onProgress}
	wanted := map[string]bool{}
	for _, name := range disks {
		m, err := s.find(name)
		if err != nil {
			return err
		}
		if m.compressed {
			wanted[path.Join(path.Dir(s.description), memberName(name))] = true
			if plain, err := url.PathUnescape(name); err == nil {
				wanted[path.Join(path.Dir(s.description), memberName(plain))] = true
			}
		}
	}
	if len(wanted) > 0 {
		if err := s.unpackArchive(&u, wanted); err != nil {
			return err
		}
		s.partial = false
	}
	for _, name := range disks {
		m, err := s.find(name)
		if err != nil {
			return err
		}
		compression, err := m.compression()
		if err != nil || compression == "" {
			if err != nil {
				return err
			}
			continue
		}
		if err := s.unpackDisk(&u, name, m, compression); err != nil {
			return fmt.Errorf("unpack %s: %w", name, err)
		}
	}
	return nil
}

func (s *ImportSource) unpackArchive(u *unpacker, wanted map[string]bool) error {
	if s.archive == "zip" {
		r, err := zip.OpenReader(s.Path)
		if err != nil && !errors.Is(err, zip.ErrInsecurePath) {
			return damagedError(err)
		}
		defer r.Close()
		for _, f := range r.File {
			if name := memberName(zipName(f)); wanted[name] && f.Mode().IsRegular() {
				content, err := f.Open()
				if err != nil {
					return damagedError(err)
				}
				m, err := u.write(content)
				if err = errors.Join(err, content.Close()); err != nil {
					return err
				}
				s.members[name] = m
				delete(wanted, name)
			}
		}
		return nil
	}
	_, err := s.walkCompressedTar(u.ctx, func(h *tar.Header, r io.Reader) (enough bool, err error) {
		name := memberName(h.Name)
		if !wanted[name] || h.Typeflag != tar.TypeReg && h.Typeflag != tar.TypeGNUSparse {
			return false, nil
		}
		s.members[name], err = u.write(r)
		delete(wanted, name)
		return len(wanted) == 0, err
	})
	return err
}

// compression returns the format in which the file itself is compressed, such as gzip for
// disk.vmdk.gz, or "" if it is not compressed.
func (m member) compression() (string, error) {
	r, err := m.open()
	if err != nil {
		return "", err
	}
	defer r.Close()
	start := make([]byte, 8)
	n, err := io.ReadFull(r, start)
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		err = nil
	}
	return detectCompression(start[:n]), err
}

func (s *ImportSource) unpackDisk(u *unpacker, name string, m member, compression string) error {
	r, err := m.open()
	if err != nil {
		return err
	}
	defer r.Close()
	plain, err := newDecompressor(u.ctx, r, compression)
	if err != nil {
		return err
	}
	defer plain.Close()
	unpackedDisk, err := u.write(plain)
	if err == nil {
		if s.decompressed == nil {
			s.decompressed = map[string]member{}
		}
		s.decompressed[name] = unpackedDisk
	}
	return err
}

// unpacker writes numbered sparse files into a directory.
type unpacker struct {
	ctx        context.Context
	dir        string
	onProgress func(int64)
	files      int
	bytes      int64
}

func (u *unpacker) write(r io.Reader) (m member, err error) {
	u.files++
	m.path = filepath.Join(u.dir, strconv.Itoa(u.files))
	file, err := os.OpenFile(m.path, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if err != nil {
		return m, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	part, zeroes := make([]byte, 256<<10), make([]byte, 256<<10)
	for {
		if err := u.ctx.Err(); err != nil {
			return m, context.Cause(u.ctx)
		}
		n, err := io.ReadFull(r, part)
		if n > 0 && !bytes.Equal(part[:n], zeroes[:n]) {
			if err := disk.CheckFreeSpaceReserve(u.dir, int64(n)); err != nil {
				return m, err
			}
			if _, err := file.WriteAt(part[:n], m.size); err != nil {
				return m, err
			}
		}
		m.size += int64(n)
		u.bytes += int64(n)
		u.onProgress(u.bytes)
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) && n < len(part) && isCleanEOF(r) {
			return m, file.Truncate(m.size)
		}
		if err != nil {
			return m, damagedError(err)
		}
	}
}

// isCleanEOF reports whether a short read was the true end of r rather than truncated input. Only a
// true end returns io.EOF on the next read.
func isCleanEOF(r io.Reader) bool {
	n, err := r.Read(make([]byte, 1))
	return n == 0 && errors.Is(err, io.EOF)
}
