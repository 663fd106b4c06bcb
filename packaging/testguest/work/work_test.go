package work

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"
)

// disk is an in-memory DirectIOFile.
type disk struct{ content []byte }

func (d *disk) ReadAt(b []byte, at int64) (int, error) {
	if n := copy(b, d.content[at:]); n < len(b) {
		return n, io.ErrUnexpectedEOF
	}
	return len(b), nil
}

func (d *disk) WriteAt(b []byte, at int64) (int, error) { return copy(d.content[at:], b), nil }

const testSlots = 16

func newDisk() *disk { return &disk{content: make([]byte, testSlots*RecordSize)} }

// boot starts a worker with 32 pages of memory on the given disks.
func boot(t *testing.T, every int, disks ...*disk) *SelfCheckingWorkload {
	t.Helper()
	var logs []*SelfCheckingDiskLog
	for _, d := range disks {
		l, _, err := OpenSelfCheckingDiskLog("disk", d, testSlots, PageAlignedBuffer(PageSize))
		if err != nil {
			t.Fatal(err)
		}
		logs = append(logs, l)
	}
	token := NewBootID()
	return NewSelfCheckingWorkload(token, NewSelfCheckingMemory(token, PageAlignedBuffer(32*PageSize)), every, logs)
}

func runSteps(t *testing.T, w *SelfCheckingWorkload, n int) {
	t.Helper()
	for range n {
		w.Step(3, 5)
	}
	if w.Err() != nil {
		t.Fatalf("the workload failed unexpectedly: %v", w.Err())
	}
}

func history(t *testing.T, d *disk) DiskLogSummary {
	t.Helper()
	h, err := ValidateDiskLog(d.content)
	if err != nil {
		t.Fatal(err)
	}
	return h
}

func TestLogRecordsSteps(t *testing.T) {
	for _, every := range []int{1, 3} {
		a, b := newDisk(), newDisk()
		w := boot(t, every, a, b)
		sequence := uint64(0)
		for range 3 * testSlots {
			runSteps(t, w, every)
			sequence++
			h := history(t, a)
			if h.Last.Sequence != sequence || h.Last.WorkloadSteps != sequence*uint64(every) || h.Last.ChainHash != w.chain {
				t.Fatalf("every %d: last record %+v, want number %d", every, h.Last, sequence)
			}
			if want := min(int(sequence), testSlots-1); h.Records != want {
				t.Fatalf("every %d: %d records after %d, want %d", every, h.Records, sequence, want)
			}
			if !bytes.Equal(a.content, b.content) {
				t.Fatal("the disks differ")
			}
		}
		if s := w.Status(); s.Disk.Records != sequence || s.Disk.Counter != s.Counter || s.Disk.Disks != 2 || s.Broken {
			t.Errorf("every %d: status %+v", every, s)
		}
	}
}

func TestRebootContinuesLog(t *testing.T) {
	d := newDisk()
	for n := range 5 {
		w := boot(t, 1, d)
		runSteps(t, w, 7)
		if s := w.Status(); s.Boots != uint32(n+1) || s.Counter != 7 || s.Disk.Records != uint64(7*(n+1)) {
			t.Errorf("boot %d: status %+v", n+1, s)
		}
		history(t, d)
	}
}

