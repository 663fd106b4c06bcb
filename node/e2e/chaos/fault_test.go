//go:build long

package chaos

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"syscall"
	"time"

	"vmctl/packaging/lab"
)

// fault is one scheduled failure.
type fault struct {
	kind     string
	host     string        // o (current owner), s (standby) or w (witness); resolved to a, b or w on injection
	gap      time.Duration // delay after the start of the previous fault
	duration time.Duration // time until the fault is ended
}

func (f fault) String() string {
	return fmt.Sprintf("%s on %s, ended after %v", f.kind, f.host, f.duration.Round(time.Millisecond))
}

// faultKind is a kind of fault. Each letter in targets is a role: o (owner), s (standby) or
// w (witness). A fault hits the role of a randomly chosen letter, so repeating a letter makes that
// role more likely.
type faultKind struct {
	name        string
	weight      int
	targets     string
	maxDuration time.Duration // the minimum is a tenth of this
}

// hostFaults are the faults of TestChaos.
var hostFaults = []faultKind{
	{"kill-agent", 3, "oos", 6 * time.Second},
	{"stop-agent", 3, "oos", 6 * time.Second},
	{"restart-agent", 2, "oos", time.Second},
	{"kill-guard", 1, "oooos", 0},
	// Only the guard enforces a lease, so a guard that is suspended for longer than the failover
	// safety margin must not coincide with a partition. See isExclusive.
	{"stop-guard", 1, "oooos", 3 * time.Second},
	{"kill-qemu", 1, "oooos", 0},
	{"stop-qemu", 2, "oooos", 5 * time.Second},
	{"kill-witness", 1, "w", 6 * time.Second},
	{"stop-witness", 1, "w", 6 * time.Second},
	{"power-cut", 4, "oos", 8 * time.Second},
	{"power-cut", 1, "w", 6 * time.Second},
	{"cable-cut", 3, "oosw", 6 * time.Second},
	{"drop-from-peer", 2, "oos", 6 * time.Second},
	{"drop-from-witness", 1, "oos", 6 * time.Second},
	{"slow-link", 2, "oos", 6 * time.Second},
	{"full-disk", 2, "oos", 5 * time.Second},
	{"full-disk", 1, "w", 5 * time.Second},
	{"full-ram", 2, "oos", 5 * time.Second},
	{"pause", 1, "os", 4 * time.Second},
	{"stop", 1, "os", 2 * time.Second},
	{"maintenance", 2, "oos", 6 * time.Second},
}

// componentFaults are the faults of TestComponentChaos. Most of them last for long enough that vmctl
// acts.
var componentFaults = []faultKind{
	{"uplink-cut", 4, "oos", 16 * time.Second},
	{"direct-cable-cut", 3, "o", 10 * time.Second},
	{"disk-errors", 3, "oos", 6 * time.Second},
	{"disk-read-only", 1, "oos", 6 * time.Second},
	{"disk-vanished", 1, "oos", 6 * time.Second},
	{"disk-hang", 3, "oos", 16 * time.Second},
	{"power-cut", 2, "oos", 8 * time.Second},
	{"kill-agent", 1, "oos", 6 * time.Second},
	{"kill-witness", 1, "w", 6 * time.Second},
}

// sharedStorageFaults are the faults of TestSharedStorageChaos.
var sharedStorageFaults = []faultKind{
	{"storage-cut", 4, "oos", 25 * time.Second},
	{"uplink-cut", 3, "oos", 25 * time.Second},
	{"direct-cable-cut", 1, "o", 10 * time.Second},
	{"power-cut", 3, "oos", 8 * time.Second},
	{"kill-agent", 2, "oos", 6 * time.Second},
	{"kill-qemu", 1, "o", 0},
	{"kill-witness", 1, "w", 6 * time.Second},
	{"migration", 3, "o", 0},
}

// isExclusive reports whether a fault of this kind must be alone in its batch, because vmctl does
// not claim to tolerate it in combination with other faults.
func isExclusive(kind string) bool { return kind == "stop-guard" }

// maxGap is the longest time between the starts of two consecutive faults.
const maxGap = 4 * time.Second

// schedule generates random faults from a seed.
type schedule struct {
	*rand.Rand
	kinds              []faultKind
	minBatch, maxBatch int
}

