package undo

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"vmctl/store/seedtest"
	"vmctl/store/shmtest"
)

// killedDiskSize is the size of the disk that the killed process writes.
const killedDiskSize = 4 << 20

// killVariable is the environment variable that turns the test binary into the writer process. Its
// value is the path of the disk.
const killVariable = "UNDO_TEST_WRITER"

// TestMain puts the test directories on a tmpfs, where fsync is free and a kill has the same
// effect.
func TestMain(m *testing.M) {
	if path := os.Getenv(killVariable); path != "" {
		writeUntilKilled(path)
		return
	}
	os.Exit(shmtest.RunTestsOnTmpfs(m))
}

// nthWrite returns write number n for a seed. Parent and child compute the same value.
func nthWrite(seed, n uint64) (off int64, p []byte) {
	random := rand.New(rand.NewPCG(seed, n))
	length := []int{512, 4096, 65536, 1 << 20}[random.IntN(4)]
	p = make([]byte, length)
	for i := 0; i < length; i += 8 {
		binary.LittleEndian.PutUint64(p[i:], seed<<32|n<<8|uint64(i&0xff))
	}
	return random.Int64N(int64(killedDiskSize-length)/512) * 512, p
}

// changesPerMark is the number of writes between two markers.
const changesPerMark = 20

// writeUntilKilled sets marker k after k*changesPerMark writes and prints k. It keeps the last two
// markers, and returns only on an error.
func writeUntilKilled(path string) {
	seed, _ := strconv.ParseUint(os.Getenv("UNDO_TEST_SEED"), 10, 64)
	d, err := Open(path, killedDiskSize)
	for n := uint64(0); err == nil; n++ {
		if n%changesPerMark == 0 {
			mark := n / changesPerMark
			if err = d.SetRollbackMarker(mark); err != nil {
				break
			}
			fmt.Println(mark)
			if mark > 1 {
				err = d.DropRollbackMarkersBefore(mark - 1)
			}
		}
		off, p := nthWrite(seed, n)
		if n%7 == 3 {
			err = d.Zero(off, int64(len(p)))
		} else if err == nil {
			_, err = d.WriteAt(p, off)
		}
	}
	fmt.Println("error:", err)
}

// imageAt returns the expected content of the disk at a marker.
func imageAt(seed, mark uint64) []byte {
	image := make([]byte, killedDiskSize)
	for n := range mark * changesPerMark {
		off, p := nthWrite(seed, n)
		if n%7 == 3 {
			clear(p)
		}
		copy(image[off:], p)
	}
	return image
}

// After the writer is killed at a random point, the reopened disk rolls back exactly to its last
// marker and then to the earlier ones.
func TestKilledWriterRollsBackExactly(t *testing.T) {
	random := seedtest.NewRand()
	for seed := range uint64(8) {
		path := filepath.Join(t.TempDir(), "disk")
		writer := exec.Command(os.Args[0])
		writer.Env = append(os.Environ(), killVariable+"="+path, fmt.Sprintf("UNDO_TEST_SEED=%d", seed))
		out, err := writer.StdoutPipe()
		must(t, err)
		must(t, writer.Start())
		lines := bufio.NewReader(out)
		_, err = lines.ReadString('\n') // marker 0 is set
		must(t, err)
		time.Sleep(time.Duration(random.IntN(60_000)) * time.Microsecond)
		must(t, writer.Process.Kill())
		output, err := io.ReadAll(lines)
		must(t, err)
		_ = writer.Wait()
		if bytes.Contains(output, []byte("error")) {
			t.Fatalf("seed %d: the writer failed: %s", seed, output)
		}
		d := mustOpen(t, path, killedDiskSize)
		marks := d.RollbackMarkers()
		if len(marks) == 0 || len(marks) > 3 {
			t.Fatalf("seed %d: markers %v", seed, marks)
		}
		for i := len(marks) - 1; i >= 0; i-- {
			must(t, d.Rollback(marks[i]))
			if !bytes.Equal(content(t, d), imageAt(seed, marks[i])) {
				t.Fatalf("seed %d: rollback to %d of %v is not exact", seed, marks[i], marks)
			}
		}
		must(t, d.Close())
	}
}

func FuzzParseHeader(f *testing.F) {
	var head [headerSize]byte
	putHeader(head[:], magicData, 3, 4096, 3, []byte("old"))
	f.Add(append(head[:], "old"...))
	putHeader(head[:], magicZero, 3, 0, 1<<20, nil)
	f.Add(head[:])
	f.Fuzz(func(t *testing.T, raw []byte) {
		const size = 1 << 30
		if len(raw) < headerSize {
			return
		}
		r, err := parseHeader(raw, 3, size, 0)
		if err == nil && (r.offset < 0 || r.length <= 0 || r.offset+r.length > size || r.next() < headerSize || r.next() > headerSize+maxRecord) {
			t.Fatalf("%+v is accepted", r)
		}
	})
}

// FuzzSegment opens a disk with an arbitrary segment. Open must succeed, and Rollback must either
// work or return an error.
func FuzzSegment(f *testing.F) {
	path := filepath.Join(f.TempDir(), "disk")
	d, err := Open(path, 16<<10)
	must(f, err)
	must(f, d.SetRollbackMarker(1))
	_, err = d.WriteAt(bytes.Repeat([]byte{1}, 5000), 1000)
	must(f, err)
	must(f, d.Close())
	log, err := os.ReadFile(segmentPath(path+".undo", 1))
	must(f, err)
	f.Add(log)
	f.Add(log[:headerSize])
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, raw []byte) {
		path := filepath.Join(t.TempDir(), "disk")
		must(t, os.Mkdir(path+".undo", 0o700))
		must(t, os.WriteFile(segmentPath(path+".undo", 1), raw, 0o600))
		d := mustOpen(t, path, 16<<10)
		_, err := d.WriteAt([]byte("x"), 0)
		must(t, err)
		_ = d.Rollback(1)
	})
}
