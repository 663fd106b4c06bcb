package guard

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
)

// KillUnresponsive kills an unresponsive guard together with its QEMU, because such a guard could
// not freeze QEMU when the lease expires. On success both processes have exited. ErrNoGuard and
// ErrGone mean the same as for Attach.
func KillUnresponsive(ctx context.Context, configPath string) error {
	l, err := readLaunch(configPath)
	if errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("kill guard: %w: %w", ErrNoGuard, err)
	}
	if err != nil {
		return fmt.Errorf("kill guard: %w", err)
	}
	if err := killGuardAndChildren(ctx, l); err != nil {
		return fmt.Errorf("kill the guard of %s: %w", l.Guest.Name, err)
	}
	return nil
}

// UnresponsiveGuardMessage returns a message for the user about the unresponsive guard of the QEMU with
// this pid.
func UnresponsiveGuardMessage(qemuPID int) string {
	const text = "its guard does not answer"
	if pid := parentPID(fmt.Sprintf("/proc/%d/stat", qemuPID)); pid > 1 {
		return fmt.Sprintf("%s; if that process was stopped, resume it with `kill -CONT %d`", text, pid)
	}
	return text
}

func killGuardAndChildren(ctx context.Context, l LaunchConfig) error {
	var d net.Dialer
	conn, err := d.DialContext(ctx, "unixpacket", l.Socket)
	if err != nil {
		if isGuardGone(err) {
			err = &QEMUExitedError{Detail: err.Error()}
		}
		return err
	}
	defer conn.Close()
	cred, err := peerCred(conn.(*net.UnixConn)) // identifies the listening process
	if err != nil {
		return err
	}
	pid := int(cred.Pid)
	guard, err := openProcess(pid)
	if err != nil {
		return &QEMUExitedError{Detail: err.Error()}
	}
	defer guard.close()
	// Read the command line after opening the pidfd, so that the check applies to the process that
	// will be killed.
	line, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	if err != nil || !bytes.Contains(line, []byte("guard\x00"+l.ConfigPath+"\x00")) {
		return fmt.Errorf("socket %s belongs to process %d, which is not this guest's guard: remove it manually", l.Socket, pid)
	}
	children, err := openChildren(pid)
	if err != nil {
		return err
	}
	defer func() {
		for _, c := range children {
			c.close()
		}
	}()
	for _, p := range append(children, guard) {
		if err := p.kill(); err != nil {
			return err
		}
		if err := waitProcess(ctx, p); err != nil {
			return err
		}
	}
	return nil
}

// waitProcess waits until the process exits or ctx is canceled.
func waitProcess(ctx context.Context, p *process) error {
	stop := context.AfterFunc(ctx, p.close)
	defer stop()
	if err := p.wait(); err != nil {
		return errors.Join(ctx.Err(), err)
	}
	return nil
}

// openChildren opens a pidfd for each child of parent.
func openChildren(parent int) (list []*process, err error) {
	stats, err := filepath.Glob("/proc/[0-9]*/stat")
	if err != nil {
		return nil, err
	}
	for _, path := range stats {
		pid, err := strconv.Atoi(filepath.Base(filepath.Dir(path)))
		if err != nil || parentPID(path) != parent {
			continue
		}
		p, err := openProcess(pid)
		if err != nil {
			continue // the process has exited
		}
		if parentPID(path) != parent { // the pid was reused
			p.close()
			continue
		}
		list = append(list, p)
	}
	return list, nil
}

// parentPID reads the parent's pid from a /proc/PID/stat file. It returns 0 if the process has
// exited.
func parentPID(statPath string) int {
	data, err := os.ReadFile(statPath)
	if err != nil {
		return 0
	}
	fields := strings.Fields(string(data[bytes.LastIndexByte(data, ')')+1:]))
	if len(fields) < 2 {
		return 0
	}
	pid, err := strconv.Atoi(fields[1])
	if err != nil {
		return 0
	}
	return pid
}
