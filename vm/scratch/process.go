package scratch

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"syscall"

	"vmctl/vm/nbd"
)

// processName is the name under which a program starts itself as the server.
const processName = "vmctl-scratch"

// listenerFD is the descriptor of the server's listening socket.
const listenerFD = 3

// The server takes over here, so that every program that can start one can also be one, and so that
// it does not pay for the initialization of the agent's packages.
func init() {
	if len(os.Args) != 2 || os.Args[0] != processName {
		return
	}

	if err := runProcess(os.Args[1]); err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
	os.Exit(0)
}

// runProcess serves until the standard input ends, as it does when the agent dies.
func runProcess(encodedConfig string) error {
	var config Config
	if err := json.Unmarshal([]byte(encodedConfig), &config); err != nil {
		return err
	}

	if err := dieWhenFrozen(); err != nil {
		return err
	}

	inherited := os.NewFile(listenerFD, "listener")
	listener, err := net.FileListener(inherited)
	if err := errors.Join(err, inherited.Close()); err != nil {
		return err
	}

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		cancel()
	}()
	return serve(ctx, listener, config, os.Stdout)
}

// Server is the process that serves the scratch files of one guest.
type Server struct {
	command  *exec.Cmd
	lifeline io.Closer // the server's standard input, which also ends when this process dies
	status   io.Reader
	socket   string

	failed  chan struct{}
	failure error                 // set before failed is closed
	aborted atomic.Pointer[error] // the cause that was passed to Abort
}

// Start starts a server on a Unix socket, and returns once it answers. The caller must stop it.
func Start(ctx context.Context, socket string, config Config) (*Server, error) {
	s := &Server{socket: socket, failed: make(chan struct{})}
	err := s.startProcess(config)
	if err != nil {
		return nil, fmt.Errorf("start the server of the scratch files: %w", err)
	}

	ready := make(chan struct{})
	go func() {
		reason := readStatus(s.status, ready)
		s.failure = fmt.Errorf("keep the data that the guest overwrites in %s: %s", config.Dir, reason)
		if cause := s.aborted.Load(); cause != nil {
			s.failure = *cause
		}
		close(s.failed)
		_ = s.command.Wait() // the status has said more than the exit code can
	}()

	select {
	case <-ready:
		return s, nil
	case <-s.failed:
		err = s.failure
	case <-ctx.Done():
		err = context.Cause(ctx)
	}
	s.Stop()
	return nil, err
}

func (s *Server) startProcess(config Config) error {
	encoded, err := json.Marshal(config)
	if err != nil {
		return err
	}

	listener, err := listen(s.socket)
	if err != nil {
		return err
	}
	defer listener.Close()

	// An upgrade may have replaced the file at the program's path.
	s.command = &exec.Cmd{Path: "/proc/self/exe", Args: []string{processName, string(encoded)}, ExtraFiles: []*os.File{listener}, Stderr: os.Stderr}
	// A signal that stops the agent's process group must not stop the guest's writes.
	s.command.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	s.lifeline, err = s.command.StdinPipe()
	if err != nil {
		return err
	}
	s.status, err = s.command.StdoutPipe()
	if err != nil {
		return err
	}
	return s.command.Start()
}

// listen returns a listening socket for another process.
func listen(socket string) (*os.File, error) {
	listener, err := nbd.ListenForQEMU(socket)
	if err != nil {
		return nil, err
	}
	defer listener.Close()

	unixListener := listener.(*net.UnixListener)
	unixListener.SetUnlinkOnClose(false)
	return unixListener.File()
}

// readStatus closes ready when the server is, and returns why the server has ended.
func readStatus(status io.Reader, ready chan<- struct{}) string {
	lines := bufio.NewReader(status)
	line, err := lines.ReadString('\n')
	if line == "\n" {
		close(ready)
		line, err = lines.ReadString('\n')
	}

	if err != nil {
		return fmt.Sprintf("the process %s was killed, or could not run for %v", processName, writeTimeout)
	}
	return strings.TrimSpace(line)
}

// Err returns why the server has ended, or nil while it serves.
func (s *Server) Err() error {
	select {
	case <-s.failed:
		return s.failure
	default:
		return nil
	}
}

// Abort ends the server, and returns once it can answer no reader. Err then returns cause, unless the
// server had already ended.
func (s *Server) Abort(ctx context.Context, cause error) error {
	s.aborted.Store(&cause)
	_ = s.command.Process.Kill() // it may have exited

	select {
	case <-s.failed:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("end the process %s: %w", processName, context.Cause(ctx))
	}
}

// Stop ends the server. It does not wait, because the scratch files' file system may hang.
func (s *Server) Stop() {
	_ = s.lifeline.Close()
	_ = s.command.Process.Kill() // it may have exited
	_ = os.Remove(s.socket)
}