func newSchedule(seed uint64, kinds []faultKind, minBatch, maxBatch int) schedule {
	return schedule{rand.New(rand.NewPCG(seed, 1)), kinds, minBatch, maxBatch}
}

func (s schedule) next() fault {
	total := 0
	for _, k := range s.kinds {
		total += k.weight
	}
	draw := s.IntN(total)
	for _, k := range s.kinds {
		if draw -= k.weight; draw >= 0 {
			continue
		}
		at := s.IntN(len(k.targets))
		f := fault{kind: k.name, host: k.targets[at : at+1], gap: time.Duration(s.Int64N(int64(maxGap)))}
		if k.maxDuration > 0 {
			f.duration = k.maxDuration/10 + time.Duration(s.Int64N(int64(k.maxDuration)*9/10))
		}
		return f
	}
	return fault{}
}

// batch returns up to n faults that are injected and then healed together.
func (s schedule) batch(n int) (faults []fault) {
	for range min(n, s.minBatch+s.IntN(s.maxBatch-s.minBatch+1)) {
		f := s.next()
		if isExclusive(f.kind) && len(faults) > 0 {
			break
		}
		faults = append(faults, f)
		if isExclusive(f.kind) {
			break
		}
	}
	return faults
}

// supervisedHost is a lab host with a power switch and a stand-in for systemd, which restarts the
// agent whenever it exits.
type supervisedHost struct {
	*lab.Host
	log func(string, ...any)

	mu              sync.Mutex
	on              bool
	restartAt       time.Time // the agent is not started before this time
	exitExpected    bool      // the agent's exit was caused by the test, or is already counted
	unexpectedExits int       // exits that the test did not cause
}

// restartDelay matches RestartSec of the packaged systemd unit.
const restartDelay = 200 * time.Millisecond

// supervise restarts the agent whenever it exits, until ctx is done.
func (p *supervisedHost) supervise(ctx context.Context) {
	ticker := time.NewTicker(20 * time.Millisecond)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			p.restartIfExited()
		}
	}
}

func (p *supervisedHost) restartIfExited() {
	p.mu.Lock()
	defer p.mu.Unlock()
	select {
	case <-p.AgentExited():
	default:
		return
	}
	if !p.on {
		return
	}
	if !p.exitExpected {
		p.exitExpected, p.unexpectedExits = true, p.unexpectedExits+1
		p.log("agent of %s ENDED BY ITSELF; its last words: %s", p.Name, lab.TailFile(p.AgentLogPath(), 2))
		p.restartAt = time.Now().Add(restartDelay)
	}
	if time.Now().Before(p.restartAt) {
		return
	}
	if err := p.StartAgentNoWait(); err != nil {
		p.log("agent of %s not started: %v", p.Name, err)
		return
	}
	p.exitExpected = false
}

// killAgent sends a signal to the agent and delays its restart by at least downtime. It reports
// whether the signal was sent.
func (p *supervisedHost) killAgent(s syscall.Signal, downtime time.Duration) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.on || p.exitExpected {
		return false
	}
	if p.SignalAgent(s) != nil {
		return false
	}
	p.exitExpected, p.restartAt = true, time.Now().Add(max(downtime, restartDelay))
	return true
}

// cutPower cuts the host's power and reports whether the host was on.
func (p *supervisedHost) cutPower(ctx context.Context) (bool, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.on {
		return false, nil
	}
	p.on = false
	return true, p.PowerCut(ctx)
}

// restorePower powers the host on again; supervise then starts the agent.
func (p *supervisedHost) restorePower(ctx context.Context) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.on {
		return nil
	}
	p.on, p.exitExpected, p.restartAt = true, true, time.Time{}
	return p.PlugNetwork(ctx)
}

// signalProcess sends a signal to the host's process of the given kind, such as "qemu" or "guard".
// It returns the PID, or 0 if there is no such process.
func (p *supervisedHost) signalProcess(ctx context.Context, kind string, s syscall.Signal) int {
	list, err := p.Processes(ctx)
	if err != nil {
		return 0
	}
	for _, process := range list {
		if process.IsKind(kind) && syscall.Kill(process.PID, s) == nil {
			return process.PID
		}
	}
	return 0
}
