package replication

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/pprof"
	"syscall"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/replication/mirror"
	"vmctl/node/replication/undo"
	"vmctl/node/transport"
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
func startChild(ctx context.Context, program, role string, config childConfig, ready any) (_ *child, err error) {
	c := &child{cmd: exec.Command(program, Flags.Name())}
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

// childConfig configures a child. A primary uses the fields up to Profile, a secondary those from Size to
// Replica, and a proxy the last two.
type childConfig struct {
	Arm, Image              string
	Monitor, Target, Export string
	Peer                    transport.DialTarget
	Size                    int64
	Identity                transport.Credentials
	Profile                 string // directory for a CPU profile, or ""
	Replica                 string // path of the replica image
	From, To                string // the Unix socket that the proxy listens on, and the TCP address that it forwards to
}

// runChild decodes the configuration that startChild sent, and plays a role until standard input is closed.
func runChild(ctx context.Context, role string) error {
	var config childConfig
	in := bufio.NewReader(os.Stdin)
	line, err := in.ReadBytes('\n')
	if err = errors.Join(err, json.Unmarshal(line, &config)); err != nil {
		return err
	}
	runCtx, cancel := context.WithCancel(ctx)
	go func() { // exits with the process at the latest
		_, _ = io.Copy(io.Discard, in)
		cancel()
	}()
	if config.Profile != "" {
		file, err := os.Create(filepath.Join(config.Profile, role+".pprof"))
		if err != nil {
			return err
		}
		defer file.Close()
		if err := pprof.StartCPUProfile(file); err != nil {
			return err
		}
		defer pprof.StopCPUProfile()
	}
	switch role {
	case roleOwner:
		return runPrimary(ctx, runCtx, config)
	case rolePeer:
		return runSecondary(runCtx, config)
	}
	return runProxy(runCtx, config)
}

// reportReady sends the ready message that startChild waits for.
func reportReady(ready any) error { return json.NewEncoder(os.Stdout).Encode(ready) }

const (
	guestName = "bench"
	diskName  = "d0"
)

// runSecondary maintains a disk replica in the same way as the peer's agent: it applies writes,
// keeps the undo log and commits each marker.
func runSecondary(ctx context.Context, config childConfig) (err error) {
	disk, err := undo.Open(config.Replica, config.Size)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, disk.Close()) }()
	quiet := slog.New(slog.DiscardHandler)
	receiver := mirror.NewReceiver(mirror.ReceiverOptions{Guest: guestName, Disks: map[string]*undo.Disk{diskName: disk}}, quiet)
	defer receiver.Stop()
	identity, err := transport.ParseTLSIdentity(config.Identity)
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	server := &transport.Server{
		Self: identity.Node,
		Authorizer: transport.NodeAuthorizer{
			Identity:    func() *transport.TLSIdentity { return identity },
			CheckMember: func(string) error { return nil },
		},
		Handlers: map[string]transport.ConnHandler{
			connPurpose: func(ctx context.Context, conn *wire.Conn, _ wire.Hello) { _ = receiver.Serve(ctx, conn) },
		},
		Log: quiet,
	}
	if err := reportReady(listener.Addr().String()); err != nil {
		return err
	}
	committing := make(chan error, 1)
	go func() { committing <- commitMarkers(ctx, receiver, disk) }()
	return errors.Join(server.Serve(ctx, listener), <-committing)
}

// commitMarkers does the disk work of a checkpoint commit for each checkpoint marker from the
// primary: it syncs the replica and trims the undo log.
func commitMarkers(ctx context.Context, receiver *mirror.Receiver, disk *undo.Disk) error {
	for newest := uint64(0); ; {
		err := receiver.WaitForMarker(ctx, newest+1)
		switch {
		case ctx.Err() != nil:
			return nil
		case errors.Is(err, mirror.ErrLinkLost): // no primary runs between two replication methods
			time.Sleep(20 * time.Millisecond)
			continue
		case err != nil:
			return err
		}
		marks := disk.RollbackMarkers()
		newest = marks[len(marks)-1]
		if err := errors.Join(receiver.SyncToMarker(), disk.DropRollbackMarkersBefore(newest)); err != nil {
			return err
		}
	}
}

// runProxy forwards bytes between QEMU and the mirror target, in the position that vmctl's primary
// occupies. It adds no encryption, ordering or deadlines, so it shows the baseline cost of an extra
// process in the data path.
func runProxy(ctx context.Context, config childConfig) error {
	listener, err := net.Listen("unix", config.From)
	if err != nil {
		return err
	}
	defer listener.Close()
	if err := reportReady("listens"); err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, func() { listener.Close() })
	defer stop()
	near, err := listener.Accept()
	if err != nil {
		return err
	}
	defer near.Close()
	far, err := net.Dial("tcp", config.To)
	if err != nil {
		return err
	}
	defer far.Close()
	defer context.AfterFunc(ctx, func() { near.Close(); far.Close() })() // the proxy is stopped before QEMU
	done := make(chan error, 2)
	for _, direction := range [][2]net.Conn{{near, far}, {far, near}} {
		go func() { done <- forward(direction[0], direction[1]) }()
	}
	err = <-done // when QEMU disconnects, both directions end
	if ctx.Err() != nil {
		return ignoreClosed(<-done)
	}
	return errors.Join(err, ignoreClosed(near.Close()), ignoreClosed(far.Close()), ignoreClosed(<-done)) // the stop may have closed them meanwhile
}

// forward copies through a user-space buffer, because io.Copy would use splice.
func forward(from, to net.Conn) error {
	buf := make([]byte, 256<<10)
	for {
		n, err := from.Read(buf)
		if n > 0 {
			if _, err := to.Write(buf[:n]); err != nil {
				return err
			}
		}
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
	}
}

func ignoreClosed(err error) error {
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}
