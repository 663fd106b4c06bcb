package checkpoint

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
)

const sector = 512

// writeHistory records, in order, every write to each sector of a guest's disks. Each write has an
// ID that fills the sectors it writes; ID 0 means zeros.
type writeHistory struct {
	mu    sync.Mutex
	disks map[string]*diskHistory
	last  uint64
	marks map[uint64]map[string]historyMark

	writerLogs map[int]writerLog // the writes of each writer, in order
	tick       int
}

type diskHistory struct {
	versions [][]uint64 // write IDs of each sector, oldest first
	acked    []int      // per sector, index of the newest acknowledged version
	durable  []int      // per sector, index of the newest version reported durable
}

// historyMark is the state of a disk at a marker.
type historyMark struct {
	ids   []uint64
	acked []int
}

func newWriteHistory(disks []DiskImage) *writeHistory {
	l := &writeHistory{disks: map[string]*diskHistory{}, marks: map[uint64]map[string]historyMark{}}
	for _, d := range disks {
		sectors := int(d.Size / sector)
		disk := &diskHistory{acked: make([]int, sectors), durable: make([]int, sectors)}
		for range sectors {
			disk.versions = append(disk.versions, []uint64{0})
		}
		l.disks[d.Name] = disk
	}
	return l
}

// sectorWrite is a write of count sectors, starting at sector first.
type sectorWrite struct {
	disk         string
	first, count int
	id           uint64
}

// begin records a write that is in flight. If zero is true, the write stores zeros.
func (l *writeHistory) begin(disk string, first, count int, zero bool) sectorWrite {
	l.mu.Lock()
	defer l.mu.Unlock()
	w := sectorWrite{disk: disk, first: first, count: count}
	if !zero {
		l.last++
		w.id = l.last
	}
	d := l.disks[disk]
	for i := first; i < first+count; i++ {
		d.versions[i] = append(d.versions[i], w.id)
	}
	return w
}

// beginRandom begins a random write.
func (l *writeHistory) beginRandom(random *rand.Rand) sectorWrite {
	name := []string{"d0", "d1"}[random.IntN(2)]
	sectors := len(l.disks[name].versions)
	count := 1 + random.IntN([]int{1, 8, 40}[random.IntN(3)])
	return l.begin(name, random.IntN(sectors-count+1), count, random.IntN(6) == 0)
}

// data returns the write's payload, or nil for a write of zeros.
func (w sectorWrite) data() []byte {
	if w.id == 0 {
		return nil
	}
	return bytes.Repeat(binary.LittleEndian.AppendUint64(nil, w.id), w.count*sector/8)
}

// done records that a write was acknowledged. Writes to the same sector must not be concurrent.
func (l *writeHistory) done(w sectorWrite) {
	l.mu.Lock()
	defer l.mu.Unlock()
	d := l.disks[w.disk]
	for i := w.first; i < w.first+w.count; i++ {
		d.acked[i] = len(d.versions[i]) - 1
	}
}

// mark records the state of the disks at a marker. No write may be in flight.
func (l *writeHistory) mark(sequence uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	mark := map[string]historyMark{}
	for name, d := range l.disks {
		m := historyMark{acked: slices.Clone(d.acked)}
		for _, versions := range d.versions {
			m.ids = append(m.ids, versions[len(versions)-1])
		}
		mark[name] = m
	}
	l.marks[sequence] = mark
}

// markDurable records that all writes acknowledged before a marker are durable. Sequence 0 means
// all writes acknowledged so far.
func (l *writeHistory) markDurable(sequence uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for name, d := range l.disks {
		acked := d.acked
		if sequence != 0 {
			acked = l.marks[sequence][name].acked
		}
		for i, at := range acked {
			d.durable[i] = max(d.durable[i], at)
		}
	}
}

// rule returns the write IDs that a sector may contain.
type rule func(l *writeHistory, disk string, at int) []uint64

// atMark allows only the content at the given marker.
func atMark(sequence uint64) rule {
	return func(l *writeHistory, disk string, at int) []uint64 { return l.marks[sequence][disk].ids[at : at+1] }
}

// nothingAcknowledgedLost allows the last acknowledged content or a write in flight.
func nothingAcknowledgedLost(l *writeHistory, disk string, at int) []uint64 {
	d := l.disks[disk]
	return d.versions[at][d.acked[at]:]
}

// nothingDurableLost allows the last durable content or any later write.
func nothingDurableLost(l *writeHistory, disk string, at int) []uint64 {
	d := l.disks[disk]
	return d.versions[at][d.durable[at]:]
}

// checkRule returns an error for the first sector of the images that violates rule.
func (l *writeHistory) checkRule(images []DiskImage, rule rule) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, image := range images {
		content, err := os.ReadFile(image.Path)
		if err != nil {
			return err
		}
		if int64(len(content)) != image.Size {
			return fmt.Errorf("%s has %d bytes, not %d", image.Name, len(content), image.Size)
		}
		for at := range len(content) / sector {
			raw := content[at*sector : (at+1)*sector]
			id := binary.LittleEndian.Uint64(raw)
			if want := bytes.Repeat(raw[:8], sector/8); !bytes.Equal(raw, want) {
				return fmt.Errorf("sector %d of %s is of more than one write", at, image.Name)
			}
			if allowed := rule(l, image.Name, at); !slices.Contains(allowed, id) {
				return fmt.Errorf("sector %d of %s is of write %d, it may be of %v", at, image.Name, id, allowed)
			}
		}
	}
	return nil
}
