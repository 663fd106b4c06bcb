package s3test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"vmctl/vm/wait"
)

// The credentials and the region of every test server.
const (
	AccessKey = "tester"
	SecretKey = "a-key-for-tests"
	Region    = "us-east-1"
)

// errNotInstalled means that no supported S3 server is installed.
var errNotInstalled = errors.New("no S3 server is installed: run `make s3` to get one")

// Server is a running S3 server that stores its objects in a directory. It exits no later than the
// process that started it.
type Server struct {
	URL string

	port  int // first of its portCount ports
	input io.Closer
	done  chan struct{}
}

// portCount is how many consecutive ports a server uses.
const portCount = 8

// programs lists the supported servers in order of preference. Each listens on consecutive ports
// from port.
var programs = []struct {
	name string
	args func(dir, address string, port int) []string
}{
	{"weed", func(dir, address string, port int) []string {
		args := []string{
			"server", "-dir=" + dir, "-ip=" + address, "-ip.bind=" + address,
			"-volume.max=0", "-master.volumeSizeLimitMB=1024", "-filer", "-s3", "-s3.port.iceberg=0",
		}
		for i, part := range []string{"s3", "filer", "volume", "master"} {
			args = append(args, fmt.Sprintf("-%s.port=%d", part, port+2*i), fmt.Sprintf("-%s.port.grpc=%d", part, port+2*i+1))
		}
		return args
	}},
	{"versitygw", func(dir, address string, port int) []string {
		return []string{"--port", fmt.Sprintf("%s:%d", address, port), "posix", dir}
	}},
}

// Network describes where a server runs and how to reach it.
type Network struct {
	Address string
	// CommandPrefix is put before the server's command line to run it in that network. If it is
	// empty, the server runs on this host.
	CommandPrefix []string
	Dial          func(ctx context.Context, network, address string) (net.Conn, error)
}

// Loopback returns the Network of this host's loopback interface.
func Loopback() Network { return Network{Address: "127.0.0.1", Dial: new(net.Dialer).DialContext} }

// Bucket is the bucket that Start creates.
const Bucket = "backups"

// Start starts a server and waits until Bucket exists.
func Start(ctx context.Context, dataDir string, network Network) (*Server, error) {
	port, err := findFreePorts()
	if err != nil {
		return nil, err
	}
	var args []string
	for _, p := range programs {
		if path, err := exec.LookPath(p.name); err == nil {
			args = append([]string{path}, p.args(dataDir, network.Address, port)...)
			break
		}
	}
	if args == nil {
		return nil, errNotInstalled
	}
	// The wrapper kills the server when its stdin is closed, which happens however this process
	// exits.
	wrapperArgs := []string{"sh", "-c", `"$@" </dev/null & pid=$!; cat >/dev/null; kill -9 $pid; wait $pid`, "keeper"}
	argv, output := slices.Concat(network.CommandPrefix, wrapperArgs, args), &bytes.Buffer{}
	wrapper := exec.Command(argv[0], argv[1:]...)
	wrapper.Stdout, wrapper.Stderr = output, output
	wrapper.Env = append(os.Environ(),
		"AWS_ACCESS_KEY_ID="+AccessKey, "AWS_SECRET_ACCESS_KEY="+SecretKey,
		"ROOT_ACCESS_KEY="+AccessKey, "ROOT_SECRET_KEY="+SecretKey)
	input, err := wrapper.StdinPipe()
	if err != nil {
		return nil, err
	}
	if err := wrapper.Start(); err != nil {
		return nil, err
	}
	address := fmt.Sprintf("%s:%d", network.Address, port)
	s := &Server{URL: "http://" + address, port: port, input: input, done: make(chan struct{})}
	go func() { defer close(s.done); _ = wrapper.Wait() }()
	if err := createBucket(ctx, address, network); err != nil {
		err = errors.Join(err, s.Close())
		return nil, fmt.Errorf("start %s: %w: %s", args[0], err, output)
	}
	return s, nil
}

// startTimeout is how long a server may take to start.
const startTimeout = time.Minute

// createBucket creates Bucket, retrying until the server is ready.
func createBucket(ctx context.Context, address string, on Network) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	transport := &http.Transport{DialContext: on.Dial}
	defer transport.CloseIdleConnections()
	keys := credentials.NewStaticV4(AccessKey, SecretKey, "")
	client, err := minio.New(address, &minio.Options{Creds: keys, Region: Region, Transport: transport, MaxRetries: 1})
	if err != nil {
		return err
	}
	for {
		err := client.MakeBucket(ctx, Bucket, minio.MakeBucketOptions{Region: Region})
		if exists, _ := client.BucketExists(ctx, Bucket); err == nil || exists {
			return nil
		}
		if !wait.Sleep(ctx, 100*time.Millisecond) {
			return err
		}
	}
}

// findFreePorts returns the first of portCount consecutive unused ports.
func findFreePorts() (port int, err error) {
	for range 100 {
		var listeners []net.Listener
		first, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return 0, err
		}
		listeners, port = append(listeners, first), first.Addr().(*net.TCPAddr).Port
		for i := 1; i < portCount && err == nil; i++ {
			var next net.Listener
			if next, err = net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port+i)); err == nil {
				listeners = append(listeners, next)
			}
		}
		for _, l := range listeners {
			l.Close()
		}
		if err == nil {
			return port, nil
		}
	}
	return 0, fmt.Errorf("cannot find %d consecutive free ports", portCount)
}

// Close stops the server.
func (s *Server) Close() error {
	err := s.input.Close()
	<-s.done
	for i := range portCount { // SeaweedFS leaves its sockets behind
		left, _ := filepath.Glob(fmt.Sprintf("/tmp/seaweedfs-*-%d.sock", s.port+i))
		for _, path := range left {
			err = errors.Join(err, os.Remove(path))
		}
	}
	return err
}
