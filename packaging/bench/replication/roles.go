package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"syscall"
	"time"
)

// The primary and the secondary run in separate processes, as agents do. Each process is this
// program, or another build of it, with its role set in the environment.
const (
	roleVariable = "VMCTL_BENCH_ROLE"
	roleOwner    = "owner"
	rolePeer     = "peer"
	roleCopier   = "copier"
)

// child is a child process that acts as primary, secondary or proxy. It runs until its standard
// input is closed.
type child struct {
	cmd *exec.Cmd
	in  io.WriteCloser
}

// childExitTimeout limits how long a child may take to exit after its input is closed.
const childExitTimeout = 10 * time.Second

// startChild starts a child, sends it config, and decodes the child's ready message into ready. If
// ctx is cancelled before that message arrives, the child is killed.
func startChild(ctx context.Context, program, role string, config, ready any) (_ *child, err error) {
	c := &child{cmd: exec.Command(program)}
	c.cmd.Env = append(os.Environ(), roleVariable+"="+role)
	c.cmd.Stderr = os.Stderr
	c.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if c.in, err = c.cmd.StdinPipe(); err != nil {
		return nil, err
	}
	out, err := c.cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := c.cmd.Start(); err != nil {
		return nil, err
	}
	kill := context.AfterFunc(ctx, func() { _ = c.cmd.Process.Kill() })
	if err = json.NewEncoder(c.in).Encode(config); err == nil {
		err = json.NewDecoder(out).Decode(ready)
	}
	if !kill() {
		err = errors.Join(err, ctx.Err())
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("start the %s: %w", role, err), c.stop())
	}
	return c, nil
}

// stop closes the child's input and waits for the child to exit. After childExitTimeout it kills
// the child and returns an error.
func (c *child) stop() error {
	defer time.AfterFunc(childExitTimeout, func() { _ = c.cmd.Process.Kill() }).Stop()
	return errors.Join(c.in.Close(), c.cmd.Wait())
}

// readConfig decodes the configuration that startChild sent. The returned context is cancelled when
// standard input is closed.
func readConfig(ctx context.Context, config any) (context.Context, error) {
	in := bufio.NewReader(os.Stdin)
	line, err := in.ReadBytes('\n')
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	go func() { // exits with the process at the latest
		_, _ = io.Copy(io.Discard, in)
		cancel()
	}()
	return ctx, json.Unmarshal(line, config)
}

// reportReady sends the ready message that startChild waits for.
func reportReady(ready any) error { return json.NewEncoder(os.Stdout).Encode(ready) }
