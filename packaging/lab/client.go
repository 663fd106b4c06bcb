package lab

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"runtime"
	"time"

	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"
)

// GuestStatus is the test guest's report of its own state. Token is a random ID that changes with
// every boot. Counter is the number of steps that the guest's workload has run since it booted. See
// packaging/testguest.
type GuestStatus struct {
	Token   string `json:"token"`
	Counter uint64 `json:"counter"`
	Chain   string `json:"chain"`
	Boots   int    `json:"boots"` // boots since the disk was empty
	Broken  bool   `json:"broken"`
	Reason  string `json:"reason"`
}

// inSwitch runs f on a thread in the network namespace of the bridge that connects the test hosts.
func (l *Lab) inSwitch(f func() error) error {
	return inNamespace(l.switchNS(), f)
}

// RunInNetNamespace runs f on a thread in the named network namespace.
func RunInNetNamespace(name string, f func() error) error { return inNamespace(name, f) }

// SwitchNetNamespace returns the name of the network namespace that holds the bridge between the
// test hosts. Tests connect to guests from this namespace.
func (l *Lab) SwitchNetNamespace() string { return l.switchNS() }

func inNamespace(name string, f func() error) error {
	done := make(chan error, 1)
	go func() {
		runtime.LockOSThread()
		if unix.Gettid() == unix.Getpid() {
			// The main thread must not change its network namespace, because /proc/PID shows that
			// namespace for the whole process. While it is locked here, a new goroutine gets
			// another thread.
			defer runtime.UnlockOSThread()
			done <- inNamespace(name, f)
			return
		}
		// The thread is never unlocked, so Go discards it instead of reusing it in this namespace.
		ns, err := netns.GetFromName(name)
		if err == nil {
			err = netns.Set(ns)
			ns.Close()
		}
		if err == nil {
			err = f()
		}
		done <- err
	}()
	return <-done
}

// QueryGuestStatus fetches the test guest's status over HTTP, as a client on the test network.
func (l *Lab) QueryGuestStatus(ctx context.Context) (GuestStatus, error) {
	return queryStatus(ctx, l.switchNS(), GuestAddr)
}

// queryStatus fetches a guest's status over HTTP from the given network namespace.
func queryStatus(ctx context.Context, namespace, guest string) (status GuestStatus, err error) {
	err = getJSON(ctx, namespace, guest, &status)
	return status, err
}

// GuestClock returns the time on the test guest's clock.
func (l *Lab) GuestClock(ctx context.Context) (time.Time, error) {
	var status struct {
		Clock time.Time `json:"clock"`
	}
	err := getJSON(ctx, l.switchNS(), GuestAddr, &status)
	return status.Clock, err
}

// GuestDiskSizes returns the disk sizes that the test guest's kernel sees, in bytes by device name.
func (l *Lab) GuestDiskSizes(ctx context.Context) (map[string]int64, error) {
	var status struct {
		Sizes map[string]int64 `json:"sizes"`
	}
	err := getJSON(ctx, l.switchNS(), GuestAddr, &status)
	return status.Sizes, err
}

// GrowGuestFilesystem grows the test guest's file system to fill the first disk, and returns the
// new size in bytes.
func (l *Lab) GrowGuestFilesystem(ctx context.Context) (size int64, err error) {
	err = getJSON(ctx, l.switchNS(), GuestAddr+"/grow", &size)
	return size, err
}

// PanicGuest triggers a kernel panic in the test guest.
func (l *Lab) PanicGuest(ctx context.Context) error {
	return getJSON(ctx, l.switchNS(), GuestAddr+"/panic", nil)
}

// getJSON sends a GET request to guest, an address with an optional path, and decodes the response
// into reply. If reply is nil, only the status code is checked.
func getJSON(ctx context.Context, namespace, guest string, reply any) error {
	dial := func(ctx context.Context, network, addr string) (conn net.Conn, err error) {
		nsErr := inNamespace(namespace, func() error {
			d := net.Dialer{Timeout: 300 * time.Millisecond}
			conn, err = d.DialContext(ctx, network, addr)
			return nil
		})
		if nsErr != nil {
			return nil, nsErr
		}
		return conn, err
	}
	client := &http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}, Timeout: time.Second}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+guest, nil)
	if err != nil {
		return err
	}
	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("the guest answers %s", response.Status)
	}
	if reply == nil {
		return nil
	}
	return json.NewDecoder(response.Body).Decode(reply)
}

// WaitForGuestResponse polls the test guest until it responds, and returns its status.
func (l *Lab) WaitForGuestResponse(ctx context.Context, timeout time.Duration) (status GuestStatus, err error) {
	err = eventually(ctx, fastPollInterval, timeout, func() (err error) {
		status, err = l.QueryGuestStatus(ctx)
		return err
	})
	return status, err
}
