package work

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"time"
)

// SelfCheckingWorkload executes the workload's steps. It is not safe for concurrent use.
type SelfCheckingWorkload struct {
	token   BootID
	memory  *SelfCheckingMemory
	logs    []*SelfCheckingDiskLog
	every   uint64
	boot    uint32
	counter uint64
	chain   ChainHash
	reason  error
}

// NewSelfCheckingWorkload returns the workload for a new boot of the guest. It continues the given
// logs, one per disk, of which there may be none. If the logs contradict each other, the workload
// is marked broken from the start.
func NewSelfCheckingWorkload(token BootID, memory *SelfCheckingMemory, stepsPerRecord int, logs []*SelfCheckingDiskLog) *SelfCheckingWorkload {
	w := &SelfCheckingWorkload{token: token, memory: memory, every: uint64(stepsPerRecord), logs: logs, boot: 1}
	var last DiskLogRecord
	if len(logs) > 0 {
		last = logs[0].LastRecord()
		w.boot = last.BootNumber + 1
	}
	w.chain = InitialChainHash(last.ChainHash, token)
	for _, l := range logs[min(1, len(logs)):] {
		if err := l.catchUp(last); err != nil {
			w.MarkBroken(err)
		}
	}
	return w
}

// catchUp appends last, the newest record on the first disk, to this disk's log if the log lacks
// it. Each record is written to the disks in turn, so a crash can leave this log one record behind.
// Any other difference is an error.
func (l *SelfCheckingDiskLog) catchUp(last DiskLogRecord) error {
	if l.last == last {
		return nil
	}
	if l.last.Sequence > 0 {
		if err := last.CheckFollows(l.last); err != nil {
			return fmt.Errorf("%s and the first disk are of different instants: %w", l.name, err)
		}
	} else if last.Sequence != 1 {
		return fmt.Errorf("%s is empty, the first disk holds %d records", l.name, last.Sequence)
	}
	return l.Append(last)
}

// Step performs one unit of work: it rewrites and verifies the given numbers of memory pages, and
// appends a record to the logs if one is due. After a failure Step only increments the step
// counter, which preserves the disks for inspection.
func (w *SelfCheckingWorkload) Step(pagesToDirty, pagesToVerify int) {
	w.counter++
	if w.reason == nil {
		w.MarkBroken(w.step(pagesToDirty, pagesToVerify))
	}
}

func (w *SelfCheckingWorkload) step(dirty, sweep int) error {
	if err := w.memory.DirtyPages(dirty); err != nil {
		return err
	}
	if err := w.memory.VerifyPages(sweep); err != nil {
		return err
	}
	previous := w.chain
	sample := w.memory.SampleForHashChain(previous)
	w.chain = NextChainHash(previous, w.counter, sample)
	if len(w.logs) == 0 || w.counter%w.every != 0 {
		return nil
	}
	r := DiskLogRecord{
		Sequence: w.logs[0].LastRecord().Sequence + 1, BootNumber: w.boot, StepsPerRecord: uint32(w.every),
		WorkloadSteps: w.counter, BootID: w.token, PagesWritten: w.memory.written, MemoryPages: uint32(w.memory.pages),
		PreviousChainHash: previous, ChainHash: w.chain, MemorySample: sample,
	}
	if err := r.CheckConsistent(); err != nil {
		return fmt.Errorf("memory is of another instant: %w", err)
	}
	for _, l := range w.logs {
		if err := l.Append(r); err != nil {
			return err
		}
	}
	return nil
}

// MarkBroken records that the workload has failed for good, unless err is nil. The first error is
// kept.
func (w *SelfCheckingWorkload) MarkBroken(err error) {
	if w.reason == nil {
		w.reason = err
	}
}

// Err returns the workload's first failure, or nil.
func (w *SelfCheckingWorkload) Err() error { return w.reason }

