package scratch

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/store/bubbletest"
	"vmctl/vm/nbd"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestClusterSetFindsWhatWasAdded(t *testing.T) {
	const clusters = 3 * wordBits * wordBits
	random := rand.New(rand.NewPCG(1, 2))
	for _, runs := range []int{0, 1, 5, 200} {
		set := newClusterSet(clusters)
		want := []int64{clusters} // a disk's last cluster may be a partial one
		for range runs {
			first := random.Int64N(clusters - 150)
			for i := range random.Int64N(150) {
				want = append(want, first+i)
			}
		}
		for _, cluster := range want {
			set.add(cluster)
		}

		var got []int64
		for first, end, found := set.nextRun(0); found; first, end, found = set.nextRun(end) {
			for cluster := first; cluster < end; cluster++ {
				got = append(got, cluster)
			}
		}
		slices.Sort(want)
		if want = slices.Compact(want); !slices.Equal(got, want) {
			t.Errorf("%d runs: found %v, want %v", runs, got, want)
		}
	}
}

// faultyStorage answers each write with what write returns.
type faultyStorage struct {
	io.ReaderAt
	write func() error
}

func (s faultyStorage) WriteAt(p []byte, _ int64) (int, error) { return len(p), s.write() }

// TestReadsFailBeforeTheGuestGoesOn covers each way in which a cluster is not saved. The server must give up in
// time, and readers must already be refused then.
func TestReadsFailBeforeTheGuestGoesOn(t *testing.T) {
	for name, c := range map[string]struct {
		write  func() error
		length int
		after  time.Duration
	}{
		"a failing drive":     {func() error { return syscall.EIO }, ClusterSize, 0},
		"a hanging drive":     {func() error { time.Sleep(time.Hour); return nil }, ClusterSize, writeTimeout},
		"a part of a cluster": {func() error { return nil }, 4096, 0},
	} {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				began := time.Now()
				gaveUp := make(chan time.Duration, 1)
				var d *device
				d = newDevice(1<<20, faultyStorage{write: c.write}, func(error) {
					if _, _, err := d.NextDataRange(0); !errors.Is(err, errIncomplete) {
						t.Errorf("a reader gets %v", err)
					}
					gaveUp <- time.Since(began)
				})

				_, _ = d.WriteAt(make([]byte, c.length), 0)
				if after := <-gaveUp; after != c.after {
					t.Errorf("the server gave up after %v, want %v", after, c.after)
				}
			})
		})
	}
}

// slowToClose is a listener whose connections stay open until their clients close them.
type slowToClose struct{ net.Listener }

type lingeringConn struct{ net.Conn }

func (lingeringConn) Close() error { return nil }

func (l slowToClose) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return lingeringConn{conn}, err
}

// The server closes its connections in no particular order, so QEMU's may go before a reader's.
func TestOneFailureEndsTheReadsOfAllDisks(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "s")
	listener, err := net.Listen("unix", socket)
	must(t, err)
	config := Config{Dir: t.TempDir(), DiskSizes: map[string]int64{"failing": 1 << 20, "other": 1 << 20}}
	go func() { _ = serve(t.Context(), slowToClose{listener}, config, io.Discard) }()

	target, err := nbd.Dial(t.Context(), socket, TargetExport("failing"))
	must(t, err)
	defer target.Close()
	saved, err := nbd.Dial(t.Context(), socket, SavedExport("other"))
	must(t, err)
	defer saved.Close()
	_, err = saved.BlockStatus(0, ClusterSize)
	must(t, err)

	if target.Trim(0, 4096) == nil {
		t.Fatal("the server has accepted a part of a cluster")
	}
	if _, err := saved.BlockStatus(0, ClusterSize); err == nil {
		t.Error("the other disk can still be read")
	}
}

func startServer(t *testing.T) (s *Server, saved *nbd.Client) {
	t.Helper()
	dir := t.TempDir()
	s, err := Start(t.Context(), filepath.Join(t.TempDir(), "s"), Config{Dir: dir, DiskSizes: map[string]int64{"d": 1 << 20}})
	must(t, err)
	t.Cleanup(s.Stop)

	if files, _ := os.ReadDir(dir); len(files) != 0 {
		t.Errorf("%v would outlive the server", files)
	}
	saved, err = nbd.Dial(t.Context(), s.socket, SavedExport("d"))
	must(t, err)
	t.Cleanup(func() { saved.Close() })
	return s, saved
}

func TestServerEndsWithItsAgent(t *testing.T) {
	s, saved := startServer(t)
	content := bytes.Repeat([]byte{1}, ClusterSize)
	_, err := saved.ReadAt(content, 0)
	must(t, errors.Join(err, s.Err()))

	must(t, s.lifeline.Close())
	<-s.failed
	if _, err := saved.BlockStatus(0, ClusterSize); err == nil {
		t.Error("the server still answers")
	}
	if conn, err := net.Dial("unix", s.socket); err == nil {
		conn.Close()
		t.Error("QEMU would wait for a greeting on the socket")
	}
}

// The guest's writes would hang if a signal that stops the agent's process group stopped the server too.
func TestServerIsOutsideTheAgentsProcessGroup(t *testing.T) {
	s, _ := startServer(t)
	group, err := syscall.Getpgid(s.command.Process.Pid)
	must(t, err)
	if group == syscall.Getpgrp() {
		t.Error("the server is in its agent's process group")
	}
}

// The guest's writes wait for a stopped server, and its agent may be stopped too.
func TestKernelEndsAStoppedServer(t *testing.T) {
	t.Parallel()
	running, saved := startServer(t)
	stopped, _ := startServer(t)
	must(t, stopped.command.Process.Signal(syscall.SIGSTOP))

	select {
	case <-stopped.failed:
	case <-time.After(10 * writeTimeout):
		t.Fatal("the stopped server still holds its connections")
	}
	_, err := saved.BlockStatus(0, ClusterSize)
	must(t, errors.Join(err, running.Err()))
}

func TestStartNamesTheCause(t *testing.T) {
	dir := t.TempDir()
	_, err := Start(t.Context(), filepath.Join(dir, "s"), Config{Dir: filepath.Join(dir, "gone"), DiskSizes: map[string]int64{"d": 1 << 20}})
	if err == nil || !strings.Contains(err.Error(), syscall.ENOENT.Error()) {
		t.Errorf("got %v", err)
	}
}
