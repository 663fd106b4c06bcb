package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/bench/samples"
	"vmctl/packaging/lab"
)

// waitTimeout limits every wait for the guest.
const waitTimeout = 5 * time.Minute

// smallRequest has a reply of one byte. The guest's status page would take the emulated guest longer than a checkpoint.
const smallRequest = "/bytes?n=1"

// bulkSize is the size in bytes of a bulk download or upload.
const bulkSize = 4 << 20

// quietArgs is the kernel argument that limits the test guest's workload to one disk write and one
// status datagram per second.
const quietArgs = "guest.rate=1"

// pair is a two-host lab with a guest on host a.
type pair struct {
	lab  *lab.Lab
	uuid string
}

// newPair creates the guest with protection ft, on which its hardware depends. If filled is set, the guest uses most of its memory.
func newPair(ctx context.Context, binary string, files lab.GuestBootFiles, k guestConfig, filled bool) (_ *pair, err error) {
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, l.Close())
		}
	}()
	if err := l.A.WriteAgentConfig("verbose: true\n"); err != nil { // log the checkpoint step times
		return nil, err
	}
	if err := errors.Join(l.MountHugePageTmpfsOnNodes(int64(k.RAM)<<20), l.FormCluster(ctx)); err != nil {
		return nil, err
	}
	// With the default GOGC the workload's heap would grow to twice its live size, which exceeds
	// the guest's RAM.
	line := fmt.Sprintf("%s guest.agent=1 GOGC=25 guest.memory=32M guest.dirty=%dK", lab.GuestKernelCmdline(), max(64, k.Load<<10))
	if k.Load == 0 {
		line += " " + quietArgs
	}
	if filled {
		line += " guest.idle=3400M GOMEMLIMIT=3550MiB"
	}
	v, err := l.A.CreateGuest(ctx, files, "--memory", fmt.Sprint(k.RAM, "M"), "--cpus", strconv.Itoa(k.CPUs), "--append", line,
		"--initrd", files.GuestAgentInitrd, "--protection", "ft")
	if err != nil {
		return nil, err
	}
	if _, err := l.A.RunVmctl(ctx, "vm", "set", lab.GuestName, "--protection", "none"); err != nil { // boots faster
		return nil, err
	}
	_, err = l.WaitForGuestResponse(ctx, waitTimeout)
	return &pair{l, v.UUID}, err
}

// protect sets the guest's protection level, and waits until it is in effect.
func protect(ctx context.Context, owner *lab.Host, level string, flags ...string) error {
	if _, err := owner.RunVmctl(ctx, append([]string{"vm", "set", lab.GuestName, "--protection", level}, flags...)...); err != nil {
		return err
	}
	_, err := owner.WaitForGuestState(ctx, waitTimeout, func(v api.VM) error {
		if v.Protection.Level != "none" && (v.Protection.Now != v.Protection.Level || v.RPOSeconds == nil) {
			return errors.New("the guest is not protected yet")
		}
		return nil
	})
	return err
}

// manyClients is the number of clients with which throughput is measured.
const manyClients = 8

// measureThroughput returns the requests per second of manyClients.
func measureThroughput(l *lab.Lab) (rate float64, err error) {
	var clients sync.WaitGroup
	counts, errs := make([]int, manyClients), make([]error, manyClients)
	began := time.Now()
	for i := range manyClients {
		conn, reader, err := dial(l, lab.GuestAddr)
		if errs[i] = err; err != nil {
			break
		}
		clients.Go(func() {
			defer conn.Close()
			waits, err := measureLatency(conn, reader)
			counts[i], errs[i] = len(waits), err
		})
		began = time.Now()
	}
	clients.Wait()
	for _, n := range counts {
		rate += float64(n) / time.Since(began).Seconds()
	}
	return rate, errors.Join(errs...)
}