// TestInconsistentStateIsDetected proves that a guest restored from memory and disks of different
// points in time is detected, for each kind of mismatch.
func TestInconsistentStateIsDetected(t *testing.T) {
	tests := map[string]func(t *testing.T, w *SelfCheckingWorkload, a, b *disk){
		"disk older by one record": func(t *testing.T, w *SelfCheckingWorkload, a, b *disk) {
			saved := slices.Clone(a.content)
			runSteps(t, w, 1)
			a.content = saved
		},
		"disk newer by one record": func(t *testing.T, w *SelfCheckingWorkload, a, b *disk) {
			last, chain, counter := w.logs[0].last, w.chain, w.counter
			memory := *w.memory
			memory.bytes = slices.Clone(memory.bytes)
			runSteps(t, w, 1)
			*w.memory, w.chain, w.counter = memory, chain, counter
			w.logs[0].last, w.logs[1].last = last, last
			w.logs[0].previous, w.logs[1].previous = DiskLogRecord{}, DiskLogRecord{}
		},
		"second disk older": func(t *testing.T, w *SelfCheckingWorkload, a, b *disk) {
			saved := slices.Clone(b.content)
			runSteps(t, w, 2)
			b.content = saved
		},
		"disk older but for the write under way": func(t *testing.T, w *SelfCheckingWorkload, a, b *disk) {
			saved := slices.Clone(a.content)
			runSteps(t, w, 2)
			at := int(slot(w.logs[0].last.Sequence, testSlots)) * RecordSize
			copy(saved[at:at+2*RecordSize], a.content[at:])
			a.content = saved
		},
		"disks swapped out for other ones": func(t *testing.T, w *SelfCheckingWorkload, a, b *disk) {
			other := newDisk()
			runSteps(t, boot(t, 1, other), 20)
			a.content = other.content
		},
		"one bit of the last record": func(t *testing.T, w *SelfCheckingWorkload, a, b *disk) {
			a.content[int(slot(w.logs[0].last.Sequence, testSlots))*RecordSize+300] ^= 1
		},
		"something after the last record": func(t *testing.T, w *SelfCheckingWorkload, a, b *disk) {
			b.content[int(slot(w.logs[0].last.Sequence+1, testSlots))*RecordSize+511] = 1
		},
		"one page of memory older": func(t *testing.T, w *SelfCheckingWorkload, a, b *disk) {
			page := w.memory.written % w.memory.pages // the next page to be rewritten
			saved := slices.Clone(w.memory.page(page))
			runSteps(t, w, 1)
			copy(w.memory.page(page), saved)
		},
		"one bit of memory": func(t *testing.T, w *SelfCheckingWorkload, a, b *disk) { w.memory.bytes[17*PageSize+99] ^= 4 },
		"chain older":       func(t *testing.T, w *SelfCheckingWorkload, a, b *disk) { w.chain[3] ^= 1 },
	}
	for name, mix := range tests {
		t.Run(name, func(t *testing.T) {
			a, b := newDisk(), newDisk()
			w := boot(t, 1, a, b)
			runSteps(t, w, 21)
			mix(t, w, a, b)
			for range 7 { // seven steps sweep all of memory
				w.Step(3, 5)
			}
			if w.Err() == nil && name != "chain older" {
				t.Fatal("the inconsistency was not detected")
			}
			if name == "chain older" { // only the on-disk log reveals this
				if _, err := ValidateDiskLog(a.content); err == nil || !strings.Contains(err.Error(), "chain is broken") {
					t.Fatalf("the broken chain was not detected: %v", err)
				}
				return
			}
			reason, counter := w.Status().Reason, w.Status().Counter
			w.Step(3, 5)
			if s := w.Status(); !s.Broken || s.Reason != reason || s.Counter != counter+1 {
				t.Errorf("the workload must stay broken and continue counting: %+v", s)
			}
		})
	}
}

func TestCorruptLogIsRejected(t *testing.T) {
	at := func(sequence int) int { return (sequence - 1) % testSlots * RecordSize }
	tests := map[string]struct {
		steps   int
		corrupt func(log []byte)
		wantErr string
	}{
		"flipped bit":      {9, func(log []byte) { log[at(4)+200] ^= 1 }, "checksum"},
		"bad magic":        {9, func(log []byte) { log[at(4)] ^= 1 }, "not a record"},
		"missing in early": {9, func(log []byte) { clear(log[at(4):at(5)]) }, "lead to it"},
		"missing first":    {9, func(log []byte) { clear(log[at(1):at(2)]) }, "missing"},
		"missing later":    {40, func(log []byte) { clear(log[at(36):at(37)]) }, "lead to it"},
		"wrong slot":       {5, func(log []byte) { copy(log[at(9):], log[at(5):at(6)]) }, "slot"},
		"rewritten record": {9, func(log []byte) {
			r, _ := parseRecord(log[at(5):at(6)])
			r.ChainHash[0]++
			r.AppendEncoded(log[at(5):at(5)])
		}, "own link"},
		"forged chain": {9, func(log []byte) {
			r, _ := parseRecord(log[at(9):at(10)])
			r.PreviousChainHash[20]++
			r.MemorySample = expectedSample(r.BootID, r.PreviousChainHash, uint64(r.MemoryPages), r.PagesWritten)
			r.ChainHash = NextChainHash(r.PreviousChainHash, r.WorkloadSteps, r.MemorySample)
			r.AppendEncoded(log[at(9):at(9)])
		}, "chain is broken"},
		"memory of another instant": {9, func(log []byte) {
			r, _ := parseRecord(log[at(9):at(10)])
			r.PagesWritten -= 32
			r.AppendEncoded(log[at(9):at(9)])
		}, "not of this instant"},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			d := newDisk()
			runSteps(t, boot(t, 1, d), test.steps)
			test.corrupt(d.content)
			if _, err := ValidateDiskLog(d.content); err == nil || !strings.Contains(err.Error(), test.wantErr) {
				t.Errorf("got %v, want an error with %q", err, test.wantErr)
			}
			if _, _, err := OpenSelfCheckingDiskLog("disk", d, testSlots, PageAlignedBuffer(PageSize)); err == nil {
				t.Error("OpenRecordLog accepted the corrupt log")
			}
		})
	}
}

