package pacemaker

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/container"
)

const (
	guestUUID   = "6d2f4b0e-5c1d-4f0a-9a57-1f3f5a1c7e11" // of the libvirt domain
	sharedMount = "/shared"                              // mount point of the shared directory in the containers
)

// packages lists the Debian packages installed on each host. None of their recommended packages is
// needed.
var packages = []string{
	"systemd", "systemd-sysv", "dbus", "procps", "iproute2", "qemu-system-x86", "seabios",
	"corosync", "pacemaker", "pacemaker-cli-utils", "resource-agents", "libvirt-daemon-system", "libvirt-clients",
}

// BuildRootFS builds the hosts' root file system, unless it is cached. It returns its path, and the
// versions of Pacemaker, corosync, the resource agents, libvirt and QEMU in it.
func BuildRootFS(ctx context.Context) (rootFS, versions string, err error) {
	cache, err := filepath.Abs(".cache/pacemaker")
	if err == nil {
		rootFS, err = container.BuildRootFS(ctx, cache, container.Debian12, packages...)
	}
	if err != nil {
		return "", "", err
	}
	out, err := exec.CommandContext(ctx, "dpkg-query", "--admindir="+filepath.Join(rootFS, "var/lib/dpkg"), "-W", "-f", "${Package} ${Version}, ",
		"pacemaker", "corosync", "resource-agents", "libvirt-daemon-system", "qemu-system-x86").Output()
	if err != nil {
		return "", "", fmt.Errorf("look up the versions of the Pacemaker packages: %w", err)
	}
	return rootFS, strings.TrimSuffix(string(out), ", "), nil
}

// Cluster is a two-node Pacemaker cluster with one guest.
type Cluster struct {
	*testbed.Testbed
	tree      string
	sharedDir string // path of the shared directory outside the containers
	power     *powerSwitch
}

// StartCluster creates the lab network, boots both hosts from the given root file system and starts
// the guest.
func StartCluster(ctx context.Context, rootFS string, guest lab.GuestBootFiles, timing CorosyncTiming) (_ *Cluster, err error) {
	t, err := testbed.Setup{}.Start(ctx)
	if err != nil {
		return nil, err
	}
	t.VM.UUID = guestUUID
	p := &Cluster{Testbed: t, tree: rootFS, sharedDir: filepath.Join(t.Dir, "shared")}
	defer func() {
		if err != nil {
			err = errors.Join(err, p.Close())
		}
	}()
	if err := p.startSwitch(); err != nil {
		return nil, err
	}
	if err := errors.Join(os.Mkdir(p.sharedDir, 0o755), p.writeConfig(timing), p.writeGuest(guest)); err != nil {
		return nil, err
	}
	for _, h := range p.Nodes() {
		if err := errors.Join(p.writeLayer(h), p.PowerOn(ctx, h)); err != nil {
			return nil, err
		}
	}
	if err := p.form(ctx); err != nil {
		return nil, fmt.Errorf("form pacemaker's cluster: %w", err)
	}
	return p, nil
}

// form waits for both nodes to join, loads the cluster configuration (CIB) and waits until the
// guest is started.
func (p *Cluster) form(ctx context.Context) error {
	if err := p.waitOnline(ctx, p.A); err != nil {
		return err
	}
	for _, h := range p.Nodes() {
		// Warm libvirt's cache of QEMU capabilities.
		if out, err := p.run(ctx, h, "virsh", "-q", "-c", "qemu:///system", "domcapabilities", "--virttype", "qemu"); err != nil {
			return fmt.Errorf("libvirt on %s: %w: %s", h.Name, err, out)
		}
	}
	port := strconv.Itoa(p.power.listener.Addr().(*net.TCPAddr).Port)
	if err := p.writeShared("cib.xml", "SWITCH", lab.SwitchAddr, "PORT", port, "GUEST", lab.GuestName); err != nil {
		return err
	}
	if out, err := p.run(ctx, p.A, "cibadmin", "--replace", "--scope", "configuration", "--xml-file", sharedMount+"/cib.xml"); err != nil {
		return fmt.Errorf("configure: %w: %s", err, out)
	}
	return p.WaitSettled(ctx, p.A)
}

