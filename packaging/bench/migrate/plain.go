package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"vmctl/packaging/lab"
	"vmctl/vm/qmp"
)

const (
	plainUUID     = "00000000-0000-4000-8000-000000000001"
	plainMAC      = "52:54:00:00:00:c8"
	migrationPort = 4444
)

// plainGuest is a guest in a QEMU that vmctl does not manage. Both hosts open the same disk image,
// as with shared storage, so migration copies no disk data.
type plainGuest struct {
	lab        *lab.Lab
	files      lab.GuestBootFiles
	memory     string
	kernelArgs string
	disk       string
	qemu       *exec.Cmd
	monitor    *qmp.Client
	launches   int
}

func (p *plainGuest) boot(ctx context.Context, at *lab.Host) (err error) {
	p.disk = filepath.Join(p.lab.Dir, "plain.raw")
	if err := copyFile(p.files.Disk, p.disk); err != nil {
		return err
	}
	if p.qemu, p.monitor, err = p.start(ctx, at); err != nil {
		return err
	}
	recorder, err := p.lab.StartSplitBrainDetector(ctx, plainUUID)
	if err != nil {
		return err
	}
	defer recorder.Stop()
	if _, err := recorder.WaitForGuestRunningOn(ctx, at.Name, time.Now(), waitTimeout); err != nil { // wait for the guest to boot
		return err
	}
	return p.pause(ctx)
}

// start launches a QEMU on a host, with extraArgs appended to its command line.
func (p *plainGuest) start(ctx context.Context, at *lab.Host, extraArgs ...string) (*exec.Cmd, *qmp.Client, error) {
	p.launches++
	if err := p.recreateTap(ctx, at); err != nil {
		return nil, nil, err
	}
	socket := filepath.Join(p.lab.Dir, fmt.Sprintf("plain%d", p.launches))
	args := append([]string{
		"netns", "exec", at.NetNamespace(), at.DefaultQEMUPath(), "-uuid", plainUUID, "-nodefaults", "-display", "none", "-machine", "q35,accel=tcg", "-m", p.memory, "-smp", "1",
		"-kernel", p.files.Kernel, "-initrd", p.files.Initrd, "-append", p.kernelArgs,
		"-blockdev", "driver=file,node-name=f,locking=off,filename=" + p.disk, "-device", "virtio-blk-pci,drive=f,share-rw=on",
		"-netdev", "tap,id=n,ifname=plain0,script=no,downscript=no", "-device", "virtio-net-pci,netdev=n,mac=" + plainMAC, "-device", "virtio-rng-pci",
		"-qmp", "unix:" + socket + ",server=on,wait=off",
	}, extraArgs...)
	cmd := exec.Command("ip", args...)
	cmd.Stderr = os.Stderr
	if err := cmd.Start(); err != nil {
		return nil, nil, err
	}
	var monitor *qmp.Client
	err := lab.Eventually(ctx, 10*time.Second, func() (err error) { monitor, err = qmp.Dial(ctx, socket, nil); return err })
	if err != nil {
		err = errors.Join(err, cmd.Process.Kill(), cmd.Wait())
	}
	return cmd, monitor, err
}

// recreateTap creates a new tap device for each QEMU, because a reused tap keeps the settings of
// its previous user.
func (p *plainGuest) recreateTap(ctx context.Context, at *lab.Host) error {
	script := strings.ReplaceAll("ip -n NS link del plain0 2>/dev/null; ip -n NS tuntap add dev plain0 mode tap && ip -n NS link set plain0 master br0 up", "NS", at.NetNamespace())
	if out, err := exec.CommandContext(ctx, "sh", "-c", script).CombinedOutput(); err != nil {
		return fmt.Errorf("create a tap device on host %s: %w: %s", at.Name, err, out)
	}
	return nil
}

func (p *plainGuest) pause(ctx context.Context) error {
	return p.monitor.Execute(ctx, "stop", nil, nil)
}
func (p *plainGuest) resume(ctx context.Context) error {
	return p.monitor.Execute(ctx, "cont", nil, nil)
}

// migrate runs QEMU's native migration to the given host. It returns the megabytes of RAM sent and
// the startup time of the destination QEMU in milliseconds. link is the link speed in bits per
// second, without which QEMU misestimates the downtime.
func (p *plainGuest) migrate(ctx context.Context, to *lab.Host, link int) (sent, start float64, err error) {
	began := time.Now()
	next, monitor, err := p.start(ctx, to, "-incoming", fmt.Sprintf("tcp:%s:%d", to.Addr, migrationPort))
	if err != nil {
		return 0, 0, err
	}
	start = milliseconds(time.Since(began))
	limits := map[string]any{"downtime-limit": 100, "max-bandwidth": link / 8}
	if err := p.monitor.Execute(ctx, "migrate-set-parameters", limits, nil); err != nil {
		return 0, 0, err
	}
	if err := p.monitor.Execute(ctx, "migrate", map[string]any{"uri": fmt.Sprintf("tcp:%s:%d", to.Addr, migrationPort)}, nil); err != nil {
		return 0, 0, err
	}
	var status struct {
		Status string `json:"status"`
		RAM    struct {
			Transferred int64 `json:"transferred"`
		} `json:"ram"`
	}
	for status.Status != "completed" {
		time.Sleep(5 * time.Millisecond)
		if err := p.monitor.Execute(ctx, "query-migrate", nil, &status); err != nil {
			return 0, 0, err
		}
		if status.Status == "failed" {
			return 0, 0, errors.New("QEMU's migration failed")
		}
	}
	p.kill()
	p.qemu, p.monitor = next, monitor
	return float64(status.RAM.Transferred) / 1e6, start, nil
}

func (p *plainGuest) kill() {
	if p.qemu == nil {
		return
	}
	_ = p.monitor.Close()
	_ = p.qemu.Process.Kill()
	_ = p.qemu.Wait()
}

func copyFile(from, to string) (err error) {
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	defer source.Close()
	target, err := os.Create(to)
	if err != nil {
		return err
	}
	_, err = io.Copy(target, source)
	return errors.Join(err, target.Close())
}