// Status returns the state after the last step. Clock, Uptime and Sizes are left unset.
func (w *SelfCheckingWorkload) Status() GuestStatus {
	s := GuestStatus{
		Token: w.token.String(), Counter: w.counter, Chain: w.chain.String(), Boots: w.boot,
		Memory: MemoryWorkloadStatus{Pages: w.memory.pages, Written: w.memory.written},
		Disk:   DiskLogStatus{Disks: len(w.logs)},
	}
	if w.reason != nil {
		s.Broken, s.Reason = true, w.reason.Error()
	}
	if len(w.logs) > 0 {
		last := w.logs[0].LastRecord()
		s.Disk.Records = last.Sequence
		if last.BootNumber == w.boot {
			s.Disk.Counter = last.WorkloadSteps
		}
	}
	return s
}

// PageSize is the size of a page of guest memory.
const PageSize = 4096

// SelfCheckingMemory is a buffer whose pages are rewritten round-robin. A page's expected content
// is derived from the guest's BootID, the page number and the total number of pages written, so a
// page from another point in time is detected.
type SelfCheckingMemory struct {
	token   BootID
	bytes   []byte
	pages   uint64
	written uint64 // pages rewritten since the start
	next    uint64 // the page that VerifyPages checks next
}

// NewSelfCheckingMemory fills the given buffer with its initial content. The buffer must consist of
// one or more whole pages.
func NewSelfCheckingMemory(token BootID, buffer []byte) *SelfCheckingMemory {
	m := &SelfCheckingMemory{token: token, bytes: buffer, pages: uint64(len(buffer) / PageSize)}
	for page := range m.pages {
		fillPage(m.page(page), token, page, 0)
	}
	return m
}

// DirtyPages verifies and then rewrites the next n pages.
func (m *SelfCheckingMemory) DirtyPages(n int) error {
	for range n {
		page := m.written % m.pages
		if err := m.check(page); err != nil {
			return err
		}
		fillPage(m.page(page), m.token, page, generation(page, m.pages, m.written)+1)
		m.written++
	}
	return nil
}

// VerifyPages verifies the next n pages round-robin, so that every page is checked periodically.
func (m *SelfCheckingMemory) VerifyPages(n int) error {
	for range n {
		if err := m.check(m.next); err != nil {
			return err
		}
		m.next = (m.next + 1) % m.pages
	}
	return nil
}

// SampleForHashChain returns the 32 bytes of memory that the workload's next step adds to its hash
// chain. Their position is derived from previous, the chain's current value.
func (m *SelfCheckingMemory) SampleForHashChain(previous ChainHash) MemorySample {
	page, offset := samplePosition(previous, m.pages)
	return MemorySample(m.page(page)[offset:])
}

func (m *SelfCheckingMemory) page(page uint64) []byte {
	return m.bytes[page*PageSize:][:PageSize]
}

func (m *SelfCheckingMemory) check(page uint64) error {
	age := generation(page, m.pages, m.written)
	seed := seed(m.token, page, age)
	bytes := m.page(page)
	for i := 0; i < PageSize; i += 8 {
		if have, want := binary.LittleEndian.Uint64(bytes[i:]), word(seed, i); have != want {
			return fmt.Errorf("memory page %d, byte %d: holds %016x, should hold %016x (rewrite %d of the page)", page, i, have, want, age)
		}
	}
	return nil
}

// expectedSample computes what SampleForHashChain must return if the memory is intact. pages is the
// size of the memory, and written is the total number of page writes so far.
func expectedSample(token BootID, previous ChainHash, pages, written uint64) MemorySample {
	var s MemorySample
	page, offset := samplePosition(previous, pages)
	seed := seed(token, page, generation(page, pages, written))
	for i := 0; i < len(s); i += 8 {
		binary.LittleEndian.PutUint64(s[i:], word(seed, offset+i))
	}
	return s
}

// samplePosition derives the position of the next memory sample from the hash chain, which makes
// the position unpredictable. A sample is 32 bytes long and aligned.
func samplePosition(c ChainHash, pages uint64) (page uint64, offset int) {
	page = binary.LittleEndian.Uint64(c[:]) % pages
	offset = int(binary.LittleEndian.Uint64(c[8:]) % (PageSize / 32) * 32)
	return page, offset
}