// WaitSettled waits until host h sees both nodes online and Pacemaker has no pending actions.
func (p *Cluster) WaitSettled(ctx context.Context, h *lab.Host) error {
	if err := p.waitOnline(ctx, h); err != nil {
		return err
	}
	if out, err := p.run(ctx, h, "crm_resource", "--wait", "--timeout=120s"); err != nil {
		return fmt.Errorf("wait for pacemaker: %w: %s", err, out)
	}
	return nil
}

func (p *Cluster) waitOnline(ctx context.Context, h *lab.Host) error {
	return lab.Eventually(ctx, testbed.Timeout, func() error {
		out, err := p.run(ctx, h, "crm_mon", "-1")
		if err != nil || !strings.Contains(out, "Online: [ a b ]") {
			time.Sleep(500 * time.Millisecond) // polling costs the hosts CPU time
			return fmt.Errorf("host %s does not see both online: %v: %s", h.Name, err, out)
		}
		return nil
	})
}

// FindOwner sets Owner and Peer. It fails unless exactly one host runs the guest.
func (p *Cluster) FindOwner(ctx context.Context) error {
	onOwner, onPeer := p.Owner.ActiveQEMUPID(ctx, guestUUID) != 0, p.Peer.ActiveQEMUPID(ctx, guestUUID) != 0
	if onOwner == onPeer {
		return errors.New("the guest runs on both hosts or on neither")
	}
	if onPeer {
		p.Swap()
	}
	return nil
}

// host returns the container for a lab host, with its root file system and the shared directory.
func (p *Cluster) host(h *lab.Host) *container.Host {
	return &container.Host{Host: h, RootFS: p.tree, Binds: []string{p.sharedDir + ":" + sharedMount}}
}

// PowerOn boots a host.
func (p *Cluster) PowerOn(ctx context.Context, h *lab.Host) error {
	return p.power.set(h.Name, true, func() error { return p.host(h).Boot(ctx) })
}

// PowerCut powers a host off without warning.
func (p *Cluster) PowerCut(ctx context.Context, h *lab.Host) error {
	return p.power.set(h.Name, false, func() error { return h.PowerCut(ctx) })
}

// SetCorosyncTiming changes the corosync timing while one host is powered off. The running host
// reloads the configuration immediately; the other host reads it at boot.
func (p *Cluster) SetCorosyncTiming(ctx context.Context, runningHost *lab.Host, timing CorosyncTiming) error {
	if err := p.writeConfig(timing); err != nil {
		return err
	}
	if out, err := p.run(ctx, runningHost, "corosync-cfgtool", "-R"); err != nil {
		return fmt.Errorf("reload the corosync configuration: %w: %s", err, out)
	}
	return nil
}

// run runs a command inside a host.
func (p *Cluster) run(ctx context.Context, h *lab.Host, args ...string) (string, error) {
	return p.host(h).RunCommand(ctx, args...)
}

// QEMUStartTime returns when the guest's QEMU process on a host was started.
func (p *Cluster) QEMUStartTime(ctx context.Context, h *lab.Host) (time.Time, error) {
	var stat procfs.ProcStat
	qemu, err := procfs.NewProc(h.ActiveQEMUPID(ctx, guestUUID))
	if err == nil {
		stat, err = qemu.Stat()
	}
	if err != nil {
		return time.Time{}, fmt.Errorf("the guest's QEMU on %s: %w", h.Name, err)
	}
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &now); err != nil {
		return time.Time{}, err
	}
	return time.Now().Add(time.Duration(stat.Starttime)*10*time.Millisecond - time.Duration(now.Nano())), nil
}

// JournalTail returns the last lines of a host's systemd journal.
func (p *Cluster) JournalTail(ctx context.Context, h *lab.Host, lines int) string {
	out, _ := p.run(ctx, h, "journalctl", "--no-pager", "-n", strconv.Itoa(lines))
	return out
}
