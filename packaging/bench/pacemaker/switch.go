package pacemaker

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"time"

	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
)

// FenceRequest records a fence agent's request to power a host off.
type FenceRequest struct {
	Host            string
	Asked, Answered time.Time
	WasOn           bool // Pacemaker fenced a host that was still running
}

// powerSwitch tracks the hosts' power state and serves fence agents over TCP. mu serializes fence
// requests with the benchmark's own power operations.
type powerSwitch struct {
	listener net.Listener
	hosts    map[string]*lab.Host
	tasks    sync.WaitGroup

	mu       sync.Mutex
	on       map[string]bool
	fenceOps testbed.List[FenceRequest]
}

func (p *Cluster) startSwitch() error {
	s := &powerSwitch{hosts: map[string]*lab.Host{"a": p.A, "b": p.B}, on: map[string]bool{}}
	err := lab.RunInNetNamespace(p.SwitchNetNamespace(), func() (err error) {
		s.listener, err = net.Listen("tcp", net.JoinHostPort(lab.SwitchAddr, "0"))
		return err
	})
	if err != nil {
		return fmt.Errorf("start the power switch: %w", err)
	}
	s.tasks.Go(s.serve)
	p.power = s
	p.OnClose(func() error {
		defer s.tasks.Wait()
		return s.listener.Close()
	})
	return nil
}

func (s *powerSwitch) serve() {
	for {
		conn, err := s.listener.Accept()
		if err != nil {
			return
		}
		s.tasks.Go(func() { s.handle(conn) })
	}
}

func (s *powerSwitch) handle(conn net.Conn) {
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(30 * time.Second))
	line, err := bufio.NewReader(conn).ReadString('\n')
	fields := strings.Fields(line)
	if err != nil || len(fields) != 2 || s.hosts[fields[1]] == nil {
		return
	}
	state := s.execute(fields[0], fields[1], time.Now())
	_, _ = fmt.Fprintln(conn, state)
}

// execute performs a fence agent's action and returns the host's resulting power state, or
// "failed".
func (s *powerSwitch) execute(action, host string, asked time.Time) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if action == "off" {
		op := FenceRequest{Host: host, Asked: asked, WasOn: s.on[host]}
		if op.WasOn {
			if err := s.hosts[host].PowerCut(context.Background()); err != nil {
				return "failed"
			}
			s.on[host] = false
		}
		op.Answered = time.Now()
		s.fenceOps = append(s.fenceOps, op)
	}
	if s.on[host] {
		return "on"
	}
	return "off"
}

// set calls act to power a host on or off, and records the new state if act succeeds.
func (s *powerSwitch) set(host string, on bool, act func() error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	err := act()
	if err == nil {
		s.on[host] = on
	}
	return err
}

// FenceRequests returns the power-off requests that fence agents made after the given time.
func (p *Cluster) FenceRequests(after time.Time) []FenceRequest {
	p.power.mu.Lock()
	defer p.power.mu.Unlock()
	return p.power.fenceOps.Where(func(r FenceRequest) bool { return r.Asked.After(after) })
}
