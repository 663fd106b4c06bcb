package work

import "fmt"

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