// TestTornAppend proves that the next boot continues the log after a power cut between the two
// sectors of an append, whichever sector was written.
func TestTornAppend(t *testing.T) {
	for _, count := range []int{5, testSlots - 1, testSlots, testSlots + 5, 2 * testSlots} {
		for _, landed := range []string{"record", "zero"} {
			d := newDisk()
			w := boot(t, 1, d)
			runSteps(t, w, count)
			saved := slices.Clone(d.content)
			runSteps(t, w, 1)
			sector := int(slot(uint64(count+1), testSlots)) * RecordSize
			if landed == "zero" {
				sector = int(slot(uint64(count+2), testSlots)) * RecordSize
			}
			copy(saved[sector:][:RecordSize], d.content[sector:])
			d.content = saved
			runSteps(t, boot(t, 1, d), 2*testSlots)
			history(t, d)
		}
	}
}

func TestSecondDiskCatchesUp(t *testing.T) {
	a, b := newDisk(), newDisk()
	w := boot(t, 1, a, b)
	runSteps(t, w, 9)
	saved := slices.Clone(b.content)
	runSteps(t, w, 1)
	b.content = saved
	runSteps(t, boot(t, 1, a, b), 1)

	runSteps(t, boot(t, 1, a), 2)
	if w := boot(t, 1, a, b); w.Err() == nil {
		t.Error("a second disk two records behind was accepted")
	}
	if w := boot(t, 1, a, newDisk()); w.Err() == nil {
		t.Error("an empty second disk was accepted")
	}
}

func TestGeneration(t *testing.T) {
	const pages = 7
	rewrites := make([]uint64, pages)
	for written := range uint64(40) {
		for page := range uint64(pages) {
			if have := generation(page, pages, written); have != rewrites[page] {
				t.Fatalf("page %d after %d: generation %d, want %d", page, written, have, rewrites[page])
			}
		}
		rewrites[written%pages]++
	}
}

func FuzzParseRecord(f *testing.F) {
	token := NewBootID()
	m := NewSelfCheckingMemory(token, PageAlignedBuffer(PageSize))
	r := DiskLogRecord{
		Sequence: 1, BootNumber: 1, StepsPerRecord: 1, WorkloadSteps: 1, BootID: token,
		MemoryPages: 1, MemorySample: m.SampleForHashChain(ChainHash{}),
	}
	r.ChainHash = NextChainHash(r.PreviousChainHash, 1, r.MemorySample)
	f.Add(r.AppendEncoded(nil))
	f.Add(make([]byte, RecordSize))
	f.Fuzz(func(t *testing.T, sector []byte) {
		r, err := parseRecord(sector)
		if err != nil {
			if !errors.Is(err, ErrInvalidRecord) {
				t.Fatal(err)
			}
			return
		}
		_ = r.CheckConsistent()
		again, err := parseRecord(r.AppendEncoded(nil))
		if err != nil || again != r {
			t.Fatalf("%+v round-tripped to %+v, %v", r, again, err)
		}
	})
}
