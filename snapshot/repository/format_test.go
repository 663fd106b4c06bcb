package repository

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"
	"github.com/zeebo/blake3"
	"golang.org/x/crypto/argon2"
)

var update = flag.Bool("repository.update", false, "make the repositories in testdata anew: only before their format is released")

// goldenDisk returns the disk stored in testdata, which spans two leaf nodes and is mostly holes.
func goldenDisk() []byte {
	disk := make([]byte, 300*blockSize+1000)
	for i, at := range []int{5 * blockSize, 7*blockSize + 99, 299 * blockSize, len(disk) - 500} {
		copy(disk[at:], strings.Repeat(fmt.Sprintf("line %d of a guest\n", i), 20))
	}
	return disk
}

// TestGoldenRepositories checks that repositories written by an earlier version can be read, both
// by this package and by an independent reader that follows docs/design/repository-format.md.
func TestGoldenRepositories(t *testing.T) {
	for name, key := range map[string]string{"plain": "", "sealed": "a key of 2026"} {
		t.Run(name, func(t *testing.T) {
			root := filepath.Join("testdata", name)
			if *update {
				must(t, os.RemoveAll(root))
				r := got(Init(t.Context(), &DirectoryBackend{Path: root}, Options{Key: []byte(key)}))(t)
				w := got(r.BeginSnapshot(t.Context(), nil))(t)
				must(t, w.AddStream(t.Context(), "disk", int64(len(goldenDisk())), BytesSource(goldenDisk()), nil))
				must(t, w.AddBlob("spec", []byte("name: web\n")))
				got(w.Commit(t.Context(), SnapshotDescription{Guest: "web", Name: "first", Time: time.Unix(1.8e9, 0).UTC()}))(t)
				must(t, os.RemoveAll(filepath.Join(root, "work")))
			}
			r := got(Open(t.Context(), &DirectoryBackend{Path: root}, Options{Key: []byte(key)}))(t)
			all := got(r.Snapshots(t.Context()))(t)
			if len(all) != 1 || all[0].Guest != "web" || all[0].Name != "first" || all[0].Time.Unix() != 1.8e9 {
				t.Fatalf("unexpected snapshots: %+v", all)
			}
			checkEqual(t, "the disk", readDisk(t, r, all[0]), goldenDisk())
			checkEqual(t, "the spec", got(r.ReadBlob(t.Context(), all[0].ID, "spec"))(t), []byte("name: web\n"))
			h := &referenceReader{t: t, root: root, key: key}
			checkEqual(t, "the disk, read by hand", h.read("disk"), goldenDisk())
		})
	}
}

// referenceReader reads a repository without using any code of this package.
type referenceReader struct {
	t         *testing.T
	root, key string
	master    []byte
	blocks    map[string][]byte // by hash
}

func (h *referenceReader) read(part string) []byte {
	var header struct {
		Version, Block int
		ID             string
		Keys           []struct {
			Salt, Master   []byte
			Passes, Memory uint32
			Lanes          uint8
		}
	}
	must(h.t, json.Unmarshal(got(os.ReadFile(filepath.Join(h.root, "vmctl-repository")))(h.t), &header))
	for _, k := range header.Keys {
		additional := fmt.Appendf(nil, "vmctl repository %d %s %d", header.Version, header.ID, header.Block)
		h.master = got(h.gcm(argon2.IDKey([]byte(h.key), k.Salt, k.Passes, k.Memory, k.Lanes, 32)).Open(nil, make([]byte, 12), k.Master, additional))(h.t)
	}
	h.blocks = map[string][]byte{}
	for _, path := range got(filepath.Glob(filepath.Join(h.root, "packs/?/*")))(h.t) {
		h.pack(path)
	}
	var record struct {
		Parts []struct {
			Name, Root string
			Size       int
		}
	}
	path := got(filepath.Glob(filepath.Join(h.root, "snapshots/*")))(h.t)[0]
	must(h.t, json.Unmarshal(h.open(path, got(os.ReadFile(path))(h.t), 0), &record))
	for _, p := range record.Parts {
		if p.Name != part {
			continue
		}
		count := (p.Size + header.Block - 1) / header.Block
		widths := []int{256} // blocks under one node of each level, root first
		for widths[0] < count {
			widths = append([]int{widths[0] * 256}, widths...)
		}
		names := got(hex.DecodeString(p.Root))(h.t)
		for _, width := range widths {
			var next []byte
			for i := range len(names) / 24 {
				length := 24 * min(256, (count-i*width+width/256-1)/(width/256))
				next = append(next, h.block(names[24*i:24*i+24], length)...)
			}
			names = next
		}
		var content []byte
		for i := range count {
			content = append(content, h.block(names[24*i:24*i+24], min(header.Block, p.Size-len(content)))...)
		}
		return content
	}
	return nil
}

func (h *referenceReader) block(name []byte, length int) []byte {
	if bytes.Equal(name, make([]byte, 24)) {
		return make([]byte, length)
	}
	return h.blocks[string(name)]
}

func (h *referenceReader) pack(path string) {
	data := got(os.ReadFile(path))(h.t)
	end := len(data) - len("vmctlpk1") - 4
	start := end - int(binary.BigEndian.Uint32(data[end:]))
	directory := h.open(path, data[start:end], start)
	number := func() int {
		n, length := binary.Uvarint(directory)
		directory = directory[length:]
		return int(n)
	}
	for at := 0; len(directory) > 0; {
		stored, packed, count := number(), number(), number()
		content := h.open(path, data[at:at+stored], at)
		at += stored
		if packed == 1 {
			content = got(got(zstd.NewReader(nil))(h.t).DecodeAll(content, nil))(h.t)
		}
		for range count {
			name := string(directory[:24])
			directory = directory[24:]
			length := number()
			h.blocks[name], content = content[:length], content[length:]
		}
	}
}

func (h *referenceReader) open(path string, closed []byte, at int) []byte {
	if h.master == nil {
		content, sum := closed[:len(closed)-16], closed[len(closed)-16:]
		if want := blake3.Sum256(content); !bytes.Equal(sum, want[:16]) {
			h.t.Fatalf("%s at %d: checksum mismatch", path, at)
		}
		return content
	}
	name := got(filepath.Rel(h.root, path))(h.t)
	key := got(hkdf.Key(sha256.New, h.master, nil, "vmctl repository file "+name, 32))(h.t)
	return got(h.gcm(key).Open(nil, binary.BigEndian.AppendUint64(make([]byte, 4), uint64(at)), closed, nil))(h.t)
}

func (h *referenceReader) gcm(key []byte) cipher.AEAD {
	return got(cipher.NewGCM(got(aes.NewCipher(key))(h.t)))(h.t)
}