// generation returns how often a page has been rewritten. written is the total number of
// round-robin page writes so far.
func generation(page, pages, written uint64) uint64 {
	return (written + pages - 1 - page) / pages
}

func fillPage(bytes []byte, token BootID, page, generation uint64) {
	seed := seed(token, page, generation)
	for i := 0; i < PageSize; i += 8 {
		binary.LittleEndian.PutUint64(bytes[i:], word(seed, i))
	}
}

func seed(token BootID, page, generation uint64) uint64 {
	s := mix(binary.LittleEndian.Uint64(token[:]) + page)
	return mix(s^binary.LittleEndian.Uint64(token[8:])) ^ mix(generation)
}

func word(seed uint64, offset int) uint64 { return mix(seed + uint64(offset)) }

// mix is the splitmix64 finalizer, which is cheap even under emulation.
func mix(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// BootID is a random token that identifies one boot of a guest. It is generated at startup and
// never restored from disk, so a guest that still has the same BootID was resumed rather than
// rebooted.
type BootID [16]byte

// NewBootID returns a random BootID.
func NewBootID() BootID {
	var t BootID
	_, _ = rand.Read(t[:]) // never fails on Linux
	return t
}

func (t BootID) String() string { return hex.EncodeToString(t[:]) }

// ChainHash is the current value of a hash chain over all steps of the workload so far.
type ChainHash [sha256.Size]byte

func (c ChainHash) String() string { return hex.EncodeToString(c[:]) }

// MemorySample is a 32-byte excerpt of the guest's memory.
type MemorySample [32]byte

// InitialChainHash returns the value with which the hash chain starts after a boot. last is the
// chain's value in the last record on disk, or zero if the disks are empty.
func InitialChainHash(last ChainHash, token BootID) ChainHash {
	h := sha256.New()
	h.Write([]byte("start"))
	h.Write(last[:])
	h.Write(token[:])
	return ChainHash(h.Sum(nil))
}

// NextChainHash returns the value of the hash chain after one more step of the workload.
func NextChainHash(previous ChainHash, stepCounter uint64, sample MemorySample) ChainHash {
	h := sha256.New()
	h.Write(previous[:])
	h.Write(binary.LittleEndian.AppendUint64(nil, stepCounter))
	h.Write(sample[:])
	return ChainHash(h.Sum(nil))
}

// GuestStatus is the JSON document that the guest serves over HTTP and on UDP port 7.
type GuestStatus struct {
	Token   string               `json:"token"`
	Counter uint64               `json:"counter"`
	Chain   string               `json:"chain"`
	Boots   uint32               `json:"boots"`          // boots since the disk was empty, including this one
	Uptime  float64              `json:"uptime_seconds"` // by the guest's clock
	Broken  bool                 `json:"broken"`
	Reason  string               `json:"reason,omitempty"`
	Memory  MemoryWorkloadStatus `json:"memory"`
	Disk    DiskLogStatus        `json:"disk"`
	Clock   time.Time            `json:"clock"`
	// Sizes maps disk names to their sizes in bytes, as the guest's kernel sees them.
	Sizes map[string]int64 `json:"sizes"`
}

// MemoryWorkloadStatus reports the size of the workload's memory and the number of pages rewritten.
type MemoryWorkloadStatus struct {
	Pages   uint64 `json:"pages"`
	Written uint64 `json:"written"`
}

// DiskLogStatus reports the progress of the on-disk logs.
type DiskLogStatus struct {
	Disks   int    `json:"disks"`
	Records uint64 `json:"records"` // records written since the disk was empty
	Counter uint64 `json:"counter"` // workload step at which the last record was written; 0 if that was in an earlier boot
}

// ProgressDatagram is the JSON message that the guest sends over UDP after every step of its
// workload. Tests capture these messages to see when and where the guest runs.
type ProgressDatagram struct {
	Token   string `json:"token"`
	Counter uint64 `json:"counter"`
	Chain   string `json:"chain"`
	Broken  bool   `json:"broken"`
	Clock   int64  `json:"clock"` // guest's wall clock, ns since 1970
}
