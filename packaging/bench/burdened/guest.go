package burdened

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/packaging/testguest"
	"vmctl/vm/qmp"
)

// waitTimeout limits every wait for the guest.
const waitTimeout = 5 * time.Minute

// BuildVmctlAndGuest builds vmctl and the load-generating guest from the sources at root. Files
// specific to this run are written to dir.
func BuildVmctlAndGuest(ctx context.Context, repoRoot, outDir string) (binary string, files lab.GuestBootFiles, err error) {
	if binary, err = lab.BuildVmctl(ctx, repoRoot, filepath.Join(repoRoot, "dist")); err != nil {
		return "", files, err
	}
	if err := os.MkdirAll(outDir, 0o700); err != nil {
		return "", files, err
	}
	image, err := testguest.BuildLoadGeneratorImage(ctx, filepath.Join(repoRoot, ".cache", "guest"), outDir)
	return binary, lab.GuestBootFiles{Kernel: image.Kernel, Initrd: image.Initrd, Disk: image.BaseDiskImage}, err
}

// BenchmarkGuest is the benchmark guest on host a, together with its lab.
type BenchmarkGuest struct {
	*lab.Lab
	Monitor *qmp.Client
	http    *http.Client
	uuid    string // empty if vmctl did not create the guest
}

// StartGuest creates a lab, forms a cluster and boots the guest. The flags are passed to `vmctl vm
// create`.
func StartGuest(ctx context.Context, binary string, files lab.GuestBootFiles, createFlags ...string) (*BenchmarkGuest, error) {
	return StartGuestWithSetup(ctx, binary, files, func(*lab.Lab) error { return nil }, createFlags...)
}

// StartGuestWithSetup is like StartGuest, but calls prepare before the hosts start.
func StartGuestWithSetup(ctx context.Context, binary string, files lab.GuestBootFiles, prepare func(*lab.Lab) error, createFlags ...string) (_ *BenchmarkGuest, err error) {
	l, err := lab.New(ctx, binary, func(string, ...any) {})
	if err != nil {
		return nil, err
	}
	g := &BenchmarkGuest{Lab: l}
	defer func() {
		if err != nil {
			err = errors.Join(err, g.Close())
		}
	}()
	monitor := filepath.Join(l.Dir, "bench-qmp")
	qemu, err := exec.LookPath("qemu-system-x86_64")
	if err != nil {
		return nil, err
	}
	script := fmt.Sprintf("case \"$*\" in *guest=%s,*) set -- \"$@\" -qmp unix:%s,server=on,wait=off ;; esac\nexec %s \"$@\"\n", lab.GuestName, monitor, qemu)
	l.A.DisableQEMUSandbox = true
	if err := l.A.InstallScript("qemu-system-x86_64", script); err != nil {
		return nil, err
	}
	if err := prepare(l); err != nil {
		return nil, err
	}
	if err := l.FormCluster(ctx); err != nil {
		return nil, err
	}
	created, err := l.A.CreateBenchGuest(ctx, files, createFlags...)
	if err != nil {
		return nil, err
	}
	g.uuid = created.UUID
	return g, g.WaitForHTTPAndDialQMP(ctx, monitor)
}

// WaitForHTTPAndDialQMP waits until the guest responds over HTTP and then dials the QMP socket that
// is reserved for the benchmark. The guest need not have been started by vmctl.
func (g *BenchmarkGuest) WaitForHTTPAndDialQMP(ctx context.Context, qmpSocket string) (err error) {
	g.http = &http.Client{Transport: &http.Transport{DialContext: g.dial, DisableKeepAlives: true}}
	err = lab.Eventually(ctx, waitTimeout, func() error {
		_, err := g.RunLoad(ctx, "/", nil)
		return err
	})
	if err != nil {
		return fmt.Errorf("the guest does not answer: %w", err)
	}
	g.Monitor, err = qmp.Dial(ctx, qmpSocket, nil)
	return err
}

// Close closes the monitor connection and tears down the lab, including the guest.
func (g *BenchmarkGuest) Close() error {
	if g.Monitor != nil {
		_ = g.Monitor.Close()
	}
	return g.Lab.Close()
}

// dial connects to the guest from the switch's network namespace, like an external client.
func (g *BenchmarkGuest) dial(ctx context.Context, network, addr string) (conn net.Conn, err error) {
	nsErr := lab.RunInNetNamespace(g.SwitchNetNamespace(), func() error {
		dialer := net.Dialer{Timeout: time.Second}
		conn, err = dialer.DialContext(ctx, network, addr)
		return nil
	})
	return conn, errors.Join(nsErr, err)
}

// RunLoad sends a load request to the guest and returns the duration of each operation, as measured
// by the guest's clock.
func (g *BenchmarkGuest) RunLoad(ctx context.Context, urlPath string, query url.Values) (latencies []time.Duration, err error) {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+lab.GuestAddr+urlPath+"?"+query.Encode(), nil)
	if err != nil {
		return nil, err
	}
	response, err := g.http.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s in the guest: %s; its console: %s", urlPath, response.Status, g.A.SerialLogTail(g.uuid))
	}
	var result struct {
		Took []float64 `json:"took"`
	}
	if err := json.NewDecoder(response.Body).Decode(&result); err != nil {
		return nil, err
	}
	for _, us := range result.Took {
		latencies = append(latencies, time.Duration(us*1000))
	}
	return latencies, nil
}

// SetProtection sets the guest's protection level and waits until the level is in effect.
func (g *BenchmarkGuest) SetProtection(ctx context.Context, level string, setFlags ...string) error {
	began := time.Now()
	if _, err := g.A.RunVmctl(ctx, append([]string{"vm", "set", lab.GuestName, "--protection", level}, setFlags...)...); err != nil {
		return err
	}
	if level != "none" {
		_, err := g.A.WaitForGuestState(ctx, waitTimeout, func(v api.VM) error {
			if v.Protection.Level != level {
				return errors.New("the protection level has not changed yet")
			}
			return lab.ReplicaSyncedSince(began)(v)
		})
		return err
	}
	return lab.Eventually(ctx, waitTimeout, func() error { return g.checkUnmirrored(ctx) })
}

// checkUnmirrored returns nil once the guest is unprotected and its QEMU has no NBD mirror target
// left.
func (g *BenchmarkGuest) checkUnmirrored(ctx context.Context) error {
	v, err := g.A.GetTestGuest(ctx)
	if err != nil || v.Protection.Level != "none" {
		return errors.Join(errors.New("the protection level has not changed yet"), err)
	}
	var nodes []struct {
		Name   string `json:"node-name"`
		Driver string `json:"drv"`
	}
	if err := g.Monitor.Execute(ctx, "query-named-block-nodes", map[string]any{"flat": true}, &nodes); err != nil {
		return err
	}
	for _, n := range nodes {
		if n.Driver == "nbd" {
			return fmt.Errorf("the disks are still mirrored to %s", n.Name)
		}
	}
	return nil
}
