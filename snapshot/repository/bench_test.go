package repository

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"
)

// BenchmarkBesideRestic compares time and space with restic. Both programs take turns to store an
// encrypted backup of a guest's disk, and of the same disk a day later:
//
//	TMPDIR=/var/tmp go test -run '^$' -bench BesideRestic -benchtime 3x ./snapshot/repository
//
// The disk is an ext4 file system filled with this host's libraries. restic's startup time is
// subtracted.
func BenchmarkBesideRestic(b *testing.B) {
	for _, program := range []string{"restic", "mke2fs"} {
		if _, err := exec.LookPath(program); err != nil {
			b.Fatal(err)
		}
	}
	dir := b.TempDir()
	disk := filepath.Join(dir, "disk")
	runProgram(b, "mke2fs", "-q", "-t", "ext4", "-d", "/usr/lib/x86_64-linux-gnu", disk, "2G")
	original := filepath.Join(dir, "original")
	runProgram(b, "cp", "--sparse=always", disk, original)
	b.Setenv("RESTIC_PASSWORD", "key")
	b.Setenv("RESTIC_CACHE_DIR", filepath.Join(dir, "cache"))
	days := []string{"first", "next", "same"}
	var took, busy [2][3]time.Duration
	var space [2][3]int64
	for round := 0; b.Loop(); round++ {
		runProgram(b, "cp", "--sparse=always", original, disk)
		b.Setenv("RESTIC_REPOSITORY", filepath.Join(dir, fmt.Sprint("restic", round)))
		runProgram(b, "restic", "init", "--repository-version", "2")
		begin := time.Now()
		idle := runProgram(b, "restic", "snapshots")
		pause := time.Since(begin)
		backend := &DirectoryBackend{Path: filepath.Join(dir, fmt.Sprint("ours", round))}
		got(Init(b.Context(), backend, Options{Key: []byte("key")}))(b)
		for day := range days {
			if day == 1 {
				changeDisk(b, disk)
			}
			for turn := range 2 {
				who := (turn + round + day) % 2
				at := []string{backend.Path, os.Getenv("RESTIC_REPOSITORY")}[who]
				before := diskUsage(b, at)
				start := time.Now()
				if who == 0 {
					before := cpuTime(b)
					backUpDisk(b, backend, disk)
					busy[who][day] += cpuTime(b) - before
				} else {
					busy[who][day] += runProgram(b, "restic", "backup", "--force", disk) - idle
					start = start.Add(pause)
				}
				took[who][day] += time.Since(start)
				space[who][day] += diskUsage(b, at) - before
			}
		}
		must(b, os.RemoveAll(backend.Path))
		must(b, os.RemoveAll(os.Getenv("RESTIC_REPOSITORY")))
	}
	for day, name := range days {
		for who, program := range []string{"ours", "restic"} {
			b.ReportMetric(took[who][day].Seconds()/float64(b.N), name+"-"+program+"-s")
			b.ReportMetric(busy[who][day].Seconds()/float64(b.N), name+"-"+program+"-cpu-s")
			b.ReportMetric(float64(space[who][day])/float64(b.N)/(1<<20), name+"-"+program+"-MiB")
		}
	}
}

func backUpDisk(b *testing.B, backend *DirectoryBackend, disk string) {
	r := got(Open(b.Context(), backend, Options{Key: []byte("key"), HighCompression: true}))(b)
	file := got(os.Open(disk))(b)
	defer file.Close()
	w := got(r.BeginSnapshot(b.Context(), nil))(b)
	must(b, w.AddStream(b.Context(), "disk", got(file.Stat())(b).Size(), FileSource(file), nil))
	got(w.Commit(b.Context(), SnapshotDescription{}))(b)
}

// changeDisk overwrites 5% of a disk with data from elsewhere on the disk.
func changeDisk(b *testing.B, disk string) {
	file := got(os.OpenFile(disk, os.O_RDWR, 0))(b)
	defer file.Close()
	random := rand.New(rand.NewPCG(1, 2))
	size := got(file.Stat())(b).Size()
	for changed := int64(0); changed < size/20; {
		data := make([]byte, 4096*(1+random.Int64N(64)))
		got(file.ReadAt(data, 4096*random.Int64N((size-int64(len(data)))/4096)))(b)
		got(file.WriteAt(data, 4096*random.Int64N((size-int64(len(data)))/4096)))(b)
		changed += int64(len(data))
	}
}

// runProgram runs a program and returns its CPU time.
func runProgram(t testing.TB, program string, args ...string) time.Duration {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program, args...)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", program, err, out)
	}
	return cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
}

// cpuTime returns the CPU time that this process has used.
func cpuTime(t testing.TB) time.Duration {
	t.Helper()
	var usage syscall.Rusage
	must(t, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// BenchmarkLoadIndex measures loading the index of a repository that holds a 20 GiB disk.
func BenchmarkLoadIndex(b *testing.B) {
	r, _ := newRepository(b, Options{Key: []byte("key")})
	random := rand.New(rand.NewPCG(1, 2))
	var packs []indexEntry
	const blocks = 20 << 30 / blockSize
	for range blocks / 256 {
		p := indexEntry{id: newPackID(), size: packSize}
		for range 16 {
			f := frame{stored: frameSize - 1, compressed: true}
			for range 16 {
				h := Hash{}
				for i := range h {
					h[i] = byte(random.Uint32())
				}
				f.blocks = append(f.blocks, block{h, blockSize})
			}
			p.directory = appendFrame(p.directory, f)
		}
		packs = append(packs, p)
	}
	got(r.putIndex(b.Context(), packs))(b)
	b.ReportAllocs()
	for b.Loop() {
		r.table = &table{}
		must(b, r.loadIndex(b.Context()))
	}
	if len(r.table.blocks) != blocks {
		b.Errorf("%d blocks", len(r.table.blocks))
	}
}

// BenchmarkRead measures sequential and random reads of a disk.
func BenchmarkRead(b *testing.B) {
	r, _ := newRepository(b, Options{Key: []byte("key")})
	disk := noise(1, 64<<20)
	for i := range disk {
		disk[i] &= 0x1f
	}
	s := storeSnapshot(b, r, nil, disk, nil)
	b.Run("all", func(b *testing.B) {
		b.SetBytes(int64(len(disk)))
		for b.Loop() {
			r.frames = frameCache{}
			must(b, got(r.OpenStream(b.Context(), s.ID, "disk"))(b).WriteTo(discardTarget{}, nil))
		}
	})
	b.Run("random", func(b *testing.B) {
		random, buf := rand.New(rand.NewPCG(1, 2)), make([]byte, 4096)
		stream := got(r.OpenStream(b.Context(), s.ID, "disk"))(b)
		for b.Loop() {
			got(stream.ReadAt(buf, random.Int64N(int64(len(disk))-4096)))(b)
		}
	})
}

type discardTarget struct{}

func (discardTarget) WriteAt(p []byte, _ int64) (int, error) { return len(p), nil }
func (discardTarget) PunchHole(int64, int64) error           { return nil }
