package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"vmctl/ha"
	"vmctl/node/transport"
)

const (
	listenAddr = "127.0.0.1:7441"
	settleTime = 15 * time.Second // wait after the last link is established
)

func readToken(dir string) (transport.OneTimeToken, error) {
	data, err := os.ReadFile(filepath.Join(dir, "token"))
	if err != nil {
		return transport.OneTimeToken{}, err
	}
	return transport.ParseOneTimeToken(strings.TrimSpace(string(data)), transport.WitnessToken)
}

// startWitness starts the witness and waits until it is ready. stop terminates the process.
func startWitness(ctx context.Context, dir string) (pid int, stop func(), err error) {
	cmd := exec.CommandContext(ctx, *binary, "witness", "run", "--state-dir", dir, "--listen", listenAddr, "--name", "w")
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	log, err := cmd.StderrPipe()
	if err != nil {
		return 0, nil, err
	}
	if err := cmd.Start(); err != nil {
		return 0, nil, err
	}
	lines := bufio.NewReader(log)
	for line := ""; err == nil && !strings.Contains(line, "witness is ready"); {
		line, err = lines.ReadString('\n')
	}
	if err != nil {
		return 0, nil, errors.Join(fmt.Errorf("the witness did not start: %w", err), cmd.Wait())
	}
	read := make(chan struct{})
	go func() { defer close(read); _, _ = io.Copy(io.Discard, lines) }()
	return cmd.Process.Pid, func() {
		_ = cmd.Process.Signal(syscall.SIGTERM)
		<-read
		_ = cmd.Wait()
	}, nil
}

// measure connects n pairs to a new witness and measures its resource use.
func measure(ctx context.Context, n int) (f result, err error) {
	dir, err := os.MkdirTemp("", "bench-witness-")
	if err != nil {
		return f, err
	}
	defer os.RemoveAll(dir)
	pid, stop, err := startWitness(ctx, dir)
	if err != nil {
		return f, err
	}
	defer stop()
	var answers heartbeatStats
	var nodes sync.WaitGroup
	defer nodes.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	pairs, err := enrolPairs(ctx, n, dir)
	if err != nil {
		return f, err
	}
	for i, p := range pairs {
		if err := addPair(ctx, p, i < *cores, dir, &answers, &nodes); err != nil {
			return f, err
		}
		if i%16 == 15 { // pace the connections: the witness limits concurrent handshakes per address
			if err := waitForLinks(ctx, pid, 2*i-4); err != nil {
				return f, err
			}
		}
	}
	if err := waitForLinks(ctx, pid, 2*n); err != nil {
		return f, err
	}
	time.Sleep(settleTime)
	if err := resetPeakRSS(pid); err != nil {
		return f, err
	}
	before, err := readUsage(pid)
	if err != nil {
		return f, err
	}
	answers.take()
	time.Sleep(*window)
	after, err := readUsage(pid)
	if err != nil {
		return f, err
	}
	f = result{pairs: n, span: after.at.Sub(before.at), before: before, after: after}
	f.sent, f.latencies = answers.take()
	return f, nil
}

// enrolPairs creates n pairs of identities and enrols them with the witness.
func enrolPairs(ctx context.Context, n int, dir string) (pairs [][2]*transport.TLSIdentity, err error) {
	for i := range n {
		a, b, err := newIdentityPair(fmt.Sprintf("shop%d", i))
		if err != nil {
			return nil, err
		}
		if err := enrol(ctx, a, listenAddr, dir); err != nil {
			return nil, err
		}
		pairs = append(pairs, [2]*transport.TLSIdentity{a, b})
	}
	return pairs, nil
}

func addPair(ctx context.Context, ids [2]*transport.TLSIdentity, realCore bool, dir string, answers *heartbeatStats, nodes *sync.WaitGroup) error {
	token, err := readToken(dir)
	if err != nil {
		return err
	}
	to := transport.DialTarget{Addr: listenAddr, Fingerprint: token.Fingerprint}
	a, err := newNode(ctx, ids[0], ids[1], to, answers)
	if err != nil {
		return err
	}
	b, err := newNode(ctx, ids[1], ids[0], to, answers)
	if err != nil {
		return err
	}
	a.peer, b.peer = b, a
	owns := map[*node]int{a: (*guests + 1) / 2, b: *guests / 2}
	for n, guests := range owns {
		delay := rand.N(ha.DefaultLeaseTiming().Lease / 3) // real hosts are not synchronized
		nodes.Go(func() {
			if realCore {
				n.run(ctx, guests, delay)
			} else {
				n.sendHeartbeats(ctx, ha.NodeID(transport.WitnessID(token.Fingerprint)), guests, delay)
			}
			n.links.WaitClosed()
		})
	}
	return nil
}
