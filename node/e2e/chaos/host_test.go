//go:build long

package chaos

import (
	"context"
	"sync"
	"syscall"
	"time"

	"vmctl/packaging/lab"
)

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
