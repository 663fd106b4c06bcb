package vm

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"sync"
	"time"
)

// vcpuQueryTimeout is short, because the callers can do without the answer.
const vcpuQueryTimeout = time.Second

func (m *Machine) queryVCPUThreads() (threads []int, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), vcpuQueryTimeout)
	defer cancel()
	var cpus []struct {
		Thread int `json:"thread-id"`
	}
	if err := m.monitor.Execute(ctx, "query-cpus-fast", nil, &cpus); err != nil {
		return nil, err
	}
	for _, cpu := range cpus {
		threads = append(threads, cpu.Thread)
	}
	return threads, nil
}

// vcpuThreads holds the open stat file of each vCPU's thread.
type vcpuThreads struct {
	mu       sync.Mutex
	stats    []*os.File
	openedAt time.Time
}

// vcpuListLifetime is how long the list of vCPUs is used. A guest gives up a vCPU at a time of its choice.
const vcpuListLifetime = 10 * time.Second

// IsIdle reports whether all vCPUs are asleep at this instant. It reports false if that is unknown.
func (m *Machine) IsIdle() bool {
	v := &m.vcpus
	v.mu.Lock()
	defer v.mu.Unlock()
	if time.Since(v.openedAt) > vcpuListLifetime {
		v.closeFiles()
		threads, _ := m.queryVCPUThreads()
		for _, thread := range threads {
			if stat, err := os.Open(fmt.Sprintf("/proc/%d/task/%d/stat", m.guard.QEMUPID(), thread)); err == nil {
				v.stats = append(v.stats, stat)
			}
		}
		v.openedAt = time.Now()
	}
	for _, stat := range v.stats {
		var head [64]byte
		if n, _ := stat.ReadAt(head[:], 0); n > 0 && !isAsleep(head[:n]) {
			return false
		}
	}
	return len(v.stats) > 0
}

// isAsleep reads a thread's state from the start of its stat file. The state follows the name, which may itself
// contain parentheses.
func isAsleep(stat []byte) bool {
	return bytes.HasPrefix(stat[bytes.LastIndexByte(stat, ')')+1:], []byte(" S"))
}

func (v *vcpuThreads) close() {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.closeFiles()
}

func (v *vcpuThreads) closeFiles() {
	for _, stat := range v.stats {
		_ = stat.Close() // opened read-only
	}
	v.stats, v.openedAt = nil, time.Time{}
}
