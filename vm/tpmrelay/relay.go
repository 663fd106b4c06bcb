package tpmrelay

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// Config holds the paths of a relay.
type Config struct {
	Socket       string `json:"socket"`        // to which QEMU connects
	SwtpmSocket  string `json:"swtpm_socket"`  // swtpm's control socket; it must exist when QEMU connects
	WorkingState string `json:"working_state"` // swtpm's permanent state, in an empty directory in memory
	DurableState string `json:"durable_state"` // its copy on the drive
	// ReplicatedState ends with the state that the agent has replicated last. While the file HoldMarker exists, responses wait for that.
	ReplicatedState string `json:"replicated_state,omitempty"`
	HoldMarker      string `json:"hold_marker,omitempty"`
}

// Relay serves one QEMU.
type Relay struct {
	config   Config
	log      *slog.Logger
	listener *net.UnixListener
	state    stateKeeper
	workers  sync.WaitGroup

	isCommit atomic.Bool // the guest's last command is one; see replication.go
}

// bufferSize exceeds the size of any TPM command or response, so that each is forwarded in one piece.
const bufferSize = 16 << 10

// failureResponse is a TPM 2.0 response with the code TPM_RC_FAILURE.
var failureResponse = []byte{0x80, 0x01, 0, 0, 0, 10, 0, 0, 0x01, 0x01}

// Listen restores swtpm's state and creates the socket for a QEMU that runs as user. Call it before
// swtpm starts.
func Listen(config Config, user int, log *slog.Logger) (*Relay, error) {
	r := &Relay{config: config, log: log, state: stateKeeper{working: config.WorkingState, durable: config.DurableState}}
	if err := r.state.restore(); err != nil {
		return nil, fmt.Errorf("restore the state of the TPM: %w", err)
	}

	_ = os.Remove(config.Socket) // a guard that was killed leaves it behind
	listener, err := net.ListenUnix("unix", &net.UnixAddr{Name: config.Socket})
	if err != nil {
		r.state.close()
		return nil, fmt.Errorf("create the socket of the TPM: %w", err)
	}
	r.listener = listener

	// Where this is denied, QEMU gets no user of its own either.
	_ = os.Lchown(config.Socket, user, -1)
	return r, nil
}

// Run relays until QEMU or swtpm disconnects, or ctx is done.
func (r *Relay) Run(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	err := r.serve(ctx)
	if !errors.Is(err, io.EOF) && ctx.Err() == nil {
		r.log.Error("the connection between QEMU and swtpm has ended", "error", err)
	}

	cancel()
	r.workers.Wait()
	r.state.close()
}

func (r *Relay) closeWhenDone(ctx context.Context, c io.Closer) {
	r.workers.Go(func() {
		<-ctx.Done()
		_ = c.Close()
	})
}

func (r *Relay) serve(ctx context.Context) error {
	r.closeWhenDone(ctx, r.listener)
	qemu, err := r.listener.AcceptUnix()
	if err != nil {
		return err
	}
	r.closeWhenDone(ctx, qemu)

	swtpm, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: r.config.SwtpmSocket})
	if err != nil {
		return err
	}
	r.closeWhenDone(ctx, swtpm)

	// A control reply confirms nothing to the guest, so a full drive need not stop checkpoints.
	r.workers.Go(func() { r.forwardReplies(ctx, qemu, swtpm, nil) })
	return r.forwardControl(ctx, swtpm, qemu)
}

// forwardControl forwards QEMU's control requests. One of them passes the socket for the guest's
// commands. The kernel discards any descriptor that is passed after that.
func (r *Relay) forwardControl(ctx context.Context, swtpm, qemu *net.UnixConn) error {
	request := make([]byte, bufferSize)
	rights := make([]byte, unix.CmsgLen(4))
	for {
		n, rightsLength, _, _, err := qemu.ReadMsgUnix(request, rights)
		if err != nil {
			return err
		}

		if rightsLength > 0 {
			if err := r.interpose(ctx, swtpm, request[:n], rights[:rightsLength]); err != nil {
				return err
			}
			return forward(swtpm, qemu)
		}
		if _, err := swtpm.Write(request[:n]); err != nil {
			return err
		}
	}
}

// interpose sends request with a socket of the relay in place of the one in rights, and connects the two.
func (r *Relay) interpose(ctx context.Context, control *net.UnixConn, request, rights []byte) error {
	header, data, _, err := unix.ParseOneSocketControlMessage(rights)
	if err != nil {
		return err
	}
	passed, err := unix.ParseUnixRights(&unix.SocketControlMessage{Header: header, Data: data})
	if err != nil || len(passed) != 1 {
		return errors.New("QEMU has not passed a socket for the TPM's commands")
	}
	qemu, err := adoptSocket(passed[0])
	if err != nil {
		return err
	}
	r.closeWhenDone(ctx, qemu)

	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return os.NewSyscallError("socketpair", err)
	}
	defer unix.Close(pair[1])
	swtpm, err := adoptSocket(pair[0])
	if err != nil {
		return err
	}
	r.closeWhenDone(ctx, swtpm)

	r.workers.Go(func() { r.forwardReplies(ctx, qemu, swtpm, failureResponse) })
	r.workers.Go(func() { _ = r.forwardCommands(swtpm, qemu) }) // the control connection ends too, and reports why
	_, _, err = control.WriteMsgUnix(request, unix.UnixRights(pair[1]), nil)
	return err
}

func adoptSocket(fd int) (net.Conn, error) {
	file := os.NewFile(uintptr(fd), "TPM commands")
	defer file.Close()
	return net.FileConn(file)
}

// forward copies requests, and returns io.EOF at their end.
func forward(swtpm, qemu net.Conn) error {
	if _, err := io.Copy(swtpm, qemu); err != nil {
		return err
	}
	return io.EOF
}

// forwardReplies forwards each reply once the state behind it is durable. If that fails, QEMU gets
// refusal instead. Only control replies have no refusal, and they never wait for the replica.
func (r *Relay) forwardReplies(ctx context.Context, qemu, swtpm net.Conn, refusal []byte) {
	defer qemu.Close()

	buffer := make([]byte, bufferSize)
	isFailing := false
	for {
		n, err := swtpm.Read(buffer)
		if err != nil {
			return
		}

		reply := buffer[:n]
		err = r.state.store()
		if err != nil && !isFailing {
			r.log.Error("cannot store the state of the TPM, which fails the guest's commands until the drive is writable", "error", err)
		}
		isFailing = err != nil
		if isFailing && refusal != nil {
			reply = refusal
		} else if refusal != nil && r.isCommit.Load() {
			r.awaitReplication(ctx)
		}

		if _, err := qemu.Write(reply); err != nil {
			return
		}
	}
}
