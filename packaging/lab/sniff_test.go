package lab

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"testing"

	"golang.org/x/sys/unix"
)

// TestSnifferReceivesOnlyItsPort checks that a sniffer never receives packets of another port, even
// while it is being set up. Otherwise records would seem to come from a host that does not run the
// guest.
func TestSnifferReceivesOnlyItsPort(t *testing.T) {
	ns := fmt.Sprintf("vl-sniff-%d", os.Getpid())
	t.Cleanup(func() { _ = runScript(context.Background(), []string{"ip netns del " + ns}) })
	if err := runScript(t.Context(), []string{"ip netns add " + ns, "ip -n " + ns + " link set lo up", "ip -n " + ns + " link add quiet type bridge", "ip -n " + ns + " link set quiet up"}); err != nil {
		t.Fatal(err)
	}
	stop, noise := make(chan struct{}), make(chan error, 1)
	go func() {
		noise <- inNamespace(ns, func() error {
			c, err := net.Dial("udp4", fmt.Sprintf("127.0.0.1:%d", recordPort))
			if err != nil {
				return err
			}
			defer c.Close()
			for {
				select {
				case <-stop:
					return nil
				default:
					_, _ = c.Write([]byte("{}")) // errors are expected: there is no listener
				}
			}
		})
	}()
	err := inNamespace(ns, func() error {
		quiet, err := linkIndex("quiet")
		if err != nil {
			return err
		}
		loud, err := linkIndex("lo")
		if err != nil {
			return err
		}
		for range 100 {
			if n, err := receiveOne(quiet, unix.MSG_DONTWAIT); err == nil {
				return fmt.Errorf("%d bytes of another port were heard", n)
			} else if !errors.Is(err, unix.EAGAIN) {
				return err
			}
		}
		_, err = receiveOne(loud, 0)
		return err
	})
	close(stop)
	if err := errors.Join(err, <-noise); err != nil {
		t.Error(err)
	}
}

func receiveOne(index, flags int) (int, error) {
	fd, err := openSniffer(index)
	if err != nil {
		return 0, err
	}
	defer unix.Close(fd)
	n, _, err := unix.Recvfrom(fd, make([]byte, 4096), flags)
	return n, err
}