// measureWith applies a protection level to the guest and measures latency, throughput and host
// load.
func (p *pair) measureWith(ctx context.Context, level string) (s bufferingSample, err error) {
	s.Level, s.Time = level, time.Now()
	owner := p.lab.A
	if err := protect(ctx, owner, level); err != nil {
		return s, err
	}
	idle, _ := os.Stat(owner.AgentLogPath())
	time.Sleep(3 * time.Second)
	idleSteps, _ := stepMedians(string(lab.ReadFileFrom(owner.AgentLogPath(), idle.Size())))
	s.IdlePause = idleSteps["pause"]
	if s.Rate, err = measureThroughput(p.lab); err != nil {
		return s, err
	}
	conn, reader, err := dial(p.lab, lab.GuestAddr)
	if err != nil {
		return s, err
	}
	defer conn.Close()
	log, _ := os.Stat(owner.AgentLogPath())
	busy, sent, began := cpuTime(owner.AgentProcess().Pid), p.bytesSent(ctx), time.Now()
	waits, err := measureLatency(conn, reader)
	if err != nil {
		return s, err
	}
	seconds := time.Since(began).Seconds()
	s.Median, s.P99 = samples.Median(waits), samples.Quantile(waits, 0.99)
	s.CPU = (cpuTime(owner.AgentProcess().Pid) - busy).Seconds() / seconds
	s.Link = float64(p.bytesSent(ctx)-sent) / 1e6 / seconds
	var checkpoints int
	s.Steps, checkpoints = stepMedians(string(lab.ReadFileFrom(owner.AgentLogPath(), log.Size())))
	s.Checkpoints = float64(checkpoints) / seconds
	began = time.Now()
	n, err := fetch(conn, reader, fmt.Sprintf("/bytes?n=%d", bulkSize), nil)
	if err == nil && n != bulkSize {
		err = fmt.Errorf("received %d bytes, want %d", n, bulkSize)
	}
	if err != nil {
		return s, err
	}
	s.Bulk, began = float64(n)/1e6/time.Since(began).Seconds(), time.Now()
	_, err = fetch(conn, reader, "/bytes?n=1", make([]byte, bulkSize))
	s.In = bulkSize / 1e6 / time.Since(began).Seconds()
	return s, err
}

// dial opens an HTTP connection to a guest from the switch's network namespace.
func dial(l *lab.Lab, address string) (conn net.Conn, reader *bufio.Reader, err error) {
	err = lab.RunInNetNamespace(l.SwitchNetNamespace(), func() (err error) {
		conn, err = net.DialTimeout("tcp", address+":80", waitTimeout)
		return err
	})
	return conn, bufio.NewReader(conn), err
}

// measureLatency sends requests sequentially for the -span duration and returns the latency of each
// in milliseconds.
func measureLatency(conn net.Conn, reader *bufio.Reader) (waits []float64, err error) {
	for began := time.Now(); time.Since(began) < *requestDuration; {
		asked := time.Now()
		if _, err := fetch(conn, reader, smallRequest, nil); err != nil {
			return nil, err
		}
		waits = append(waits, float64(time.Since(asked).Microseconds())/1000)
	}
	return waits, nil
}

// fetch sends one HTTP request, as a POST if body is not empty, and returns the size of the
// response body.
func fetch(conn net.Conn, reader *bufio.Reader, path string, body []byte) (int64, error) {
	method := "GET"
	if len(body) > 0 {
		method = "POST"
	}
	if _, err := fmt.Fprintf(conn, "%s %s HTTP/1.1\r\nHost: guest\r\nContent-Length: %d\r\n\r\n", method, path, len(body)); err != nil {
		return 0, err
	}
	if _, err := conn.Write(body); err != nil {
		return 0, err
	}
	response, err := http.ReadResponse(reader, nil)
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	return io.Copy(io.Discard, response.Body)
}

// bytesSent returns the number of bytes that the guest's host has transmitted so far, or 0 on
// error.
func (p *pair) bytesSent(ctx context.Context) int64 {
	out, err := exec.CommandContext(ctx, "ip", "netns", "exec", p.lab.SwitchNetNamespace(), "cat", "/sys/class/net/p"+p.lab.A.Name+"/statistics/rx_bytes").Output()
	if err != nil {
		return 0
	}
	n, _ := strconv.ParseInt(strings.TrimSpace(string(out)), 10, 64)
	return n
}

// cpuTime returns a process's utime + stime, or 0 on error.
func cpuTime(pid int) time.Duration {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0
	}
	fields := strings.Fields(string(text[strings.LastIndexByte(string(text), ')')+1:]))
	var ticks int64
	for _, field := range fields[11:13] { // utime, stime
		n, _ := strconv.ParseInt(field, 10, 64)
		ticks += n
	}
	return time.Duration(ticks) * 10 * time.Millisecond
}
