package convert

import (
	"archive/tar"
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"hash"
	"io"
	"math"
	"time"
)

const tarBlockSize = 512

func roundUpToTarBlock(size int64) int64 {
	return (size + tarBlockSize - 1) / tarBlockSize * tarBlockSize
}

// ovaMember is a file in an OVA archive.
type ovaMember struct {
	name     string
	at, size int64 // offset and length of the contents
}

// writeHeader writes the tar header that precedes the member's contents.
func (m ovaMember) writeHeader(out io.WriterAt, now time.Time) error {
	format := tar.FormatUSTAR
	if m.size >= 8<<30 { // the USTAR size limit
		format = tar.FormatGNU
	}
	var head bytes.Buffer
	if err := tar.NewWriter(&head).WriteHeader(&tar.Header{Name: m.name, Size: m.size, Mode: 0o644, ModTime: now, Format: format}); err != nil {
		return err
	}
	if head.Len() != tarBlockSize {
		return fmt.Errorf("the name %q is too long for an OVA", m.name)
	}
	_, err := out.WriteAt(head.Bytes(), m.at-tarBlockSize)
	return err
}

// WriteOVA writes g as an OVA. Each of its disks must have File and Size set. writeDisk writes disk
// i as a VMDK and returns the number of bytes written.
func WriteOVA(out io.WriterAt, g SourceGuest, writeDisk func(i int, to io.Writer) (written int64, err error)) error {
	now, lengths, sums := time.Now().Truncate(time.Second), make([]int64, len(g.Disks)), make([]hash.Hash, len(g.Disks)+1)
	for i := range lengths {
		// The OVF descriptor precedes the disks but states their file sizes, which are not known
		// yet. Reserve room for the longest possible numbers.
		lengths[i] = math.MaxInt64
	}
	descriptorFile := ovaMember{name: g.Name + ".ovf", at: tarBlockSize, size: int64(len(buildOVF(g, lengths)))}
	manifest := ovaMember{name: g.Name + ".mf", at: descriptorFile.at + roundUpToTarBlock(descriptorFile.size) + tarBlockSize}
	for i := range sums {
		sums[i] = sha256.New()
	}
	manifest.size = int64(len(buildManifest(descriptorFile.name, g, sums)))
	end := manifest.at + roundUpToTarBlock(manifest.size)
	for i, d := range g.Disks {
		m := ovaMember{name: d.File, at: end + tarBlockSize}
		to := bufio.NewWriterSize(io.NewOffsetWriter(out, m.at), 1<<20)
		size, err := writeDisk(i, io.MultiWriter(to, sums[i+1]))
		if err == nil {
			err = to.Flush()
		}
		if err != nil {
			return err
		}
		m.size, lengths[i] = size, size
		if err := m.writeHeader(out, now); err != nil {
			return err
		}
		end = m.at + roundUpToTarBlock(size)
	}
	text := buildOVF(g, lengths)
	text = append(text, bytes.Repeat([]byte{'\n'}, int(descriptorFile.size)-len(text))...)
	_, _ = sums[0].Write(text)
	for _, part := range []struct {
		ovaMember
		content []byte
	}{{descriptorFile, text}, {manifest, buildManifest(descriptorFile.name, g, sums)}} {
		if err := part.writeHeader(out, now); err != nil {
			return err
		}
		if _, err := out.WriteAt(part.content, part.at); err != nil {
			return err
		}
	}
	_, err := out.WriteAt(make([]byte, 2*tarBlockSize), end)
	return err
}

func buildManifest(descriptorName string, g SourceGuest, sums []hash.Hash) []byte {
	var out bytes.Buffer
	fmt.Fprintf(&out, "SHA256(%s)= %s\n", descriptorName, hex.EncodeToString(sums[0].Sum(nil)))
	for i, d := range g.Disks {
		fmt.Fprintf(&out, "SHA256(%s)= %s\n", d.File, hex.EncodeToString(sums[i+1].Sum(nil)))
	}
	return out.Bytes()
}
