//go:build long

package chaos

import (
	"context"
	"sync"
	"syscall"
	"time"

	"vmctl/node/e2e/lab"
)

// supervisedHost is a lab host with a power switch and a stand-in for systemd, which restarts the
// agent whenever it exits.
type power struct {
	*lab.Host
	log func(string, ...any)

	mu      sync.Mutex
	on      bool
	holdOff time.Time // the agent is not started before this time
	meant   bool      // the agent's exit was caused by the test, or is already counted
	deaths  int       // exits that the test did not cause
}

// restartDelay matches RestartSec of the packaged systemd unit.
const restartAfter = 200 * time.Millisecond

// supervise restarts the agent whenever it exits, until ctx is done.
func (p *power) supervise(ctx context.Context) {
	ticker := time.NewTicker(20 * time.Millisecond)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			p.look()
		}
	}
}

func (p *power) look() {
	p.mu.Lock()
	defer p.mu.Unlock()
	select {
	case <-p.Gone():
	default:
		return
	}
	if !p.on {
		return
	}
	if !p.meant {
		p.meant, p.deaths = true, p.deaths+1
		p.log("agent of %s ENDED BY ITSELF; its last words: %s", p.Name, lab.Tail(p.LogFile(), 2))
		p.holdOff = time.Now().Add(restartAfter)
	}
	if time.Now().Before(p.holdOff) {
		return
	}
	if err := p.Launch(); err != nil {
		p.log("agent of %s not started: %v", p.Name, err)
		return
	}
	p.meant = false
}

// killAgent sends a signal to the agent and delays its restart by at least downtime. It reports
// whether the signal was sent.
func (p *power) end(s syscall.Signal, down time.Duration) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.on || p.meant {
		return false
	}
	if p.Signal(s) != nil {
		return false
	}
	p.meant, p.holdOff = true, time.Now().Add(max(down, restartAfter))
	return true
}

// cutPower cuts the host's power and reports whether the host was on.
func (p *power) cut(ctx context.Context) (bool, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.on {
		return false, nil
	}
	p.on = false
	return true, p.PowerCut(ctx)
}

// restorePower powers the host on again; supervise then starts the agent.
func (p *power) back(ctx context.Context) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.on {
		return nil
	}
	p.on, p.meant, p.holdOff = true, true, time.Time{}
	return p.Plug(ctx)
}

// signalProcess sends a signal to the host's process of the given kind, such as "qemu" or "guard".
// It returns the PID, or 0 if there is no such process.
func (p *power) signal(ctx context.Context, what string, s syscall.Signal) int {
	list, err := p.Processes(ctx)
	if err != nil {
		return 0
	}
	for _, process := range list {
		if process.Is(what) && syscall.Kill(process.PID, s) == nil {
			return process.PID
		}
	}
	return 0
}
