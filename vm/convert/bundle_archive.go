package convert

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding/charmap"
)

// isTar reports whether a file starts with a tar header.
func isTar(start []byte) bool {
	if len(start) < 512 {
		return false
	}
	_, err := tar.NewReader(bytes.NewReader(start)).Next()
	return err == nil || bytes.HasPrefix(start[257:], []byte("ustar"))
}

// memberName returns the key in ImportSource.members for a name from an archive or a description.
func memberName(name string) string { return path.Clean(strings.ReplaceAll(name, `\`, "/")) }

// zipName decodes a name that Windows has written in its OEM code page.
func zipName(f *zip.File) string {
	if utf8.ValidString(f.Name) {
		return f.Name
	}
	name, _ := charmap.CodePage850.NewDecoder().String(f.Name) // every byte maps to a character
	return name
}

// addMember records an archive member. Its name must not lead outside the archive.
func (s *ImportSource) addMember(name string, m member) error {
	clean := memberName(name)
	if path.IsAbs(clean) || escapesRoot(clean) {
		return fmt.Errorf("%w: the archive has a file %.100q", ErrOutsideImportSource, name)
	}
	if len(s.members) >= maxMembers {
		return fmt.Errorf("%w: the archive has more than %d files", ErrInvalidImportSource, maxMembers)
	}
	s.members[clean] = m
	return nil
}

// indexTar records the offsets of the members of an uncompressed tar.
func (s *ImportSource) indexTar(file *os.File, name string, size int64) error {
	for r := tar.NewReader(file); ; {
		header, err := r.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return damagedError(err)
		}
		at, err := file.Seek(0, io.SeekCurrent)
		if err != nil {
			return err
		}
		if header.Size > size-at {
			return fmt.Errorf("%w: it is truncated: at least %d bytes are missing; copy or download it again", ErrInvalidImportSource, header.Size-(size-at))
		}
		if header.Typeflag == tar.TypeDir {
			continue
		}
		m := member{path: name, offset: at, size: header.Size, link: header.Typeflag != tar.TypeReg}
		if isSparse(header) {
			return fmt.Errorf("%w: the archive was created with tar --sparse: create it again without that flag", ErrInvalidImportSource)
		}
		if err := s.addMember(header.Name, m); err != nil {
			return err
		}
	}
}

func isSparse(h *tar.Header) bool {
	for key := range h.PAXRecords {
		if strings.HasPrefix(key, "GNU.sparse.") {
			return true
		}
	}
	return h.Typeflag == tar.TypeGNUSparse
}

func damagedError(err error) error {
	return fmt.Errorf("%w: it is damaged or truncated (%w); copy or download it again", ErrInvalidImportSource, err)
}

// indexZip records the members of a zip. Stored (uncompressed) members are later read in place.
func (s *ImportSource) indexZip(file *os.File, name string, size int64) error {
	if err := checkZipDirectorySize(file, size); err != nil {
		return err
	}
	r, err := zip.NewReader(file, size)
	if err != nil && !errors.Is(err, zip.ErrInsecurePath) {
		return damagedError(err)
	}
	s.archive = "zip"
	textBytes := 0
	for _, f := range r.File {
		if f.FileInfo().IsDir() {
			continue
		}
		m := member{size: int64(f.UncompressedSize64), link: !f.Mode().IsRegular(), compressed: true}
		if f.Method == zip.Store && f.Flags&1 == 0 {
			at, err := f.DataOffset()
			if err != nil || m.size > size-at || m.size != int64(f.CompressedSize64) {
				return damagedError(errors.Join(err, io.ErrUnexpectedEOF))
			}
			m.path, m.offset, m.compressed = name, at, false
		} else if isMetadataFile(f.Name) {
			if m.text, err = readZipText(f); err != nil {
				return err
			}
			if textBytes += len(m.text); textBytes > maxMetadataBytes {
				return fmt.Errorf("%w: the descriptions and manifests in the archive are too large", ErrInvalidImportSource)
			}
		}
		if err := s.addMember(zipName(f), m); err != nil {
			return err
		}
	}
	return nil
}

func readZipText(f *zip.File) ([]byte, error) {
	r, err := f.Open()
	if err != nil {
		return nil, damagedError(err)
	}
	defer r.Close()
	return readLimitedText(r, f.Name)
}

// readLimitedText reads a text member of at most maxDescriptionSize bytes.
func readLimitedText(r io.Reader, name string) ([]byte, error) {
	text, err := io.ReadAll(io.LimitReader(r, maxDescriptionSize+1))
	if err != nil {
		return nil, damagedError(err)
	}
	if len(text) > maxDescriptionSize {
		return nil, fmt.Errorf("%w: the text file %.100q has more than %d MiB", ErrInvalidImportSource, name, maxDescriptionSize>>20)
	}
	return text, nil
}

// checkZipDirectorySize limits the size of a zip's central directory, because every entry takes
// memory.
func checkZipDirectorySize(file *os.File, size int64) error {
	const maxDirectorySize = 4 << 20
	tail := make([]byte, min(size, 66<<10))
	if _, err := file.ReadAt(tail, size-int64(len(tail))); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	at := bytes.LastIndex(tail, []byte("PK\x05\x06"))
	if at < 0 || at+22 > len(tail) {
		return damagedError(io.ErrUnexpectedEOF)
	}
	length := uint64(binary.LittleEndian.Uint32(tail[at+12:]))
	if before := bytes.LastIndex(tail[:at], []byte("PK\x06\x06")); length == 1<<32-1 && before >= 0 && before+56 <= len(tail) {
		length = binary.LittleEndian.Uint64(tail[before+40:]) // ZIP64
	}
	if length > maxDirectorySize {
		return fmt.Errorf("%w: the archive has too many files", ErrInvalidImportSource)
	}
	return nil
}

// isMetadataFile reports whether a filename is that of a VM description or an OVF manifest.
func isMetadataFile(name string) bool {
	kind := strings.ToLower(path.Ext(name))
	for _, extension := range descriptionExtensions {
		if kind == extension {
			return true
		}
	}
	return kind == ".mf"
}

// walkCompressedTar calls visit for each member of a compressed tar until visit returns done.
// isArchive is false if the decompressed data is not a tar.
func (s *ImportSource) walkCompressedTar(ctx context.Context, visit func(h *tar.Header, r io.Reader) (done bool, err error)) (isArchive bool, err error) {
	file, err := os.Open(s.Path)
	if err != nil {
		return false, err
	}
	defer file.Close()
	decompressed, err := newDecompressor(ctx, file, s.archive)
	if err != nil {
		return false, err
	}
	defer decompressed.Close()
	start := make([]byte, 512)
	n, err := io.ReadFull(decompressed, start)
	if err != nil && !errors.Is(err, io.ErrUnexpectedEOF) {
		return false, damagedError(err)
	}
	if !isTar(start[:n]) {
		return false, nil
	}
	for r := tar.NewReader(io.MultiReader(bytes.NewReader(start[:n]), decompressed)); ; {
		header, err := r.Next()
		if errors.Is(err, io.EOF) {
			return true, nil
		}
		if err == nil {
			err = ctx.Err()
		}
		if err != nil {
			return true, damagedError(err)
		}
		if header.Typeflag == tar.TypeDir {
			continue
		}
		if done, err := visit(header, r); done || err != nil {
			return true, err
		}
	}
}

// scanCompressedTar reads the metadata files of a compressed tar. It stops at the first disk after
// the description, because a standard OVA has its metadata first.
func (s *ImportSource) scanCompressedTar(ctx context.Context) (isArchive bool, err error) {
	described, textBytes := false, 0
	return s.walkCompressedTar(ctx, func(h *tar.Header, r io.Reader) (bool, error) {
		m := member{size: h.Size, link: h.Typeflag != tar.TypeReg && h.Typeflag != tar.TypeGNUSparse, compressed: true}
		if isMetadataFile(h.Name) && !m.link {
			if m.text, err = readLimitedText(r, h.Name); err != nil {
				return false, err
			}
			if textBytes += len(m.text); textBytes > maxMetadataBytes {
				return false, fmt.Errorf("%w: the descriptions and manifests in the archive are too large", ErrInvalidImportSource)
			}
			described = described || path.Ext(h.Name) != ".mf" && !isAppleDouble(h.Name)
		} else if described && h.Size > maxDescriptionSize {
			s.partial = true
			return true, s.addMember(h.Name, m)
		}
		return false, s.addMember(h.Name, m)
	})
}
