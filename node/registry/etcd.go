package registry

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// Etcd runs this host's etcd member, and connects to any member.
type Etcd interface {
	// StartMember returns a member whenever one has been started, even together with an error.
	StartMember(config MemberConfig, logPath string) (Member, error)
	Connect(endpoints []string, config *tls.Config) (Client, error)
}

// Member is a started etcd member. It exits with the agent.
type Member interface {
	// Exit returns how the member has exited, and whether it has.
	Exit() (status string, hasExited bool)
	// Stop returns when the member has exited.
	Stop()
}

// Client is the part of *clientv3.Client that a Registry uses.
type Client interface {
	clientv3.KV
	MemberList(context.Context, ...clientv3.OpOption) (*clientv3.MemberListResponse, error)
	MemberAddAsLearner(ctx context.Context, peerURLs []string) (*clientv3.MemberAddResponse, error)
	MemberPromote(ctx context.Context, id uint64) (*clientv3.MemberPromoteResponse, error)
	MemberRemove(ctx context.Context, id uint64) (*clientv3.MemberRemoveResponse, error)
	MoveLeader(ctx context.Context, id uint64) (*clientv3.MoveLeaderResponse, error)
	Status(ctx context.Context, endpoint string) (*clientv3.StatusResponse, error)
	Endpoints() []string
	SetEndpoints(...string)
	Close() error
}

// Program is the real Etcd.
type Program struct {
	Command []string // runs a member, given a MemberConfig on standard input
}

// StartMember starts a child process.
func (p Program) StartMember(config MemberConfig, logPath string) (Member, error) {
	log, err := os.OpenFile(logPath, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close()

	cmd := exec.Command(p.Command[0], p.Command[1:]...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool {
		return strings.Contains(strings.ToUpper(v), "_PROXY=") || strings.HasPrefix(v, "NOTIFY_SOCKET=")
	})
	stdin, err := cmd.StdinPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return nil, err
	}

	child := &childProcess{cmd: cmd, stdin: stdin, exited: make(chan struct{})}
	go func() {
		_ = cmd.Wait()
		close(child.exited)
	}()
	return child, json.NewEncoder(stdin).Encode(config)
}

// Connect returns a gRPC client.
func (Program) Connect(endpoints []string, config *tls.Config) (Client, error) {
	// The client must find a restarted member within a second, instead of gRPC's two minutes.
	retry := backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: endpoints, TLS: config, Logger: zap.NewNop(), DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: requestTimeout,
		DialOptions: []grpc.DialOption{grpc.WithNoProxy(), grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: requestTimeout})},
	})
	if err != nil {
		return nil, err
	}
	return client, nil
}

// childProcess is a member that exits when its standard input is closed, and so with the agent.
type childProcess struct {
	cmd    *exec.Cmd
	stdin  io.Closer
	exited chan struct{}
}

func (p *childProcess) Exit() (status string, hasExited bool) {
	select {
	case <-p.exited:
		return p.cmd.ProcessState.String(), true
	default:
		return "", false
	}
}

// stopTimeout is how long a member may take to hand over its leadership and exit.
const stopTimeout = 300 * time.Millisecond

func (p *childProcess) Stop() {
	p.stdin.Close()
	select {
	case <-p.exited:
	case <-time.After(stopTimeout):
		_ = p.cmd.Process.Kill()
		<-p.exited
	}
}
